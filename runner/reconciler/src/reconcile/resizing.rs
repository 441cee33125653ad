//! Resizes sandboxes whose specified resources have changed, and reports the result until it is in the record.

use std::time::Instant;

use atoll_api::sandbox::Resources;

use super::{
    ATTEMPTS_MAX, Action, Container, DISK_GONE, Kind, OperationError, REPORT_AGAIN_AFTER, Reconciler, backoff,
};
use crate::assignment::{Assignment, Report, ReportKind};

/// The state of one sandbox's resize.
#[derive(Debug, Default)]
pub(super) struct Resizing {
    wished: Option<Resources>,
    answer: Option<Result<(), String>>,
    attempts: u32,
    said_at: Option<Instant>,
}

impl Resizing {
    pub(super) fn adopt(&mut self, assignment: &Assignment) {
        let wished = assignment.resizing.then_some(assignment.spec.resources);
        if self.wished != wished {
            *self = Resizing { wished, ..Resizing::default() };
        }
    }

    pub(super) fn due(&self) -> Option<Kind> {
        (self.wished.is_some() && self.answer.is_none()).then_some(Kind::Resize)
    }

    /// Records the result of resizing to `attempted`. The result is ignored if the desired resources have
    /// changed since.
    fn completed(&mut self, told: Option<Resources>, result: Result<(), OperationError>) {
        if self.wished != told {
            return;
        }
        self.answer = match result {
            Ok(()) => Some(Ok(())),
            Err(OperationError::Final(reason)) => Some(Err(reason)),
            Err(OperationError::Passing(reason) | OperationError::Unreadable(reason)) => {
                self.attempts += 1;
                (self.attempts >= ATTEMPTS_MAX).then_some(Err(reason))
            }
            Err(OperationError::Vanished) => Some(Err(DISK_GONE.to_owned())),
            Err(
                OperationError::ImageMissing
                | OperationError::Unleased
                | OperationError::Cancelled
                | OperationError::MemoryLost(_)
                | OperationError::MemoryKept(_),
            ) => None,
        };
    }
}

impl Reconciler {
    /// Handles the result of a resize. A failed resize leaves the sandbox unchanged and does not mark it as
    /// failed.
    pub(super) fn resized(
        &mut self,
        incarnation: atoll_runtime::Incarnation,
        told: Option<Resources>,
        result: Result<(), OperationError>,
        now: Instant,
    ) {
        let Some(slot) = self.slots.get_mut(&incarnation) else { return };
        if result == Err(OperationError::Vanished) {
            slot.container = Container::Absent;
            let desired_version = slot.desired_version;
            slot.fail(desired_version, DISK_GONE);
        }
        let failed = result.is_err();
        slot.resizing.completed(told, result);
        slot.not_before = if failed { now + backoff(slot.resizing.attempts.max(1)) } else { now };
    }

    pub(super) fn report_resized(&mut self, now: Instant, actions: &mut Vec<Action>) {
        let Some(wanted) = &self.wanted else { return };
        let heeded = self.attention.heeded.iter().filter_map(|sandbox_id| wanted.get(sandbox_id));
        for assignment in heeded.filter(|assignment| assignment.resizing) {
            let Some(slot) = self.slots.get_mut(&assignment.incarnation()) else { continue };
            // A sandbox that does not exist yet will be created with the new resources.
            if slot.operation.is_none() && slot.container == Container::Absent {
                slot.resizing.answer.get_or_insert(Ok(()));
            }
            let Some(result) = slot.resizing.answer.clone() else { continue };
            if slot.resizing.said_at.is_some_and(|at| now < at + REPORT_AGAIN_AFTER) {
                continue;
            }
            slot.resizing.said_at = Some(now);
            actions.push(Action::Send(Report {
                sandbox_id: assignment.sandbox_id,
                generation: assignment.generation,
                desired_version: assignment.desired_version,
                kind: ReportKind::Resized { resources: assignment.spec.resources, result },
            }));
        }
    }

    /// Returns when the next resize report must be resent.
    pub(super) fn next_word_on_size(&self) -> Option<Instant> {
        self.heeded_slots()
            .filter_map(|(_, slot)| slot.resizing.said_at)
            .min()
            .map(|at| at + REPORT_AGAIN_AFTER)
    }
}
