//! Tracks which sandboxes need reconciling. Most have converged, and stay settled until an event refers to
//! them or a checkpoint is due. Skipping them makes the cost of an event independent of the number of
//! sandboxes. Each listing marks all sandboxes dirty again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};
use atoll_runtime::Incarnation;

use super::slot::Slot;
use super::{Counts, Reconciler};
use crate::assignment::Assignment;

#[derive(Debug, Clone, Default)]
pub(super) struct Attention {
    /// Unsettled sandboxes with an assignment or slot, and sandboxes that have just lost both.
    pub(super) heeded: BTreeSet<SandboxId>,
    settled: BTreeMap<SandboxId, Settled>,
    alarms: BTreeSet<(Instant, SandboxId)>,
    /// Counts of the settled sandboxes.
    pub(super) counts: Counts,
}

#[derive(Debug, Clone)]
struct Settled {
    phase: Phase,
    alarm: Option<Instant>,
}

impl Attention {
    pub(super) fn heed(&mut self, sandbox_id: SandboxId) {
        self.heeded.insert(sandbox_id);
        let Some(Settled { phase, alarm }) = self.settled.remove(&sandbox_id) else { return };
        self.counts.change(&phase, |count| count - 1);
        if let Some(at) = alarm {
            self.alarms.remove(&(at, sandbox_id));
        }
    }

    pub(super) fn heed_all(&mut self) {
        let Attention { mut heeded, settled, .. } = std::mem::take(self);
        heeded.extend(settled.into_keys());
        self.heeded = heeded;
    }

    pub(super) fn heed_due(&mut self, now: Instant) {
        while let Some(&(_, sandbox_id)) = self.alarms.first().filter(|(at, _)| *at <= now) {
            self.heed(sandbox_id);
        }
    }

    pub(super) fn next_alarm(&self) -> Option<Instant> {
        self.alarms.first().map(|(at, _)| *at)
    }

    fn settle(&mut self, sandbox_id: SandboxId, settled: Settled) {
        self.counts.change(&settled.phase, |count| count + 1);
        self.alarms.extend(settled.alarm.map(|at| (at, sandbox_id)));
        self.settled.insert(sandbox_id, settled);
    }
}

impl Reconciler {
    pub(super) fn heeded_slots(&self) -> impl Iterator<Item = (&Incarnation, &Slot)> {
        self.attention.heeded.iter().flat_map(|sandbox_id| self.slots_of(*sandbox_id))
    }

    /// Removes converged sandboxes from the dirty set. Call this before handling an event rather than after,
    /// because callers read the dirty set to find out what the event changed.
    pub(super) fn settle(&mut self, now: Instant) {
        if self.fenced || self.wanted.is_none() {
            return;
        }
        for sandbox_id in std::mem::take(&mut self.attention.heeded) {
            let assignment = self.wanted.as_ref().and_then(|wanted| wanted.get(&sandbox_id));
            match assignment.map(|assignment| self.settled(assignment, now)) {
                Some(Some(settled)) => self.attention.settle(sandbox_id, settled),
                None if self.slots_of(sandbox_id).next().is_none() => {}
                Some(None) | None => self.attention.heed(sandbox_id),
            }
        }
    }

    /// Returns `Some` if the sandbox has no pending operation, report or timer other than its next
    /// checkpoint.
    fn settled(&self, assignment: &Assignment, now: Instant) -> Option<Settled> {
        let (sandbox_id, incarnation) = (assignment.sandbox_id, assignment.incarnation());
        let slot = self.slots.get(&incarnation)?;
        let (phase, alarm) = (self.phase_of(assignment), slot.checkpointing.wake());
        let is_settled = slot.operation.is_none()
            && slot.not_before <= now
            && assignment.desired != Desired::Deleted
            && assignment.capture.is_none()
            && !assignment.resizing
            && phase == assignment.phase
            && self.said.get(&sandbox_id).is_some_and(|said| said.at.is_none())
            && self.slots_of(sandbox_id).count() == 1
            && self.next_kind(incarnation, slot, None).is_none();
        is_settled.then_some(Settled { phase, alarm })
    }
}

impl Counts {
    /// Adjusts the counts for one sandbox in `phase`.
    pub(super) fn change(&mut self, phase: &Phase, change: fn(usize) -> usize) {
        self.wanted = change(self.wanted);
        match phase {
            Phase::Running => self.serving = change(self.serving),
            Phase::Stopped => self.stopped = change(self.stopped),
            Phase::Failed { .. } => self.failed = change(self.failed),
            Phase::Pending
            | Phase::Starting
            | Phase::Stopping
            | Phase::Pausing
            | Phase::Paused
            | Phase::Resuming
            | Phase::Archiving
            | Phase::Archived
            | Phase::Lost => {}
        }
    }
}
