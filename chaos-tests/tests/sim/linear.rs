//! Checks a history for linearizability, using the real state machine as the model. Sandboxes are
//! independent, so each is checked separately.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};

use atoll_api::ids::{Generation, NodeId, RegionOrdinal, SandboxId};
use atoll_api::wire;
use atoll_chaos_tests::linearize::{Step, linearize};
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, RegionState};

use crate::clients::everything_of;
use crate::history::{Answered, Asked, Call, History};

pub fn judge(history: &History, ordinal: RegionOrdinal) {
    let mut by_sandbox: BTreeMap<SandboxId, Vec<&Call>> = BTreeMap::new();
    for call in &history.calls {
        by_sandbox.entry(call.sandbox).or_default().push(call);
    }
    for (sandbox, calls) in by_sandbox {
        one_owner_per_generation(sandbox, &calls);
        let calls = that_matter(calls);
        if linearize(&calls, initial(ordinal)).is_err() {
            let calls: Vec<String> = calls.iter().map(|call| format!("{call:?}")).collect();
            panic!("the history of {sandbox} is not linearizable:\n{}", calls.join("\n"));
        }
    }
}

/// Sorts the calls by start time and drops reads that got no response.
fn that_matter(mut calls: Vec<&Call>) -> Vec<&Call> {
    calls.retain(|call| !matches!((&call.asked, &call.answered), (Asked::Read, Answered::Nothing)));
    calls.sort_by_key(|call| call.began);
    calls
}

fn initial(ordinal: RegionOrdinal) -> RegionState {
    let mut state = RegionState::default();
    state.apply(RegionCommand::FoundRegion { ordinal, metered_since_ms: None, itemized_since_ms: None });
    for command in everything_of(5) {
        state.apply(command);
    }
    state
}

/// Linearizability implies this property. It is checked separately because it is the most important
/// guarantee.
fn one_owner_per_generation(sandbox: SandboxId, calls: &[&Call]) {
    let mut owners: BTreeMap<Generation, NodeId> = BTreeMap::new();
    let placed = calls.iter().filter_map(|call| match (&call.asked, &call.answered) {
        (
            Asked::Write(RegionCommand::PlaceSandbox { placement, .. }),
            Answered::Wrote(RegionOutcome::Applied),
        ) => Some(*placement),
        (Asked::Read, Answered::Read(Some(record))) => Some(record.placement),
        _ => None,
    });
    for placement in placed {
        let owner = *owners.entry(placement.generation).or_insert(placement.node_id);
        assert_eq!(
            owner, placement.node_id,
            "{sandbox} had two owners in generation {}",
            placement.generation
        );
    }
}

impl Step for &Call {
    type State = RegionState;
    type Fingerprint = u64;
    type Moment = u64;

    fn began(&self) -> u64 {
        self.began
    }

    fn ended(&self) -> Option<u64> {
        (self.ended != u64::MAX).then_some(self.ended)
    }

    fn is_read(&self) -> bool {
        matches!(self.asked, Asked::Read)
    }

    fn on(&self, state: &RegionState) -> Option<RegionState> {
        match (&self.asked, &self.answered) {
            (Asked::Read, Answered::Read(seen)) => {
                (state.sandboxes.get(&self.sandbox) == seen.as_deref()).then(|| state.clone())
            }
            (Asked::Write(command), answered) => {
                let mut next = state.clone();
                let outcome = next.apply(command.clone());
                let fits = match answered {
                    Answered::Wrote(heard) => *heard == outcome,
                    Answered::Nothing => true,
                    Answered::Read(_) => false,
                };
                fits.then_some(next)
            }
            (Asked::Read, _) => None,
        }
    }

    fn fingerprint(state: &RegionState) -> u64 {
        let mut hasher = DefaultHasher::new();
        wire::encode(state).expect("a state can be encoded").hash(&mut hasher);
        hasher.finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clients::{create, labels, sandbox_id};

    struct Told(Vec<Call>);

    impl Told {
        fn call(mut self, began: u64, ended: u64, asked: Asked, answered: Answered) -> Told {
            let (client, node, sandbox) = (0, NodeId(1), sandbox_id(0));
            self.0.push(Call { client, node, sandbox, asked, began, ended, answered });
            self
        }

        fn wrote(self, began: u64, ended: u64, command: RegionCommand) -> Told {
            self.call(began, ended, Asked::Write(command), Answered::Wrote(RegionOutcome::Applied))
        }

        fn read(self, began: u64, ended: u64, after: &[RegionCommand]) -> Told {
            let mut state = initial(RegionOrdinal::new(0).unwrap());
            for command in after {
                assert_eq!(state.apply(command.clone()), RegionOutcome::Applied);
            }
            let seen = state.sandboxes.get(&sandbox_id(0)).cloned();
            self.call(began, ended, Asked::Read, Answered::Read(seen.map(Box::new)))
        }

        fn judged_right(self) -> bool {
            let history = History { calls: self.0, ..History::default() };
            std::panic::catch_unwind(|| judge(&history, RegionOrdinal::new(0).unwrap())).is_ok()
        }
    }

    fn written() -> [RegionCommand; 3] {
        [create(0, 1, 1), labels(0, 1, 2), labels(0, 2, 3)]
    }

    #[test]
    fn a_read_of_the_newest_write_is_right_and_of_an_older_one_is_stale() {
        let [a, b, c] = written();
        let told = || Told(vec![]).wrote(1, 2, a.clone()).wrote(3, 4, b.clone()).wrote(5, 6, c.clone());

        assert!(told().read(7, 8, &[a.clone(), b.clone(), c.clone()]).judged_right());
        assert!(!told().read(7, 8, &[a.clone(), b.clone()]).judged_right());
    }

    #[test]
    fn a_lost_write_is_found() {
        let [a, ..] = written();

        assert!(!Told(vec![]).wrote(1, 2, a).read(3, 4, &[]).judged_right());
    }

    #[test]
    fn a_write_without_an_answer_may_or_may_not_be_seen_but_not_come_and_go() {
        let [a, b, _] = written();
        let told = || {
            Told(vec![]).wrote(1, 2, a.clone()).call(3, u64::MAX, Asked::Write(b.clone()), Answered::Nothing)
        };

        assert!(told().read(4, 5, std::slice::from_ref(&a)).judged_right());
        assert!(told().read(4, 5, &[a.clone(), b.clone()]).judged_right());
        assert!(
            !told().read(4, 5, &[a.clone(), b.clone()]).read(6, 7, std::slice::from_ref(&a)).judged_right()
        );
    }
}
