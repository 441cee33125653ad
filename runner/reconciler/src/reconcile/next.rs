//! Chooses the next operation for each sandbox.
//!
//! A container is in one of eight states, and its assignment sets the goal. The operation follows from this
//! table (`-` means none), so a lost message only causes a delay:
//!
//! ```text
//!                Serving   Frozen   Down    Gone
//!  Absent        Create    -        -       (pruned)  Provide instead of Create if the image is missing
//!  Stopped       Start     -        -       Remove
//!  Unverified    Adopt     Pause    Stop    Remove    running; its daemon has not responded to this process
//!  Serving       -         Pause    Stop    Remove    running; its daemon has sent a hello or responded
//!  Frozen        Resume    -        Stop    Remove
//!  MaybeFrozen   Resume    Pause    Stop    Remove    a pause or resume failed midway
//!  MaybeQuiesced Resume    Resume   Stop    Remove    an unfinished capture or a fence may have frozen it
//!  Uncertain     Stop      Stop     Stop    Remove    another operation failed midway; it may be running
//! ```
//!
//! The goal `AsIs` never causes an operation. `Archived` acts like `Gone`, but keeps the slot.
//!
//! Exceptions and additions to the table:
//!
//! - SetEgress precedes a start or resume, and runs when the egress rules of a serving sandbox change.
//! - Resize comes next if the resources have changed and the sandbox is stopped, serving or frozen, unless it
//!   must first be paused, stopped or removed. See `reconcile/resizing.rs`.
//! - A paused sandbox that arrives from another node is created with its memory, which leaves it frozen. An
//!   evicted one stays absent, unless a capture needs it.
//! - A sandbox that cannot resume from its memory is cold-started, and this is reported.
//! - A sandbox claimed from a warm pool is unreachable until it receives its user and environment (Identify).
//!   A sandbox whose secrets or services have changed also receives them, but keeps serving.
//! - When nothing else is due, requested captures run, followed by checkpoints. A serving sandbox is frozen
//!   for them and always resumed afterwards. See `reconcile/{capturing,checkpointing,joint_checkpoints}.rs`.
//! - An absent sandbox with the goal Down is created, but not started, if a capture needs its disk.
//! - A failure changes the goal from Serving to Down until `desired_version` increases. If the sandbox still
//!   has its memory, the goal becomes Frozen instead, so that the next start resumes it.
//! - A sandbox that could not be paused keeps running. A sandbox that exits while it should be paused has
//!   lost its memory and fails.

use std::time::Instant;

use atoll_api::sandbox::Desired;
use atoll_runtime::Incarnation;

use super::slot::{Container, Identity, ImageStatus, InFlight, Kind, Ownership, Slot};
use super::{
    ADOPT_DEADLINE, Action, CAPTURE_DEADLINE, CHANGE_DEADLINE, IMAGE_FETCH_DEADLINE, LAUNCH_DEADLINE,
    MAX_CONCURRENT_FETCHES, ORPHAN_GRACE, Operation, OperationId, PAUSE_DEADLINE, REMOVE_DEADLINE,
    RESIZE_DEADLINE, Reconciler, SLOW_BOOT_DEADLINE, STOP_DEADLINE, capturing,
};
use crate::assignment::{Assignment, Origin};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    Serving,
    Frozen,
    Down,
    /// Removed from this node, but not deleted.
    Archived,
    Gone,
    /// Do nothing: the sandbox is newer than the node's replica, is migrating or superseded, or could not be paused.
    AsIs,
}

impl Reconciler {
    pub(super) fn begin_operations(&mut self, now: Instant, actions: &mut Vec<Action>) {
        if self.assignments.is_none() {
            return;
        }
        self.prune_absent();
        self.cancel_obsolete(actions);

        let mut due: Vec<(Kind, Instant, Incarnation)> = self
            .dirty_slots()
            .filter(|(_, slot)| slot.operation.is_none() && slot.not_before <= now)
            .filter(|(incarnation, slot)| !self.in_orphan_grace(**incarnation, slot, now))
            .filter_map(|(i, slot)| {
                self.next_kind(*i, slot, Some(now)).map(|kind| (kind, slot.waiting_since, *i))
            })
            .collect();
        // Prioritize operations that a client is waiting for or that free resources, then order by waiting
        // time.
        due.sort_by_cached_key(|&(kind, since, incarnation)| {
            (kind.rank(), self.last_turn(kind, incarnation), since, incarnation)
        });
        // Fetches are slow, so they have a separate limit and do not block other operations.
        let fetching = self.dirty_slots().filter_map(|(_, slot)| slot.operation.as_ref());
        let mut fetching = fetching.filter(|running| running.kind == Kind::Provide).count();
        for (kind, _, incarnation) in due {
            let others = self.operations.len() - fetching;
            match kind {
                Kind::Provide if fetching >= MAX_CONCURRENT_FETCHES => continue,
                Kind::Provide => fetching += 1,
                // Identify is cheap and blocks a claim, so it does not queue behind creates.
                Kind::Identify if others >= self.operations_max * 2 => continue,
                Kind::Identify => {}
                _ if others >= self.operations_max => continue,
                _ => {}
            }
            let members = match kind {
                Kind::Checkpoint => self.checkpoint_members(incarnation, now),
                _ => Some(vec![incarnation]),
            };
            let Some(members) = members else { continue };
            if matches!(kind, Kind::Capture | Kind::Checkpoint) && !self.take_turn(kind, incarnation, now) {
                continue;
            }
            self.joint_checkpoints.begin(incarnation, &members);
            for member in &members {
                self.begin(kind, *member, members.len(), now, actions);
            }
        }
    }

    /// `disks` is the size of a joint checkpoint.
    fn begin(
        &mut self,
        kind: Kind,
        incarnation: Incarnation,
        disks: usize,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        let spec = self.assignment_of(incarnation).map(|assignment| assignment.spec.clone());
        let memory = self.assignment_of(incarnation).and_then(|assignment| assignment.memory.clone());
        let is_evicted = self.assignment_of(incarnation).is_some_and(|assignment| assignment.is_evicted);
        let slot = self.slots.get_mut(&incarnation).expect("due operations have a slot");
        // Do not retry a memory restore that has already failed.
        let memory = memory.filter(|_| slot.cold_start_reason.is_none());
        let restores_memory = memory.is_some();
        let egress = spec.as_ref().map(|spec| spec.egress.clone());
        let identity = spec.as_ref().map(|spec| Identity::from_spec(spec));
        let resources = spec.as_ref().map(|spec| spec.resources);
        let is_volume = spec.as_ref().is_some_and(|spec| spec.kind.is_volume());
        let operation = match (kind, spec) {
            (Kind::Provide, Some(spec)) => Operation::Provide(spec),
            (Kind::Create, Some(spec)) => match memory {
                Some(memory) => Operation::Recall { spec, memory, is_evicted },
                None => Operation::Create(spec),
            },
            (Kind::Start, Some(spec)) => Operation::Start(spec),
            // An unassigned sandbox has the goal `Gone`, so it is never created or started.
            (
                Kind::Provide
                | Kind::Create
                | Kind::Start
                | Kind::Adopt
                | Kind::Resume
                | Kind::SetEgress
                | Kind::Resize
                | Kind::Identify,
                None,
            ) => return,
            (Kind::SetEgress, Some(spec)) => Operation::SetEgress(spec),
            (Kind::Resize, Some(spec)) => Operation::Resize(spec),
            (Kind::Capture, _) => match slot.capturing.begin(slot.container) {
                Some(operation) => operation,
                None => return,
            },
            (Kind::Checkpoint, _) => match slot.checkpointing.begin(slot.container, disks) {
                Some(operation) => operation,
                None => return,
            },
            (Kind::Identify, Some(spec)) => Operation::Identify(spec),
            (Kind::Adopt, Some(spec)) => Operation::Adopt(spec),
            (Kind::Pause, _) => Operation::Pause,
            (Kind::Resume, Some(spec)) => Operation::Resume(spec),
            (Kind::Stop, _) => Operation::Stop,
            (Kind::Remove, _) => Operation::Remove,
        };
        // Time in the queue does not count against the launch's deadline.
        if let Some(since) = &mut slot.launch_since {
            *since += now.saturating_duration_since(slot.waiting_since.max(slot.not_before));
        }
        let deadline = match kind {
            // Creating a volume copies all of its files.
            Kind::Create if is_volume => now + IMAGE_FETCH_DEADLINE,
            Kind::Create if restores_memory => now + PAUSE_DEADLINE,
            Kind::Create => *slot.launch_since.get_or_insert(now) + LAUNCH_DEADLINE,
            // The operation ends earlier if the sandbox stalls.
            Kind::Start => *slot.launch_since.get_or_insert(now) + LAUNCH_DEADLINE + SLOW_BOOT_DEADLINE,
            Kind::Provide => now + IMAGE_FETCH_DEADLINE,
            Kind::Adopt => now + ADOPT_DEADLINE,
            Kind::Pause | Kind::Resume => now + PAUSE_DEADLINE,
            Kind::SetEgress | Kind::Identify => now + CHANGE_DEADLINE,
            // The disk's file system may have to be checked first.
            Kind::Resize => now + RESIZE_DEADLINE,
            Kind::Stop => now + STOP_DEADLINE,
            Kind::Remove => now + REMOVE_DEADLINE,
            Kind::Capture | Kind::Checkpoint => now + CAPTURE_DEADLINE,
        };
        let operation_id = OperationId(self.next_operation_id);
        self.next_operation_id += 1;
        slot.operation = Some(InFlight {
            operation_id,
            kind,
            egress,
            identity,
            resources,
            restores_memory,
            cancelled: false,
            overlapped_fence: false,
        });
        self.operations.insert(operation_id, incarnation);
        self.touch(incarnation);
        actions.push(Action::Begin { operation_id, incarnation, operation, deadline });
    }

    /// Cancels operations that the goal has made obsolete, such as the start of a sandbox that must stop. A
    /// create is short and is allowed to finish, so that nothing appears after the removal.
    fn cancel_obsolete(&mut self, actions: &mut Vec<Action>) {
        let obsolete: Vec<Incarnation> = self
            .dirty_slots()
            .filter(|(incarnation, slot)| {
                let goal = self.goal(**incarnation, slot);
                let running = slot.operation.as_ref().filter(|running| !running.cancelled);
                running.is_some_and(|running| match running.kind {
                    // The fence may have frozen the daemon, and the resume has to wait for this operation.
                    Kind::Adopt | Kind::Identify if running.overlapped_fence => true,
                    Kind::Provide if goal == Goal::Down && slot.needs_disk_for_capture() => false,
                    Kind::Provide | Kind::Start | Kind::Adopt => {
                        !matches!(goal, Goal::Serving | Goal::Frozen)
                    }
                    // These can be slow for a sandbox with a lot of memory.
                    Kind::Pause | Kind::Resume => matches!(goal, Goal::Down | Goal::Archived | Goal::Gone),
                    // Reaching the desired state takes priority. The capture is retried later.
                    Kind::Capture | Kind::Checkpoint => !capturing::can_continue(slot.container, goal),
                    _ => false,
                })
            })
            .map(|(incarnation, _)| *incarnation)
            .collect();
        for incarnation in obsolete {
            let slot = self.slots.get_mut(&incarnation).expect("collected just above");
            if let Some(running) = &mut slot.operation {
                running.cancelled = true;
                actions.push(Action::Cancel { operation_id: running.operation_id });
            }
        }
    }

    /// Implements the table at the top of this file. Checkpoints are ignored if `now` is `None`.
    pub(super) fn next_kind(
        &self,
        incarnation: Incarnation,
        slot: &Slot,
        now: Option<Instant>,
    ) -> Option<Kind> {
        let copy = || slot.capturing.due().or_else(|| slot.checkpointing.due(now?));
        let needs_memory_image = |assignment: &Assignment| {
            assignment.memory.is_some() && (!assignment.is_evicted || slot.needs_disk_for_capture())
        };
        let kind = match (slot.container, self.goal(incarnation, slot)) {
            (_, Goal::AsIs) => return None,
            (Container::Absent, Goal::Gone | Goal::Archived) => return None,
            (Container::Absent, Goal::Down) if !slot.needs_disk_for_capture() => return None,
            (Container::Absent, Goal::Frozen)
                if !self.assignment_of(incarnation).is_some_and(needs_memory_image) =>
            {
                return None;
            }
            (Container::Stopped, Goal::Down | Goal::Frozen) => slot.resizing.due().or_else(copy)?,
            (_, Goal::Gone | Goal::Archived) => Kind::Remove,
            (Container::Absent, _) if slot.image == ImageStatus::Missing => Kind::Provide,
            (Container::Absent, _) => Kind::Create,
            (Container::Uncertain, Goal::Serving | Goal::Frozen | Goal::Down) => Kind::Stop,
            (Container::Stopped | Container::Serving | Container::Frozen, Goal::Serving)
                if self.is_egress_stale(incarnation, slot) =>
            {
                Kind::SetEgress
            }
            (Container::Stopped | Container::Serving | Container::Frozen, Goal::Serving)
                if slot.resizing.due().is_some() =>
            {
                Kind::Resize
            }
            (Container::Serving, Goal::Serving) if self.is_identity_stale(incarnation, slot) => {
                copy().filter(|_| slot.was_daemon_starved).unwrap_or(Kind::Identify)
            }
            (Container::Serving, Goal::Serving) | (Container::Frozen, Goal::Frozen) => {
                slot.resizing.due().or_else(copy)?
            }
            (Container::Stopped, Goal::Serving) => Kind::Start,
            (Container::Unverified, Goal::Serving) => Kind::Adopt,
            (Container::Frozen | Container::MaybeFrozen, Goal::Serving) => Kind::Resume,
            // A pause cannot save the memory of a frozen sandbox, because gVisor itself is frozen.
            (Container::MaybeQuiesced, Goal::Serving | Goal::Frozen) => Kind::Resume,
            (Container::Unverified | Container::Serving | Container::MaybeFrozen, Goal::Frozen) => {
                Kind::Pause
            }
            (
                Container::Unverified
                | Container::Serving
                | Container::Frozen
                | Container::MaybeFrozen
                | Container::MaybeQuiesced,
                Goal::Down,
            ) => Kind::Stop,
        };
        // An older incarnation must be removed before a newer one starts. An incarnation also must not start
        // while this node has a newer one that the replica does not know about yet.
        let has_other_generation = self.generations(incarnation.sandbox_id).any(|other| other != incarnation);
        (!has_other_generation || kind == Kind::Remove || kind == Kind::Stop).then_some(kind)
    }

    pub(super) fn goal(&self, incarnation: Incarnation, slot: &Slot) -> Goal {
        if self.superseded.contains(&incarnation) {
            return Goal::AsIs;
        }
        let Some(assignment) =
            self.assignments.as_ref().and_then(|assignments| assignments.get(&incarnation.sandbox_id))
        else {
            return Goal::Gone;
        };
        if incarnation.generation < assignment.generation {
            return Goal::Gone;
        }
        if incarnation.generation > assignment.generation {
            return Goal::AsIs;
        }
        match assignment.desired {
            Desired::Deleted => Goal::Gone,
            Desired::Stopped => Goal::Down,
            // The disk stays until its checkpoint is in the record.
            Desired::Archived if assignment.capture.is_some() => Goal::Down,
            Desired::Archived => Goal::Archived,
            Desired::Running if slot.failed_at(assignment.desired_version).is_some() => {
                if slot.may_have_memory() { Goal::Frozen } else { Goal::Down }
            }
            Desired::Running | Desired::Paused if self.migrating.contains(&incarnation) => Goal::AsIs,
            Desired::Running => Goal::Serving,
            Desired::Paused if slot.failed_at(assignment.desired_version).is_some() => Goal::AsIs,
            Desired::Paused => Goal::Frozen,
        }
    }

    fn is_egress_stale(&self, incarnation: Incarnation, slot: &Slot) -> bool {
        let desired = self.assignment_of(incarnation).map(|assignment| &assignment.spec.egress);
        desired.is_some() && slot.egress.as_ref() != desired
    }

    fn is_identity_stale(&self, incarnation: Incarnation, slot: &Slot) -> bool {
        let Some(assignment) = self.assignment_of(incarnation) else { return false };
        let is_stale = match &slot.identity {
            Some(identity) => {
                !identity.matches(&assignment.spec)
                    || identity.services_revision != assignment.spec.services.revision
            }
            // The identity was sent by an earlier process, and the secrets, CA or services may have changed since.
            None => {
                slot.was_evicted
                    || !assignment.spec.secrets.is_empty()
                    || !assignment.spec.services.is_unused()
                    || assignment.spec.egress.interception.is_some()
            }
        };
        is_stale || has_pre_claim_identity(assignment, slot)
    }

    fn in_orphan_grace(&self, incarnation: Incarnation, slot: &Slot, now: Instant) -> bool {
        let unknown = self
            .assignments
            .as_ref()
            .is_none_or(|assignments| !assignments.contains_key(&incarnation.sandbox_id));
        match slot.ownership {
            Ownership::Orphan { since } => unknown && now < since + ORPHAN_GRACE,
            Ownership::Assigned => false,
        }
    }
}

/// Whether the daemon may still have the user and environment from before the sandbox was claimed.
pub(super) fn has_pre_claim_identity(assignment: &Assignment, slot: &Slot) -> bool {
    assignment.origin == Origin::Claimed
        && slot.identity.as_ref().is_none_or(|identity| !identity.matches(&assignment.spec))
}
