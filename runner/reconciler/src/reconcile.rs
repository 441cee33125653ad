//! The reconciler core. It compares the desired and actual state of this node's sandboxes on every change and
//! listing, and turns events into actions. It has no clock or I/O, and is independent of Raft.
//!
//! `reconcile/next.rs` has the table that maps a state and a goal to the next operation.
//!
//! Build step sandboxes are ignored, because `build_host` manages them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{Generation, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::{DISK_GONE, FailureCause, TerminationReason};
use atoll_runtime::{Exit, Found, FoundState, Incarnation};

use crate::assignment::{Assignment, Assignments};

mod capture_turns;
mod capturing;
mod check_batches;
mod checkpointing;
mod contract;
mod dirty_set;
mod joint_checkpoints;
mod next;
mod reports;
mod resizing;
mod slot;

use capture_turns::CaptureTurns;
use check_batches::CheckBatches;
pub use contract::*;
use dirty_set::DirtySet;
use joint_checkpoints::JointCheckpoints;
use next::{Goal, has_pre_claim_identity};
use reports::LastReport;
pub(crate) use slot::describe_exit;
use slot::{Container, FailureKind, IMAGE_GONE, ImageStatus, Kind, MEMORY_GONE, Ownership, Slot, backoff};

#[derive(Debug)]
pub struct Reconciler {
    operations_max: usize,
    captures_max: usize,
    /// `Some` if the machine has rebooted since the runner last ran.
    restarted: Option<AfterRestart>,
    /// `None` until the node sends its first full list. Until then, no operation starts and no sandbox is an
    /// orphan.
    assignments: Option<BTreeMap<SandboxId, Arc<Assignment>>>,
    slots: BTreeMap<Incarnation, Slot>,
    dirty_set: DirtySet,
    check_batches: CheckBatches,
    capture_turns: CaptureTurns,
    joint_checkpoints: JointCheckpoints,
    last_reports: BTreeMap<SandboxId, LastReport>,
    capture_reports: BTreeMap<SandboxId, (u64, Instant)>,
    operations: BTreeMap<OperationId, Incarnation>,
    next_operation_id: u64,
    /// Whether this node has lost its lease, so that other nodes may run its sandboxes. See
    /// [`Event::Fenced`].
    fenced: bool,
    /// See [`Event::Migrating`].
    migrating: BTreeSet<Incarnation>,
    /// See [`Assignments::superseded`].
    superseded: BTreeSet<Incarnation>,
    /// Set while a listing is in flight. Its result is stale for slots that were touched after it began.
    listing: Option<Listing>,
    next_list_at: Instant,
}

/// Retry delay after a lease error. The node learns that its lease has expired within this time.
const LEASE_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Retry delay for a daemon that could not run. Meanwhile, other sandboxes can use its place among the operations.
const STARVED_RETRY_DELAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Listing {
    touched_since: Vec<Incarnation>,
}

impl Reconciler {
    /// `found` lists the sandboxes that exist already. `operations_max` bounds how many operations run at once.
    pub fn new(operations_max: usize, found: Vec<Found>, now: Instant) -> Reconciler {
        let mut reconciler = Reconciler {
            operations_max,
            captures_max: MAX_CONCURRENT_CAPTURES,
            restarted: None,
            assignments: None,
            slots: BTreeMap::new(),
            dirty_set: DirtySet::default(),
            check_batches: CheckBatches::default(),
            capture_turns: CaptureTurns::default(),
            joint_checkpoints: JointCheckpoints::default(),
            last_reports: BTreeMap::new(),
            capture_reports: BTreeMap::new(),
            operations: BTreeMap::new(),
            next_operation_id: 1,
            fenced: false,
            migrating: BTreeSet::new(),
            superseded: BTreeSet::new(),
            listing: None,
            next_list_at: now + LIST_INTERVAL,
        };
        for found in found.into_iter().filter(|found| !found.incarnation.is_build()) {
            reconciler.dirty_set.mark(found.incarnation.sandbox_id);
            reconciler.slots.insert(found.incarnation, Slot::from_found(found.state, now));
        }
        reconciler
    }

    /// Records that the machine has rebooted, which explains why sandboxes that should be running were found
    /// stopped.
    pub fn after_restart(self, policy: AfterRestart) -> Reconciler {
        Reconciler { restarted: Some(policy), ..self }
    }

    /// Returns whether all interruptions caused by a reboot have been reported.
    pub fn is_restart_settled(&self) -> bool {
        let Some(assignments) = &self.assignments else { return false };
        let interrupted = |assignment: &Assignment| {
            let failure = self.slots.get(&assignment.incarnation())?.failed_at(assignment.desired_version)?;
            (failure.kind == FailureKind::Interruption).then_some(())
        };
        !assignments.values().any(|assignment| interrupted(assignment).is_some())
    }

    pub fn handle(&mut self, event: Event, now: Instant) -> Vec<Action> {
        let mut actions = Vec::new();
        self.settle(now);
        self.dirty_set.mark_due(now);
        match event {
            Event::Assignments(assignments) => self.set_assignments(assignments, now),
            Event::Completed { operation_id, result } => {
                self.on_completed(operation_id, result, now, &mut actions)
            }
            Event::Captured { operation_id, result } => self.on_captured(operation_id, result, now),
            Event::Checkpointed { operation_id, result, taken_at_ms } => {
                self.on_checkpointed(operation_id, result, taken_at_ms, now, &mut actions)
            }
            Event::Ended { watch, ended } => {
                let verified = self.slots.get(&watch.incarnation).and_then(|slot| slot.verified_by);
                if verified == Some(watch.since) {
                    self.on_ended(watch.incarnation, ended, now);
                }
            }
            Event::Listed(found) => self.on_listed(found, now),
            Event::Fenced(fenced) => self.set_fenced(fenced),
            Event::Migrating { incarnation, is_migrating } => self.set_migrating(incarnation, is_migrating),
            Event::Save(incarnation) => {
                self.dirty_set.mark(incarnation.sandbox_id);
                if let Some(slot) = self.slots.get_mut(&incarnation) {
                    slot.checkpointing.request(now);
                }
            }
            Event::Used(incarnations) => {
                for incarnation in incarnations {
                    self.dirty_set.mark(incarnation.sandbox_id);
                    if let Some(slot) = self.slots.get_mut(&incarnation) {
                        slot.checkpointing.on_activity(now);
                    }
                }
            }
            Event::Tick => {}
        }
        if self.listing.is_none() && now >= self.next_list_at {
            self.listing = Some(Listing { touched_since: Vec::new() });
            actions.push(Action::List);
        }
        if !self.fenced {
            self.act(now, &mut actions);
        }
        actions
    }

    fn act(&mut self, now: Instant, actions: &mut Vec<Action>) {
        self.begin_operations(now, actions);
        self.report(now, actions);
        self.report_captured(now, actions);
        self.report_resized(now, actions);
    }

    /// Returns when the next [`Event::Tick`] is due, unless another event arrives first.
    pub fn next_wake(&self, now: Instant) -> Instant {
        let mut wake = self.next_list_at.max(now + BACKOFF_MIN);
        if let Some(at) = self.dirty_set.next_timer() {
            wake = wake.min(at.max(now + BACKOFF_MIN));
        }
        for (incarnation, slot) in self.dirty_slots() {
            if slot.operation.is_none() && slot.not_before > now {
                wake = wake.min(slot.not_before);
            }
            wake = wake.min(slot.capturing.next_wake(now));
            if let Some(at) = slot.checkpointing.next_wake().filter(|_| slot.operation.is_none()) {
                wake = wake.min(at.max(now + BACKOFF_MIN));
            }
            if let Ownership::Orphan { since } = slot.ownership
                && slot.operation.is_none()
                && self.assignments.as_ref().is_some_and(|w| !w.contains_key(&incarnation.sandbox_id))
            {
                wake = wake.min((since + ORPHAN_GRACE).max(now + BACKOFF_MIN));
            }
        }
        if let Some(at) = self.next_resize_report() {
            wake = wake.min(at.max(now + BACKOFF_MIN));
        }
        let reported_at =
            self.dirty_set.dirty.iter().filter_map(|sandbox_id| self.last_reports.get(sandbox_id)?.at);
        for at in reported_at.chain(self.capture_reports.values().map(|(_, at)| *at)) {
            wake = wake.min((at + REPORT_RETRY_INTERVAL).max(now + BACKOFF_MIN));
        }
        wake
    }

    /// Returns the reachability of each sandbox that the last event may have affected. `None` means that the
    /// sandbox is not assigned to this node.
    pub fn reachability_changes(&self) -> impl Iterator<Item = (SandboxId, Option<Reachability>)> {
        self.dirty_set.dirty.iter().map(|sandbox_id| {
            let assignment = self.assignments.as_ref().and_then(|assignments| assignments.get(sandbox_id));
            (*sandbox_id, assignment.map(|assignment| self.reachability_of(assignment)))
        })
    }

    #[cfg(test)]
    fn reachable(&self) -> impl Iterator<Item = Reachability> {
        self.assignments
            .iter()
            .flat_map(|assignments| assignments.values())
            .map(|assignment| self.reachability_of(assignment))
    }

    fn reachability_of(&self, assignment: &Assignment) -> Reachability {
        let incarnation = assignment.incarnation();
        let slot = self.slots.get(&incarnation);
        let serving = slot.is_some_and(|slot| {
            slot.container == Container::Serving
                && !slot.is_transitioning()
                && !has_pre_claim_identity(assignment, slot)
        });
        let serving =
            serving && (!self.fenced || assignment.is_fence_exempt) && !self.migrating.contains(&incarnation);
        let failure = slot.and_then(|slot| slot.failed_at(assignment.desired_version));
        let egress_applied = slot.is_some_and(|slot| slot.egress.as_ref() == Some(&assignment.spec.egress));
        let state = match failure {
            Some(failure) => StartProgress::Failed(failure.reason.clone()),
            None if serving && egress_applied => StartProgress::Ready,
            None => StartProgress::Pending,
        };
        let is_recovering = !serving
            && state == StartProgress::Pending
            && assignment.desired == Desired::Running
            && assignment.phase == Phase::Running;
        Reachability {
            incarnation,
            serving,
            is_recovering,
            desired_version: assignment.desired_version,
            state,
        }
    }

    pub fn counts(&self) -> Counts {
        let mut counts = Counts {
            operations_running: self.operations.len(),
            operations_waiting: self
                .dirty_slots()
                .filter(|(i, slot)| slot.operation.is_none() && self.next_kind(**i, slot, None).is_some())
                .count(),
            ..self.dirty_set.counts
        };
        for assignment in self.dirty_set.dirty.iter().filter_map(|id| self.assignments.as_ref()?.get(id)) {
            counts.adjust(&self.phase_of(assignment), |count| count + 1);
        }
        counts
    }

    /// Returns whether the sandbox is serving or paused, and has no operation in flight.
    pub fn is_quiescent(&self, incarnation: Incarnation) -> bool {
        let slot = self.slots.get(&incarnation);
        let is_paused = self.assignment_of(incarnation).is_some_and(|it| it.desired == Desired::Paused);
        let settled = if is_paused { Container::Frozen } else { Container::Serving };
        slot.is_some_and(|slot| slot.container == settled && slot.operation.is_none())
    }

    fn set_migrating(&mut self, incarnation: Incarnation, is_migrating: bool) {
        self.dirty_set.mark(incarnation.sandbox_id);
        let desired = self.assignment_of(incarnation).map(|assignment| assignment.desired);
        if is_migrating {
            self.migrating.insert(incarnation);
        } else if self.migrating.remove(&incarnation)
            && let Some(slot) =
                self.slots.get_mut(&incarnation).filter(|slot| slot.container == Container::Serving)
        {
            slot.assume_frozen(desired);
        }
    }

    /// Handles a change in fencing. On unfencing, assumes that all sandboxes are frozen, since resuming a
    /// running sandbox is a no-op. For a short fence, only the unfence event may arrive.
    fn set_fenced(&mut self, fenced: bool) {
        self.dirty_set.mark_all();
        for (incarnation, slot) in &mut self.slots {
            let assignment =
                self.assignments.as_ref().and_then(|assignments| assignments.get(&incarnation.sandbox_id));
            if assignment.is_some_and(|assignment| assignment.is_fence_exempt) {
                continue;
            }
            if !fenced {
                slot.assume_frozen(assignment.map(|assignment| assignment.desired));
            }
            if let Some(running) = &mut slot.operation {
                running.overlapped_fence = true;
            }
        }
        self.fenced = fenced;
    }

    fn set_assignments(&mut self, Assignments { placed, superseded }: Assignments, now: Instant) {
        self.superseded = superseded;
        let first = self.assignments.is_none();
        let mut before = self.assignments.take().unwrap_or_default().into_iter().peekable();
        let desired: BTreeMap<_, _> = placed.into_iter().map(|a| (a.sandbox_id, a)).collect();
        // Merge the two sorted lists.
        for (sandbox_id, assignment) in &desired {
            while let Some((removed, _)) = before.next_if(|(previous, _)| previous < sandbox_id) {
                self.unassign(removed);
            }
            let previous = before.next_if(|(previous, _)| previous == sandbox_id);
            let is_same = previous.is_some_and(|(_, previous)| previous == *assignment);
            if !is_same || self.dirty_set.dirty.contains(sandbox_id) {
                self.assign(assignment, first, now);
            }
        }
        before.for_each(|(removed, _)| self.unassign(removed));
        let is_assigned = |incarnation: &Incarnation| {
            desired
                .get(&incarnation.sandbox_id)
                .is_some_and(|assignment| assignment.incarnation() == *incarnation)
        };
        self.migrating.retain(is_assigned);
        self.assignments = Some(desired);
    }

    fn assign(&mut self, assignment: &Assignment, first: bool, now: Instant) {
        self.dirty_set.mark(assignment.sandbox_id);
        let slot = self.slots.entry(assignment.incarnation()).or_insert_with(|| match first {
            true => Slot::missing_at_start(assignment, now),
            false => Slot::new(Container::Absent, Ownership::Assigned, now),
        });
        slot.apply_assignment(assignment, self.restarted);
        slot.capturing.update(assignment.capture.as_ref(), now);
        slot.checkpointing.update(assignment, slot.container, now);
        slot.resizing.update(assignment);
        self.last_reports.entry(assignment.sandbox_id).or_insert_with(|| LastReport::from_record(assignment));
    }

    fn unassign(&mut self, sandbox_id: SandboxId) {
        self.dirty_set.mark(sandbox_id);
        self.last_reports.remove(&sandbox_id);
    }

    fn on_completed(
        &mut self,
        operation_id: OperationId,
        result: Result<(), OperationError>,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        let Some(incarnation) = self.operations.remove(&operation_id) else { return };
        self.touch(incarnation);
        let assignment = self.assignment_of(incarnation).map(|a| (a.desired, a.desired_version));
        let desired_version = assignment.map(|(_, version)| version);
        let Some(slot) = self.slots.get_mut(&incarnation) else { return };
        let Some(running) = slot.operation.take() else { return };
        // A launch keeps its place in the queue. Otherwise no sandbox of a burst would run until all were created.
        if result.is_err() || !matches!(running.kind, Kind::Create | Kind::Resume) {
            slot.waiting_since = now;
        }
        // A timeout on a saturated node says little about the sandbox, which therefore gets its other attempts.
        if result.is_err() && self.operations.len() + 1 >= self.operations_max {
            slot.launch_since = slot.launch_since.and(Some(now));
        }
        if running.kind == Kind::Resize {
            return self.on_resized(incarnation, running.resources, result, now);
        }

        match result {
            // A frozen sandbox cannot respond, so this is not a real failure.
            Err(OperationError::Transient(_) | OperationError::DaemonStarved) if running.overlapped_fence => {
                slot.container = slot.state_after_failure(running.kind);
                slot.launch_since = None;
            }
            Err(OperationError::LeaseExpired) => {
                slot.container = slot.state_after_lease_error(running.kind);
                slot.launch_since = None;
                slot.not_before = now + LEASE_RETRY_DELAY;
            }
            Ok(()) => {
                slot.not_before = now;
                match running.kind {
                    Kind::Provide => slot.image = ImageStatus::Fetched,
                    Kind::Create => {
                        slot.container =
                            if running.restores_memory { Container::Frozen } else { Container::Stopped };
                        slot.egress = running.egress;
                    }
                    Kind::SetEgress => {
                        slot.egress = running.egress;
                        slot.attempts = 0;
                    }
                    Kind::Identify => {
                        slot.identity = running.identity;
                        slot.attempts = 0;
                    }
                    Kind::Pause => {
                        slot.container = Container::Frozen;
                        slot.checkpointing.schedule_now(now);
                        slot.attempts = 0;
                    }
                    // The sandbox is running again. The adoption that follows checks that its daemon
                    // responds.
                    Kind::Resume => {
                        slot.container = Container::Unverified;
                        slot.attempts = 0;
                    }
                    Kind::Start | Kind::Adopt => {
                        slot.container = Container::Serving;
                        if running.kind == Kind::Start {
                            slot.identity = running.identity;
                        }
                        slot.verified_by = Some(operation_id);
                        slot.attempts = 0;
                        slot.shortage_since = None;
                        slot.launch_since = None;
                        slot.checkpointing.on_serving(now);
                        actions.push(Action::Watch(Watch { incarnation, since: operation_id }));
                    }
                    // Handled by `on_captured`, `on_checkpointed` and `on_resized`.
                    Kind::Capture | Kind::Checkpoint | Kind::Resize => {}
                    Kind::Stop => {
                        slot.container = Container::Stopped;
                        slot.checkpointing.schedule_now(now);
                        // A stop during a launch is part of a retry, so the attempts are not reset.
                        if slot.launch_since.is_none() {
                            slot.attempts = 0;
                        }
                        if assignment.is_some_and(|(desired, _)| desired == Desired::Stopped) {
                            slot.failure = None;
                        }
                    }
                    Kind::Remove => {
                        self.slots.remove(&incarnation);
                        // The sandbox may have been reassigned, or may still need to be reported as deleted.
                        self.reset_slot(incarnation, now);
                    }
                }
            }
            Err(OperationError::Cancelled) => slot.container = slot.state_after_failure(running.kind),
            Err(OperationError::DaemonStarved) => {
                slot.container = slot.state_after_failure(running.kind);
                slot.not_before = now + STARVED_RETRY_DELAY;
                slot.was_daemon_starved = true;
            }
            Err(OperationError::ImageMissing) if slot.image != ImageStatus::Fetched => {
                slot.container = slot.state_after_failure(running.kind);
                slot.image = ImageStatus::Missing;
                slot.launch_since = None;
            }
            Err(OperationError::Vanished) if running.kind == Kind::Remove => {
                self.slots.remove(&incarnation);
                self.reset_slot(incarnation, now);
            }
            Err(OperationError::MemoryLost(reason)) => {
                slot.container = Container::Stopped;
                slot.cold_start_reason =
                    Some((TerminationReason::Failed, format!("{MEMORY_GONE}: {reason}")));
            }
            Err(OperationError::MemoryKept(reason)) => {
                slot.container = Container::Frozen;
                slot.attempts = 0;
                slot.checkpointing.schedule_now(now);
                slot.memory_kept_reason = Some(format!("it is frozen, and keeps its memory: {reason}"));
            }
            Err(OperationError::Vanished) => {
                slot.container = Container::Absent;
                slot.fail_without_disk(desired_version);
            }
            Err(OperationError::Permanent(reason)) => {
                slot.container = slot.state_after_failure(running.kind);
                slot.fail(desired_version, &reason);
            }
            Err(OperationError::OutOfMemory(reason)) => {
                slot.container = slot.state_after_failure(running.kind);
                slot.fail_with_cause(desired_version, &reason, Some(FailureCause::OutOfMemory));
            }
            Err(OperationError::ImageMissing) => {
                slot.image = ImageStatus::Unknown;
                slot.on_transient_failure(running.kind, desired_version, IMAGE_GONE, now);
            }
            Err(OperationError::Shortage(reason)) => {
                slot.on_shortage(running.kind, desired_version, &reason, now);
            }
            // The disk is probably full, and the node is evicting other sandboxes.
            Err(OperationError::Transient(reason))
                if slot.was_evicted && matches!(running.kind, Kind::Provide | Kind::Create) =>
            {
                slot.on_shortage(running.kind, desired_version, &reason, now);
            }
            Err(OperationError::Transient(reason) | OperationError::Unreadable(reason)) => {
                slot.on_transient_failure(running.kind, desired_version, &reason, now);
            }
        }
        if self.assignment_of(incarnation).is_some_and(capturing::may_stay_absent)
            && let Some(slot) = self.slots.get_mut(&incarnation)
        {
            slot.pass_failure_to_capture(running.kind);
        }
        if running.overlapped_fence
            && let Some(slot) = self.slots.get_mut(&incarnation)
        {
            slot.assume_frozen(assignment.map(|(desired, _)| desired));
        }
    }

    fn on_ended(&mut self, incarnation: Incarnation, ended: Ended, now: Instant) {
        self.touch(incarnation);
        let desired_version = self
            .assignment_of(incarnation)
            .filter(|assignment| matches!(assignment.desired, Desired::Running | Desired::Paused))
            .map(|assignment| assignment.desired_version);
        let Some(slot) = self.slots.get_mut(&incarnation) else { return };
        // While an operation changes the container, only the operation's result counts.
        if slot.is_transitioning() || !matches!(slot.container, Container::Serving | Container::Frozen) {
            return;
        }
        slot.waiting_since = now;
        match ended {
            Ended::Exited(exit) => {
                slot.container = Container::Stopped;
                slot.checkpointing.schedule_now(now);
                let cause = if exit.out_of_memory { FailureCause::OutOfMemory } else { FailureCause::Other };
                slot.fail_with_cause(desired_version, &describe_exit(&exit), Some(cause));
            }
            Ended::Vanished => {
                slot.container = Container::Absent;
                slot.fail_without_disk(desired_version);
            }
        }
    }

    fn on_listed(&mut self, found: Option<Vec<Found>>, now: Instant) {
        let Some(listing) = self.listing.take() else { return };
        self.next_list_at = now + LIST_INTERVAL;
        self.dirty_set.mark_all();
        let Some(found) = found else { return };
        let found = found.into_iter().filter(|found| !found.incarnation.is_build());
        let found: BTreeMap<_, _> = found.map(|f| (f.incarnation, f.state)).collect();

        for (incarnation, state) in &found {
            if !listing.touched_since.contains(incarnation) && !self.slots.contains_key(incarnation) {
                self.dirty_set.mark(incarnation.sandbox_id);
                self.slots.insert(*incarnation, Slot::from_found(state.clone(), now));
            }
        }
        let terminated: Vec<(Incarnation, Ended)> = self
            .slots
            .iter()
            .filter(|(incarnation, slot)| {
                slot.operation.is_none()
                    && matches!(slot.container, Container::Serving | Container::Frozen)
                    && !listing.touched_since.contains(incarnation)
            })
            .filter_map(|(incarnation, _)| match found.get(incarnation) {
                Some(FoundState::Running | FoundState::Paused) => None,
                Some(FoundState::Stopped { exit_code }) => {
                    let exit = Exit { code: *exit_code, out_of_memory: false, kernel_panic: false };
                    Some((*incarnation, Ended::Exited(exit)))
                }
                None => Some((*incarnation, Ended::Vanished)),
            })
            .collect();
        for (incarnation, ended) in terminated {
            self.on_ended(incarnation, ended, now);
        }
        // A container may have been paused or resumed externally.
        for (incarnation, slot) in &mut self.slots {
            if slot.operation.is_some() || listing.touched_since.contains(incarnation) {
                continue;
            }
            slot.container = match (slot.container, found.get(incarnation)) {
                (Container::Serving | Container::Unverified, Some(FoundState::Paused)) => Container::Frozen,
                (Container::Frozen, Some(FoundState::Running)) => Container::Unverified,
                (container, _) => container,
            };
        }
    }

    fn prune_absent(&mut self) {
        let absent: Vec<Incarnation> = self
            .dirty_slots()
            .filter(|(incarnation, slot)| {
                slot.container == Container::Absent
                    && slot.operation.is_none()
                    && self.goal(**incarnation, slot) == Goal::Gone
            })
            .map(|(incarnation, _)| *incarnation)
            .collect();
        for incarnation in absent {
            self.slots.remove(&incarnation);
        }
    }

    fn reset_slot(&mut self, incarnation: Incarnation, now: Instant) {
        if let Some(assignment) = self.assignment_of(incarnation) {
            let slot = Slot::new(Container::Absent, Ownership::Assigned, now);
            debug_assert_eq!(assignment.incarnation(), incarnation);
            self.slots.insert(incarnation, slot);
        }
    }

    fn assignment_of(&self, incarnation: Incarnation) -> Option<&Assignment> {
        let assignment = self.assignments.as_ref()?.get(&incarnation.sandbox_id)?;
        (assignment.generation == incarnation.generation).then_some(assignment)
    }

    fn generations(&self, sandbox_id: SandboxId) -> impl Iterator<Item = Incarnation> {
        self.slots_of(sandbox_id).map(|(incarnation, _)| *incarnation)
    }

    fn slots_of(&self, sandbox_id: SandboxId) -> impl Iterator<Item = (&Incarnation, &Slot)> {
        let from = Incarnation { sandbox_id, generation: Generation(0) };
        let to = Incarnation { sandbox_id, generation: Generation(u64::MAX) };
        self.slots.range(from..=to)
    }

    fn touch(&mut self, incarnation: Incarnation) {
        self.dirty_set.mark(incarnation.sandbox_id);
        if let Some(listing) = &mut self.listing {
            listing.touched_since.push(incarnation);
        }
    }
}

#[cfg(test)]
mod tests;
