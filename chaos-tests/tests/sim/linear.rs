//! Checks a history for linearizability, using the real state machine as the model. Sandboxes are
//! independent, so each is checked separately.

use std::collections::BTreeMap;
use std::collections::hash_map::DefaultHasher;
use std::hash::{Hash, Hasher};

use atoll_api::ids::{Generation, NodeId, RegionOrdinal, SandboxId};
use atoll_api::wire;
use atoll_chaos_tests::linearize::{Step, linearize};
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, RegionState};

use crate::clients::node_offers;
use crate::history::{Call, History, Operation, Outcome};

pub fn check_history(history: &History, ordinal: RegionOrdinal) {
    let mut by_sandbox: BTreeMap<SandboxId, Vec<&Call>> = BTreeMap::new();
    for call in &history.calls {
        by_sandbox.entry(call.sandbox).or_default().push(call);
    }
    for (sandbox, calls) in by_sandbox {
        one_owner_per_generation(sandbox, &calls);
        let calls = relevant_calls(calls);
        if linearize(&calls, initial(ordinal)).is_err() {
            let calls: Vec<String> = calls.iter().map(|call| format!("{call:?}")).collect();
            panic!("the history of {sandbox} is not linearizable:\n{}", calls.join("\n"));
        }
    }
}

/// Sorts the calls by start time and drops reads that got no response.
fn relevant_calls(mut calls: Vec<&Call>) -> Vec<&Call> {
    calls.retain(|call| !matches!((&call.operation, &call.outcome), (Operation::Read, Outcome::Unknown)));
    calls.sort_by_key(|call| call.started_at);
    calls
}

fn initial(ordinal: RegionOrdinal) -> RegionState {
    let mut state = RegionState::default();
    state.apply(RegionCommand::BootstrapRegion {
        ordinal,
        metered_since_ms: None,
        itemized_since_ms: None,
        enables_timelines: false,
    });
    for command in node_offers(5) {
        state.apply(command);
    }
    state
}

/// Linearizability implies this property. It is checked separately because it is the most important
/// guarantee.
fn one_owner_per_generation(sandbox: SandboxId, calls: &[&Call]) {
    let mut owners: BTreeMap<Generation, NodeId> = BTreeMap::new();
    let placed = calls.iter().filter_map(|call| match (&call.operation, &call.outcome) {
        (
            Operation::Write(RegionCommand::PlaceSandbox { placement, .. }),
            Outcome::Wrote(RegionOutcome::Applied),
        ) => Some(*placement),
        (Operation::Read, Outcome::Read(Some(record))) => Some(record.placement),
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
    type Time = u64;

    fn started_at(&self) -> u64 {
        self.started_at
    }

    fn ended_at(&self) -> Option<u64> {
        (self.ended_at != u64::MAX).then_some(self.ended_at)
    }

    fn is_read(&self) -> bool {
        matches!(self.operation, Operation::Read)
    }

    fn apply(&self, state: &RegionState) -> Option<RegionState> {
        match (&self.operation, &self.outcome) {
            (Operation::Read, Outcome::Read(seen)) => {
                (state.sandboxes.get(&self.sandbox) == seen.as_deref()).then(|| state.clone())
            }
            (Operation::Write(command), recorded) => {
                let mut next = state.clone();
                let outcome = next.apply(command.clone());
                let fits = match recorded {
                    Outcome::Wrote(observed) => *observed == outcome,
                    Outcome::Unknown => true,
                    Outcome::Read(_) => false,
                };
                fits.then_some(next)
            }
            (Operation::Read, _) => None,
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

    struct HistoryBuilder(Vec<Call>);

    impl HistoryBuilder {
        fn call(mut self, began: u64, ended: u64, operation: Operation, recorded: Outcome) -> HistoryBuilder {
            let (client, node, sandbox) = (0, NodeId(1), sandbox_id(0));
            self.0.push(Call {
                client,
                node,
                sandbox,
                operation,
                started_at: began,
                ended_at: ended,
                outcome: recorded,
            });
            self
        }

        fn wrote(self, began: u64, ended: u64, command: RegionCommand) -> HistoryBuilder {
            self.call(began, ended, Operation::Write(command), Outcome::Wrote(RegionOutcome::Applied))
        }

        fn read(self, began: u64, ended: u64, after: &[RegionCommand]) -> HistoryBuilder {
            let mut state = initial(RegionOrdinal::new(0).unwrap());
            for command in after {
                assert_eq!(state.apply(command.clone()), RegionOutcome::Applied);
            }
            let seen = state.sandboxes.get(&sandbox_id(0)).cloned();
            self.call(began, ended, Operation::Read, Outcome::Read(seen.map(Box::new)))
        }

        fn linearizes(self) -> bool {
            let history = History { calls: self.0, ..History::default() };
            std::panic::catch_unwind(|| check_history(&history, RegionOrdinal::new(0).unwrap())).is_ok()
        }
    }

    fn written() -> [RegionCommand; 3] {
        [create(0, 1, 1), labels(0, 1, 2), labels(0, 2, 3)]
    }

    #[test]
    fn stale_read_is_detected() {
        let [a, b, c] = written();
        let history =
            || HistoryBuilder(vec![]).wrote(1, 2, a.clone()).wrote(3, 4, b.clone()).wrote(5, 6, c.clone());

        assert!(history().read(7, 8, &[a.clone(), b.clone(), c.clone()]).linearizes());
        assert!(!history().read(7, 8, &[a.clone(), b.clone()]).linearizes());
    }

    #[test]
    fn lost_write_is_detected() {
        let [a, ..] = written();

        assert!(!HistoryBuilder(vec![]).wrote(1, 2, a).read(3, 4, &[]).linearizes());
    }

    #[test]
    fn indeterminate_write_may_apply_but_not_revert() {
        let [a, b, _] = written();
        let history = || {
            HistoryBuilder(vec![]).wrote(1, 2, a.clone()).call(
                3,
                u64::MAX,
                Operation::Write(b.clone()),
                Outcome::Unknown,
            )
        };

        assert!(history().read(4, 5, std::slice::from_ref(&a)).linearizes());
        assert!(history().read(4, 5, &[a.clone(), b.clone()]).linearizes());
        assert!(
            !history().read(4, 5, &[a.clone(), b.clone()]).read(6, 7, std::slice::from_ref(&a)).linearizes()
        );
    }
}
