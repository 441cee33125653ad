//! Checks a history for linearizability. Sandboxes are independent, so each is checked separately. Performs
//! no I/O.
//!
//! Specific anomalies are checked first, because they are easier to diagnose than a failed search for a
//! linearization.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::{Call, Operation, Outcome};
use crate::linearize::{self, linearize};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Violation {
    pub rule: Rule,
    /// The conflicting calls. For [`Rule::NotLinearizable`], the calls that the search could not order.
    pub evidence: Vec<Call>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Rule {
    /// A valid request was rejected.
    Rejected,
    /// One name resolved to two different sandboxes.
    TwoIds,
    /// A read returned a label that no client had written yet.
    UnwrittenValue,
    /// A sandbox was missing after its create was acknowledged and before any delete was requested.
    Lost,
    /// A sandbox reappeared after its delete was acknowledged.
    Resurrected,
    /// A read missed a write that was acknowledged before the read started.
    Stale,
    /// No order of the calls is consistent with every response.
    NotLinearizable,
}

const EVIDENCE_MAX: usize = 12;

/// Returns the violations in the history, if any.
pub fn check_history(calls: &[Call]) -> Vec<Violation> {
    let mut by_sandbox: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        by_sandbox.entry(&call.sandbox).or_default().push(call);
    }
    by_sandbox.into_values().flat_map(check_sandbox).collect()
}

fn check_sandbox(mut calls: Vec<&Call>) -> Vec<Violation> {
    calls.sort_by_key(|call| call.started_at);
    let history = SandboxHistory { calls };
    let anomalies: Vec<Violation> = [
        history.rejected(),
        history.two_ids(),
        history.unwritten_value(),
        history.lost(),
        history.resurrected(),
        history.stale(),
    ]
    .into_iter()
    .flatten()
    .collect();
    if anomalies.is_empty() { history.not_linearizable().into_iter().collect() } else { anomalies }
}

/// All calls for one sandbox, sorted by start time.
struct SandboxHistory<'a> {
    calls: Vec<&'a Call>,
}

impl<'a> SandboxHistory<'a> {
    fn rejected(&self) -> Option<Violation> {
        let call = self.calls.iter().copied().find(|call| matches!(call.outcome, Outcome::Rejected(_)))?;
        Some(violation(Rule::Rejected, [call]))
    }

    fn two_ids(&self) -> Option<Violation> {
        let mut observations = self.observations();
        let (first, first_id, _) = observations.next()?;
        let (other, ..) = observations.find(|(_, id, _)| *id != first_id)?;
        Some(violation(Rule::TwoIds, [first, other]))
    }

    fn unwritten_value(&self) -> Option<Violation> {
        let (read, ..) = self.observations().find(|(read, _, label)| {
            self.writer(*label).is_none_or(|write| write.started_at > read.ended_at)
        })?;
        Some(violation(Rule::UnwrittenValue, [read]))
    }

    fn lost(&self) -> Option<Violation> {
        let create = self.acknowledged().find(|call| matches!(call.operation, Operation::Create { .. }))?;
        let maybe_deleted = |call: &Call| {
            let others = self.calls.iter().filter(|other| !std::ptr::eq(**other, call));
            others
                .into_iter()
                .any(|other| other.operation == Operation::Delete && other.started_at <= call.ended_at)
        };
        let missing = self.calls.iter().copied().find(|call| {
            call.outcome == Outcome::Missing && call.started_at > create.ended_at && !maybe_deleted(call)
        })?;
        Some(violation(Rule::Lost, [create, missing]))
    }

    fn resurrected(&self) -> Option<Violation> {
        let delete = self
            .acknowledged()
            .filter(|call| call.operation == Operation::Delete)
            .min_by_key(|call| call.ended_at)?;
        let alive = self.calls.iter().copied().find(|call| {
            let proves_existence = match call.outcome {
                Outcome::Observed { .. } => true,
                Outcome::Acknowledged => matches!(call.operation, Operation::Label(_)),
                _ => false,
            };
            proves_existence && call.started_at > delete.ended_at
        })?;
        Some(violation(Rule::Resurrected, [delete, alive]))
    }

    fn stale(&self) -> Option<Violation> {
        self.observations().find_map(|(read, _, label)| {
            let observed = self.writer(label)?;
            let applied_by = self.in_effect_by(observed)?;
            let newer = self
                .acknowledged()
                .filter(|call| matches!(call.operation, Operation::Label(_)))
                .find(|newer| newer.started_at > applied_by && newer.ended_at < read.started_at)?;
            Some(violation(Rule::Stale, [observed, newer, read]))
        })
    }

    fn not_linearizable(&self) -> Option<Violation> {
        let steps = self.steps();
        let stuck = linearize(&steps, State::NotCreated).err()?;
        let evidence = stuck.into_iter().take(EVIDENCE_MAX).map(|step| steps[step].call);
        Some(violation(Rule::NotLinearizable, evidence))
    }

    fn acknowledged(&self) -> impl Iterator<Item = &'a Call> {
        self.calls.iter().copied().filter(|call| call.outcome == Outcome::Acknowledged)
    }

    fn observations(&self) -> impl Iterator<Item = (&'a Call, &'a str, u64)> {
        self.calls.iter().copied().filter_map(|call| match &call.outcome {
            Outcome::Observed { id, label } => Some((call, id.as_str(), *label)),
            _ => None,
        })
    }

    fn writer(&self, label: u64) -> Option<&'a Call> {
        let writes = |call: &&Call| matches!(call.operation, Operation::Create { label: l } | Operation::Label(l) if l == label);
        self.calls.iter().copied().find(writes)
    }

    /// Returns the time by which the write must have taken effect, based on its response and on other calls.
    /// Returns `None` if it may never have taken effect.
    fn in_effect_by(&self, write: &Call) -> Option<Duration> {
        let observed_at = match write.operation {
            Operation::Label(written) => self
                .observations()
                .filter(|(.., label)| *label == written)
                .map(|(read, ..)| read.ended_at)
                .min(),
            // Any successful read or write of a sandbox proves that it was created.
            Operation::Create { .. } => {
                let others =
                    self.acknowledged().filter(|call| !matches!(call.operation, Operation::Create { .. }));
                others.chain(self.observations().map(|(read, ..)| read)).map(|call| call.ended_at).min()
            }
            Operation::Delete | Operation::Read => None,
        };
        let acknowledged = (write.outcome == Outcome::Acknowledged).then_some(write.ended_at);
        [acknowledged, observed_at].into_iter().flatten().min()
    }

    /// Converts the calls into required and optional steps for the search.
    fn steps(&self) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for call in self.calls.iter().copied() {
            let mut step = |effect, applied_by| steps.push(Step { call, effect, applied_by });
            match call.operation {
                // A write that was neither acknowledged nor observed can be ignored.
                Operation::Create { label } => {
                    if let Some(applied_by) = self.in_effect_by(call) {
                        step(Effect::Create(label), Some(applied_by));
                    }
                }
                Operation::Label(label) => {
                    if let Some(applied_by) = self.in_effect_by(call) {
                        step(Effect::Label(label), Some(applied_by));
                    }
                }
                // A missing sandbox has other possible causes, so it does not prove that the delete took
                // effect.
                Operation::Delete => match call.outcome {
                    Outcome::Acknowledged => step(Effect::Delete, Some(call.ended_at)),
                    Outcome::Unknown => step(Effect::Delete, None),
                    _ => {}
                },
                Operation::Read => {}
            }
            match call.outcome {
                Outcome::Observed { label, .. } => step(Effect::Observed(label), Some(call.ended_at)),
                Outcome::Missing => step(Effect::Missing, Some(call.ended_at)),
                _ => {}
            }
        }
        steps
    }
}

fn violation<'a>(rule: Rule, evidence: impl IntoIterator<Item = &'a Call>) -> Violation {
    Violation { rule, evidence: evidence.into_iter().cloned().collect() }
}

#[derive(Debug)]
struct Step<'a> {
    call: &'a Call,
    effect: Effect,
    /// The time by which the step took effect, or `None` if it may never have.
    applied_by: Option<Duration>,
}

impl linearize::Step for Step<'_> {
    type State = State;
    type Fingerprint = State;
    type Time = Duration;

    fn started_at(&self) -> Duration {
        self.call.started_at
    }

    fn ended_at(&self) -> Option<Duration> {
        self.applied_by
    }

    fn is_read(&self) -> bool {
        matches!(self.effect, Effect::Observed(_) | Effect::Missing)
    }

    fn apply(&self, state: &State) -> Option<State> {
        self.effect.apply(*state)
    }

    fn fingerprint(state: &State) -> State {
        *state
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Effect {
    Create(u64),
    Label(u64),
    Delete,
    Observed(u64),
    Missing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    NotCreated,
    Exists(u64),
    Deleted,
}

impl Effect {
    /// Returns the next state, or `None` if the effect is impossible in `state`.
    fn apply(self, state: State) -> Option<State> {
        match (self, state) {
            (Effect::Create(label), State::NotCreated) | (Effect::Label(label), State::Exists(_)) => {
                Some(State::Exists(label))
            }
            (Effect::Delete, State::Exists(_)) => Some(State::Deleted),
            (Effect::Observed(label), State::Exists(current)) => (label == current).then_some(state),
            (Effect::Missing, State::NotCreated | State::Deleted) => Some(state),
            _ => None,
        }
    }
}

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{:?}:", self.rule)?;
        self.evidence.iter().try_for_each(|call| writeln!(f, "  {call}"))
    }
}

#[cfg(test)]
mod tests;
