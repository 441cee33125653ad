//! Captures disks as images on request, and reports the results.
//!
//! ```text
//!  requested ──(nothing else due)──▶ captured ──▶ reported, until the request is gone from the assignment
//!     └── attempts used up, no disk, too late ──▶ failed ──▶ reported
//! ```

use std::time::Instant;

use super::{
    ATTEMPTS_MAX, Action, BACKOFF_FIRST, CAPTURE_PATIENCE, CAPTURES_AT_ONCE, Container, DISK_GONE, Goal,
    Kind, Operation, OperationError, OperationId, Quiesce, REPORT_AGAIN_AFTER, Reconciler, backoff,
};
use crate::assignment::{CaptureRequest, Captured, Report, ReportKind};

/// The state of one sandbox's captures.
#[derive(Debug, Default)]
pub(super) struct Capturing {
    wish: Option<PendingCapture>,
    /// The number of the request that the in-flight capture will satisfy.
    running: Option<u64>,
    answer: Option<CompletedCapture>,
    attempts: u32,
}

#[derive(Debug)]
struct PendingCapture {
    wish: CaptureRequest,
    since: Instant,
}

#[derive(Debug, Clone)]
struct CompletedCapture {
    number: u64,
    result: Result<Captured, String>,
}

/// Returns whether an in-flight capture can continue under this goal.
pub(super) fn fits(container: Container, goal: Goal) -> bool {
    matches!(
        (container, goal),
        (Container::Stopped, Goal::Down | Goal::Frozen)
            | (Container::Serving, Goal::Serving)
            | (Container::Frozen, Goal::Frozen)
    )
}

impl Capturing {
    /// Updates the request. A newer request replaces an older one, and its result satisfies both.
    pub(super) fn adopt(&mut self, wish: Option<&CaptureRequest>, now: Instant) {
        let Some(wish) = wish else {
            *self = Capturing { running: self.running, ..Capturing::default() };
            return;
        };
        if self.wish.as_ref().is_none_or(|known| known.wish != *wish) {
            self.wish = Some(PendingCapture { wish: wish.clone(), since: now });
            self.attempts = 0;
        }
    }

    pub(super) fn due(&self) -> Option<Kind> {
        self.unanswered().map(|_| Kind::Capture)
    }

    pub(super) fn begin(&mut self, container: Container) -> Option<Operation> {
        let wish = self.unanswered()?.wish.clone();
        let how = match container {
            Container::Serving => Quiesce::ByFreezing,
            _ => Quiesce::Already,
        };
        self.running = Some(wish.number);
        Some(Operation::Capture { wish, how })
    }

    /// Returns when the request times out.
    pub(super) fn wake(&self, now: Instant) -> Instant {
        let unanswered = self.unanswered().map(|wish| wish.since + CAPTURE_PATIENCE);
        unanswered.map_or(now + CAPTURE_PATIENCE, |over| over.max(now + BACKOFF_FIRST))
    }

    fn unanswered(&self) -> Option<&PendingCapture> {
        let answered = self.answer.as_ref().map_or(0, |answer| answer.number);
        self.wish.as_ref().filter(|wish| wish.wish.number > answered)
    }

    fn fail(&mut self, reason: &str) {
        if let Some(number) = self.unanswered().map(|wish| wish.wish.number) {
            self.answer = Some(CompletedCapture { number, result: Err(reason.to_owned()) });
        }
    }
}

impl Reconciler {
    pub(super) fn may_capture(&self) -> bool {
        let running = self
            .operations
            .values()
            .filter_map(|incarnation| self.slots.get(incarnation)?.operation.as_ref())
            .filter(|running| matches!(running.kind, Kind::Capture | Kind::Checkpoint));
        running.count() < CAPTURES_AT_ONCE
    }

    pub(super) fn captured(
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
                slot.capturing.answer = Some(CompletedCapture { number, result: Ok(captured) });
                slot.capturing.attempts = 0;
                return;
            }
            (Ok(_), None) => return,
            (Err(error), _) => error,
        };
        slot.container = match error {
            OperationError::Unleased => slot.after_unleased(running.kind),
            OperationError::Unreadable(_) => slot.container,
            _ => slot.after_failed(running.kind),
        };
        match error {
            // `ImageMissing` only comes from a create. A sandbox that lost its memory is restarted first.
            OperationError::Cancelled
            | OperationError::Unleased
            | OperationError::ImageMissing
            | OperationError::MemoryLost(_)
            | OperationError::MemoryKept(_) => {}
            OperationError::Vanished => {
                slot.container = Container::Absent;
                slot.capturing.fail(DISK_GONE);
                let desired_version = slot.desired_version;
                slot.fail(desired_version, DISK_GONE);
            }
            OperationError::Final(reason) => slot.capturing.fail(&reason),
            OperationError::Passing(reason) | OperationError::Unreadable(reason) => {
                slot.capturing.attempts += 1;
                if slot.capturing.attempts >= ATTEMPTS_MAX {
                    slot.capturing.fail(&reason);
                // Skip the backoff if the sandbox may still be frozen, because it must be resumed first.
                } else if slot.container != Container::HalfFrozen {
                    slot.not_before = now + backoff(slot.capturing.attempts);
                }
            }
        }
    }

    /// Reports captures that succeeded or failed, and repeats that until the request is gone.
    pub(super) fn report_captured(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let Some(wanted) = &self.wanted else { return };
        self.said_captured.retain(|sandbox_id, _| {
            wanted.get(sandbox_id).is_some_and(|assignment| assignment.capture.is_some())
        });
        let heeded = self.attention.heeded.iter().filter_map(|sandbox_id| wanted.get(sandbox_id));
        for assignment in heeded.filter(|assignment| assignment.capture.is_some()) {
            let Some(slot) = self.slots.get_mut(&assignment.incarnation()) else { continue };
            let idle = slot.operation.is_none();
            let over = slot.capturing.wish.as_ref().is_some_and(|wish| now >= wish.since + CAPTURE_PATIENCE);
            if idle && slot.container == Container::Absent {
                slot.capturing.fail(DISK_GONE);
            } else if idle && over {
                slot.capturing.fail("the sandbox changed state before its disk could be copied");
            }
            let Some(CompletedCapture { number, result }) = slot.capturing.answer.clone() else { continue };
            let said = self.said_captured.get(&assignment.sandbox_id);
            if said.is_some_and(|(said, at)| *said == number && now < *at + REPORT_AGAIN_AFTER) {
                continue;
            }
            self.said_captured.insert(assignment.sandbox_id, (number, now));
            actions.push(Action::Send(Report {
                sandbox_id: assignment.sandbox_id,
                generation: assignment.generation,
                desired_version: assignment.desired_version,
                kind: ReportKind::Captured { number, result },
            }));
        }
    }
}
