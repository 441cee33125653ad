//! Checks a history for linearizability. Sandboxes are independent, so each is checked separately. Performs
//! no I/O.
//!
//! Specific anomalies are checked first, because they are easier to diagnose than a failed search for a
//! linearization.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use super::{Answered, Asked, Call};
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
    Refused,
    /// One name resolved to two different sandboxes.
    TwoIds,
    /// A read returned a label that no client had written yet.
    Invented,
    /// A sandbox was missing after its create was acknowledged and before any delete was requested.
    Lost,
    /// A sandbox reappeared after its delete was acknowledged.
    Resurrected,
    /// A read missed a write that was acknowledged before the read started.
    Stale,
    /// No order of the calls is consistent with every response.
    Unexplained,
}

const EVIDENCE_MAX: usize = 12;

/// Returns the violations in the history, if any.
pub fn judge(calls: &[Call]) -> Vec<Violation> {
    let mut by_sandbox: BTreeMap<&str, Vec<&Call>> = BTreeMap::new();
    for call in calls {
        by_sandbox.entry(&call.sandbox).or_default().push(call);
    }
    by_sandbox.into_values().flat_map(judge_sandbox).collect()
}

fn judge_sandbox(mut calls: Vec<&Call>) -> Vec<Violation> {
    calls.sort_by_key(|call| call.began);
    let story = Story { calls };
    let named: Vec<Violation> = [
        story.refused(),
        story.two_ids(),
        story.invented(),
        story.lost(),
        story.resurrected(),
        story.stale(),
    ]
    .into_iter()
    .flatten()
    .collect();
    if named.is_empty() { story.unexplained().into_iter().collect() } else { named }
}

/// All calls for one sandbox, sorted by start time.
struct Story<'a> {
    calls: Vec<&'a Call>,
}

impl<'a> Story<'a> {
    fn refused(&self) -> Option<Violation> {
        let call = self.calls.iter().copied().find(|call| matches!(call.answered, Answered::Refused(_)))?;
        Some(violation(Rule::Refused, [call]))
    }

    fn two_ids(&self) -> Option<Violation> {
        let mut seen = self.seen();
        let (first, first_id, _) = seen.next()?;
        let (other, ..) = seen.find(|(_, id, _)| *id != first_id)?;
        Some(violation(Rule::TwoIds, [first, other]))
    }

    fn invented(&self) -> Option<Violation> {
        let (read, ..) = self
            .seen()
            .find(|(read, _, label)| self.writer(*label).is_none_or(|write| write.began > read.ended))?;
        Some(violation(Rule::Invented, [read]))
    }

    fn lost(&self) -> Option<Violation> {
        let create = self.done().find(|call| matches!(call.asked, Asked::Create { .. }))?;
        let perhaps_deleted = |call: &Call| {
            let others = self.calls.iter().filter(|other| !std::ptr::eq(**other, call));
            others.into_iter().any(|other| other.asked == Asked::Delete && other.began <= call.ended)
        };
        let missing = self.calls.iter().copied().find(|call| {
            call.answered == Answered::Missing && call.began > create.ended && !perhaps_deleted(call)
        })?;
        Some(violation(Rule::Lost, [create, missing]))
    }

    fn resurrected(&self) -> Option<Violation> {
        let delete = self.done().filter(|call| call.asked == Asked::Delete).min_by_key(|call| call.ended)?;
        let alive = self.calls.iter().copied().find(|call| {
            let shows_life = match call.answered {
                Answered::Saw { .. } => true,
                Answered::Done => matches!(call.asked, Asked::Label(_)),
                _ => false,
            };
            shows_life && call.began > delete.ended
        })?;
        Some(violation(Rule::Resurrected, [delete, alive]))
    }

    fn stale(&self) -> Option<Violation> {
        self.seen().find_map(|(read, _, label)| {
            let shown = self.writer(label)?;
            let shown_by = self.in_effect_by(shown)?;
            let newer = self
                .done()
                .filter(|call| matches!(call.asked, Asked::Label(_)))
                .find(|newer| newer.began > shown_by && newer.ended < read.began)?;
            Some(violation(Rule::Stale, [shown, newer, read]))
        })
    }

    fn unexplained(&self) -> Option<Violation> {
        let steps = self.steps();
        let stuck = linearize(&steps, State::NotYet).err()?;
        let evidence = stuck.into_iter().take(EVIDENCE_MAX).map(|step| steps[step].call);
        Some(violation(Rule::Unexplained, evidence))
    }

    fn done(&self) -> impl Iterator<Item = &'a Call> {
        self.calls.iter().copied().filter(|call| call.answered == Answered::Done)
    }

    fn seen(&self) -> impl Iterator<Item = (&'a Call, &'a str, u64)> {
        self.calls.iter().copied().filter_map(|call| match &call.answered {
            Answered::Saw { id, label } => Some((call, id.as_str(), *label)),
            _ => None,
        })
    }

    fn writer(&self, label: u64) -> Option<&'a Call> {
        let writes =
            |call: &&Call| matches!(call.asked, Asked::Create { label: l } | Asked::Label(l) if l == label);
        self.calls.iter().copied().find(writes)
    }

    /// Returns the time by which the write must have taken effect, based on its response and on other calls.
    /// Returns `None` if it may never have taken effect.
    fn in_effect_by(&self, write: &Call) -> Option<Duration> {
        let shown = match write.asked {
            Asked::Label(written) => {
                self.seen().filter(|(.., label)| *label == written).map(|(read, ..)| read.ended).min()
            }
            // Any successful read or write of a sandbox proves that it was created.
            Asked::Create { .. } => {
                let others = self.done().filter(|call| !matches!(call.asked, Asked::Create { .. }));
                others.chain(self.seen().map(|(read, ..)| read)).map(|call| call.ended).min()
            }
            Asked::Delete | Asked::Read => None,
        };
        let acknowledged = (write.answered == Answered::Done).then_some(write.ended);
        [acknowledged, shown].into_iter().flatten().min()
    }

    /// Converts the calls into required and optional steps for the search.
    fn steps(&self) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for call in self.calls.iter().copied() {
            let mut step = |effect, by| steps.push(Step { call, effect, by });
            match call.asked {
                // A write that was neither acknowledged nor observed can be ignored.
                Asked::Create { label } => {
                    if let Some(by) = self.in_effect_by(call) {
                        step(Effect::Create(label), Some(by));
                    }
                }
                Asked::Label(label) => {
                    if let Some(by) = self.in_effect_by(call) {
                        step(Effect::Label(label), Some(by));
                    }
                }
                // A missing sandbox has other possible causes, so it does not prove that the delete took
                // effect.
                Asked::Delete => match call.answered {
                    Answered::Done => step(Effect::Delete, Some(call.ended)),
                    Answered::Unknown => step(Effect::Delete, None),
                    _ => {}
                },
                Asked::Read => {}
            }
            match call.answered {
                Answered::Saw { label, .. } => step(Effect::Saw(label), Some(call.ended)),
                Answered::Missing => step(Effect::Missing, Some(call.ended)),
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
    by: Option<Duration>,
}

impl linearize::Step for Step<'_> {
    type State = State;
    type Fingerprint = State;
    type Moment = Duration;

    fn began(&self) -> Duration {
        self.call.began
    }

    fn ended(&self) -> Option<Duration> {
        self.by
    }

    fn is_read(&self) -> bool {
        matches!(self.effect, Effect::Saw(_) | Effect::Missing)
    }

    fn on(&self, state: &State) -> Option<State> {
        self.effect.on(*state)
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
    Saw(u64),
    Missing,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum State {
    NotYet,
    Is(u64),
    Gone,
}

impl Effect {
    /// Returns the next state, or `None` if the effect is impossible in `state`.
    fn on(self, state: State) -> Option<State> {
        match (self, state) {
            (Effect::Create(label), State::NotYet) | (Effect::Label(label), State::Is(_)) => {
                Some(State::Is(label))
            }
            (Effect::Delete, State::Is(_)) => Some(State::Gone),
            (Effect::Saw(label), State::Is(is)) => (label == is).then_some(state),
            (Effect::Missing, State::NotYet | State::Gone) => Some(state),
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
