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
pub(super) struct DirtySet {
    /// Unsettled sandboxes with an assignment or slot, and sandboxes that have just lost both.
    pub(super) dirty: BTreeSet<SandboxId>,
    settled: BTreeMap<SandboxId, Settled>,
    timers: BTreeSet<(Instant, SandboxId)>,
    /// Counts of the settled sandboxes.
    pub(super) counts: Counts,
}

#[derive(Debug, Clone)]
struct Settled {
    phase: Phase,
    wake_at: Option<Instant>,
}

impl DirtySet {
    pub(super) fn mark(&mut self, sandbox_id: SandboxId) {
        self.dirty.insert(sandbox_id);
        let Some(Settled { phase, wake_at }) = self.settled.remove(&sandbox_id) else { return };
        self.counts.adjust(&phase, |count| count - 1);
        if let Some(at) = wake_at {
            self.timers.remove(&(at, sandbox_id));
        }
    }

    pub(super) fn mark_all(&mut self) {
        let DirtySet { mut dirty, settled, .. } = std::mem::take(self);
        dirty.extend(settled.into_keys());
        self.dirty = dirty;
    }

    pub(super) fn mark_due(&mut self, now: Instant) {
        while let Some(&(_, sandbox_id)) = self.timers.first().filter(|(at, _)| *at <= now) {
            self.mark(sandbox_id);
        }
    }

    pub(super) fn next_timer(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    fn settle(&mut self, sandbox_id: SandboxId, settled: Settled) {
        self.counts.adjust(&settled.phase, |count| count + 1);
        self.timers.extend(settled.wake_at.map(|at| (at, sandbox_id)));
        self.settled.insert(sandbox_id, settled);
    }
}

impl Reconciler {
    pub(super) fn dirty_slots(&self) -> impl Iterator<Item = (&Incarnation, &Slot)> {
        self.dirty_set.dirty.iter().flat_map(|sandbox_id| self.slots_of(*sandbox_id))
    }

    /// Removes converged sandboxes from the dirty set. Call this before handling an event rather than after,
    /// because callers read the dirty set to find out what the event changed.
    pub(super) fn settle(&mut self, now: Instant) {
        if self.fenced || self.assignments.is_none() {
            return;
        }
        for sandbox_id in std::mem::take(&mut self.dirty_set.dirty) {
            let assignment = self.assignments.as_ref().and_then(|assignments| assignments.get(&sandbox_id));
            match assignment.map(|assignment| self.settled(assignment, now)) {
                Some(Some(settled)) => self.dirty_set.settle(sandbox_id, settled),
                None if self.slots_of(sandbox_id).next().is_none() => {}
                Some(None) | None => self.dirty_set.mark(sandbox_id),
            }
        }
    }

    /// Returns `Some` if the sandbox has no pending operation, report or timer other than its next
    /// checkpoint.
    fn settled(&self, assignment: &Assignment, now: Instant) -> Option<Settled> {
        let (sandbox_id, incarnation) = (assignment.sandbox_id, assignment.incarnation());
        let slot = self.slots.get(&incarnation)?;
        let (phase, wake_at) = (self.phase_of(assignment), slot.checkpointing.next_wake());
        let is_settled = slot.operation.is_none()
            && slot.not_before <= now
            && assignment.desired != Desired::Deleted
            && assignment.capture.is_none()
            && !assignment.resizing
            && phase == assignment.phase
            && self.last_reports.get(&sandbox_id).is_some_and(|last| last.at.is_none())
            && self.slots_of(sandbox_id).count() == 1
            && self.next_kind(incarnation, slot, None).is_none();
        is_settled.then_some(Settled { phase, wake_at })
    }
}

impl Counts {
    /// Adjusts the counts for one sandbox in `phase`.
    pub(super) fn adjust(&mut self, phase: &Phase, adjust: fn(usize) -> usize) {
        self.wanted = adjust(self.wanted);
        match phase {
            Phase::Running => self.serving = adjust(self.serving),
            Phase::Stopped => self.stopped = adjust(self.stopped),
            Phase::Failed { .. } => self.failed = adjust(self.failed),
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
