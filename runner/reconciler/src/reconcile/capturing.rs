//! Captures disks as images on request, and reports the results.
//!
//! ```text
//!  requested ──(nothing else due)──▶ captured ──▶ reported, until the request is gone from the assignment
//!     └── attempts used up, no disk, too late ──▶ failed ──▶ reported
//! ```
//!
//! A sandbox that was stopped before its disk existed gets that disk first, from its archive, restore point or image.

use std::time::Instant;

use atoll_api::sandbox::Desired;

use super::{
    ATTEMPTS_MAX, Action, BACKOFF_MIN, CAPTURE_REQUEST_TIMEOUT, Container, DISK_GONE, Goal, Kind, Operation,
    OperationError, OperationId, Quiesce, REPORT_RETRY_INTERVAL, Reconciler, Slot, backoff,
};
use crate::assignment::{Assignment, CaptureRequest, Captured, Report, ReportKind};

/// The state of one sandbox's captures.
#[derive(Debug, Default)]
pub(super) struct CaptureState {
    pending: Option<PendingCapture>,
    /// The number of the request that the in-flight capture will satisfy.
    running: Option<u64>,
    completed: Option<CompletedCapture>,
    attempts: u32,
}

#[derive(Debug)]
struct PendingCapture {
    request: CaptureRequest,
    since: Instant,
}

#[derive(Debug, Clone)]
struct CompletedCapture {
    number: u64,
    result: Result<Captured, String>,
}

/// Returns whether an in-flight capture can continue under this goal.
pub(super) fn can_continue(container: Container, goal: Goal) -> bool {
    matches!(
        (container, goal),
        (Container::Stopped, Goal::Down | Goal::Frozen)
            | (Container::Serving, Goal::Serving)
            | (Container::Frozen, Goal::Frozen)
    )
}

impl CaptureState {
    /// Updates the request. A newer request replaces an older one, and its result satisfies both.
    pub(super) fn update(&mut self, request: Option<&CaptureRequest>, now: Instant) {
        let Some(request) = request else {
            *self = CaptureState { running: self.running, ..CaptureState::default() };
            return;
        };
        if self.pending.as_ref().is_none_or(|pending| pending.request != *request) {
            self.pending = Some(PendingCapture { request: request.clone(), since: now });
            self.attempts = 0;
        }
    }

    pub(super) fn due(&self) -> Option<Kind> {
        self.outstanding().map(|_| Kind::Capture)
    }

    pub(super) fn begin(&mut self, container: Container) -> Option<Operation> {
        let request = self.outstanding()?.request.clone();
        let mode = match container {
            Container::Serving => Quiesce::ByFreezing,
            _ => Quiesce::Already,
        };
        self.running = Some(request.number);
        Some(Operation::Capture { request, mode })
    }

    /// Returns when the request times out.
    pub(super) fn next_wake(&self, now: Instant) -> Instant {
        let outstanding = self.outstanding().map(|pending| pending.since + CAPTURE_REQUEST_TIMEOUT);
        outstanding.map_or(now + CAPTURE_REQUEST_TIMEOUT, |deadline| deadline.max(now + BACKOFF_MIN))
    }

    fn outstanding(&self) -> Option<&PendingCapture> {
        let last_completed = self.completed.as_ref().map_or(0, |completed| completed.number);
        self.pending.as_ref().filter(|pending| pending.request.number > last_completed)
    }

    fn fail(&mut self, reason: &str) {
        if let Some(number) = self.outstanding().map(|pending| pending.request.number) {
            self.completed = Some(CompletedCapture { number, result: Err(reason.to_owned()) });
        }
    }
}

impl Slot {
    /// Returns whether a capture waits for a disk that was never created. A lost disk is never replaced here, because
    /// the capture would pass off older files as current.
    pub(super) fn needs_disk_for_capture(&self) -> bool {
        self.container == Container::Absent
            && !self.may_have_lost_disk
            && self.failure.is_none()
            && self.capturing.outstanding().is_some_and(|pending| pending.request.last.is_none())
    }

    /// Fails the capture instead of the sandbox, if the sandbox could not be created for that capture.
    pub(super) fn pass_failure_to_capture(&mut self, kind: Kind) {
        if matches!(kind, Kind::Provide | Kind::Create)
            && self.capturing.outstanding().is_some()
            && let Some(failure) = self.failure.take()
        {
            self.capturing.fail(&failure.reason);
            self.attempts = 0;
        }
    }
}

/// Returns whether only a capture would create the sandbox.
pub(super) fn may_stay_absent(assignment: &Assignment) -> bool {
    match assignment.desired {
        Desired::Stopped | Desired::Archived => true,
        Desired::Paused => assignment.is_evicted,
        Desired::Running | Desired::Deleted => false,
    }
}

impl Reconciler {
    pub(super) fn on_captured(
        &mut self,
        operation_id: OperationId,
        result: Result<Captured, OperationError>,
        now: Instant,
    ) {
        let Some(incarnation) = self.operations.remove(&operation_id) else { return };
        self.touch(incarnation);
        let Some(slot) = self.slots.get_mut(&incarnation) else { return };
        let Some(running) = slot.operation.take() else { return };
        slot.waiting_since = now;
        let number = slot.capturing.running.take();
        let error = match (result, number) {
            (Ok(captured), Some(number)) => {
                slot.not_before = now;
                slot.capturing.completed = Some(CompletedCapture { number, result: Ok(captured) });
                slot.capturing.attempts = 0;
                return;
            }
            (Ok(_), None) => return,
            (Err(error), _) => error,
        };
        slot.container = match error {
            OperationError::LeaseExpired => slot.state_after_lease_error(running.kind),
            OperationError::Unreadable(_) => slot.container,
            _ => slot.state_after_failure(running.kind),
        };
        match error {
            // `ImageMissing` only comes from a create. A sandbox that lost its memory is restarted first.
            OperationError::Cancelled
            | OperationError::LeaseExpired
            | OperationError::DaemonStarved
            | OperationError::ImageMissing
            | OperationError::MemoryLost(_)
            | OperationError::MemoryKept(_) => {}
            OperationError::Vanished => {
                slot.container = Container::Absent;
                slot.capturing.fail(DISK_GONE);
                let desired_version = slot.desired_version;
                slot.fail_without_disk(desired_version);
            }
            OperationError::Permanent(reason) | OperationError::OutOfMemory(reason) => {
                slot.capturing.fail(&reason)
            }
            OperationError::Transient(reason)
            | OperationError::Shortage(reason)
            | OperationError::Unreadable(reason) => {
                slot.capturing.attempts += 1;
                if slot.capturing.attempts >= ATTEMPTS_MAX {
                    slot.capturing.fail(&reason);
                // Skip the backoff if the sandbox may still be frozen, because it must be resumed first.
                } else if slot.container != Container::MaybeQuiesced {
                    slot.not_before = now + backoff(slot.capturing.attempts);
                }
            }
        }
    }

    /// Reports finished captures, repeatedly, until the request is removed from the assignment.
    pub(super) fn report_captured(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let Some(assignments) = &self.assignments else { return };
        self.capture_reports.retain(|sandbox_id, _| {
            assignments.get(sandbox_id).is_some_and(|assignment| assignment.capture.is_some())
        });
        let dirty = self.dirty_set.dirty.iter().filter_map(|sandbox_id| assignments.get(sandbox_id));
        for assignment in dirty.filter(|assignment| assignment.capture.is_some()) {
            let Some(slot) = self.slots.get_mut(&assignment.incarnation()) else { continue };
            let idle = slot.operation.is_none();
            let timed_out = slot
                .capturing
                .pending
                .as_ref()
                .is_some_and(|pending| now >= pending.since + CAPTURE_REQUEST_TIMEOUT);
            let gets_disk = slot.needs_disk_for_capture() && may_stay_absent(assignment);
            if idle && slot.container == Container::Absent && !gets_disk {
                slot.capturing.fail(DISK_GONE);
            } else if idle && timed_out {
                slot.capturing.fail("the sandbox changed state before its disk could be copied");
            }
            let Some(CompletedCapture { number, result }) = slot.capturing.completed.clone() else {
                continue;
            };
            let reported = self.capture_reports.get(&assignment.sandbox_id);
            if reported.is_some_and(|(reported, at)| *reported == number && now < *at + REPORT_RETRY_INTERVAL)
            {
                continue;
            }
            self.capture_reports.insert(assignment.sandbox_id, (number, now));
            actions.push(Action::Send(Report {
                sandbox_id: assignment.sandbox_id,
                generation: assignment.generation,
                desired_version: assignment.desired_version,
                kind: ReportKind::Captured { number, result },
                failure_cause: None,
            }));
        }
    }
}
