//! Schedules disk checkpoints: after a sandbox stops, and periodically while it runs.
//!
//! ```text
//!  serving ──(exponential backoff, up to the interval)──▶ checked ──changed──▶ taken ──▶ reported
//!     └───────────(sooner after a connection)────────────▶┤
//!  stopped ────────────────(immediately)─────────────────▶┘
//! ```
//! The record holds the last stored checkpoint. If a report is lost, the next checkpoint builds on the
//! recorded one.

use std::time::{Duration, Instant};

use atoll_api::sandbox::{Desired, Phase};
use atoll_runtime::Incarnation;

use super::{Action, Container, Kind, Operation, OperationError, OperationId, Quiesce, Reconciler};
use crate::assignment::{Assignment, CheckpointPolicy, CheckpointTaken, Report, ReportKind};

/// New sandboxes are usually in active use, so the first checkpoints come early.
const FIRST_AFTER: Duration = Duration::from_secs(5);
/// Delay after a client connects, since it may modify the disk.
const USED_AFTER: Duration = Duration::from_secs(3);
/// Cooldown after a check found no changes. The client may still make changes over the same connection.
const LOOK_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// Delay after a checkpoint was cancelled or is not yet recorded. It doubles with each failure, up to eight
/// minutes.
const AGAIN_AFTER: Duration = Duration::from_secs(15);
const FAILURES_COUNTED_MAX: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct Checkpointing {
    wish: Option<CheckpointPolicy>,
    /// Time of the next check. `None` until the sandbox runs, and if nothing has changed since it stopped.
    next_at: Option<Instant>,
    /// The current delay between checks.
    pause: Duration,
    /// Time of the last check that found changes, and the cooldown after it, which applies regardless of
    /// activity.
    taken: Option<(Instant, Duration)>,
    /// Time and cooldown of the last check, regardless of its result.
    looked: Option<(Instant, Duration)>,
    /// Whether a client has connected since the next check was scheduled.
    is_used: bool,
    /// Consecutive failures. They cause backoff, because each attempt freezes the sandbox.
    failures: u32,
    /// Whether the sandbox was stopped when the latest checkpoint began.
    began_stopped: bool,
    /// The `desired_version` for which the checkpoint of the stopped sandbox was last attempted.
    final_version: Option<u64>,
}

impl Checkpointing {
    pub(super) fn adopt(&mut self, assignment: &Assignment, container: Container, now: Instant) {
        let every = |wish: &Option<CheckpointPolicy>| wish.as_ref().map(|wish| wish.every);
        let is_other = every(&self.wish) != every(&assignment.checkpoint);
        self.wish.clone_from(&assignment.checkpoint);
        if is_other && container == Container::Serving {
            self.has_begun_to_serve(now);
        }
        // This also resumes a final checkpoint that a restart of the node has interrupted.
        let is_scheduled = self.next_at.is_some() && self.final_version == Some(assignment.desired_version);
        if self.is_behind()
            && assignment.phase == Phase::Stopped
            && assignment.desired == Desired::Stopped
            && !is_scheduled
        {
            self.hurry(now);
        }
    }

    fn is_behind(&self) -> bool {
        self.wish.as_ref().is_some_and(|wish| wish.is_behind)
    }

    pub(super) fn due(&self, now: Instant) -> Option<Kind> {
        let is_due = self.wish.is_some() && self.next_at.is_some_and(|at| at <= now);
        is_due.then_some(Kind::Checkpoint)
    }

    pub(super) fn begin(&mut self, container: Container) -> Option<Operation> {
        self.began_stopped = container == Container::Stopped;
        let how = match container {
            Container::Serving => Quiesce::ByFreezing,
            _ => Quiesce::Already,
        };
        Some(Operation::Checkpoint { wish: self.wish.clone()?, how })
    }

    pub(super) fn has_begun_to_serve(&mut self, now: Instant) {
        let interval = self.wish.as_ref().and_then(|wish| wish.every);
        let has_one = self.wish.as_ref().is_some_and(|wish| wish.last.is_some());
        // The sandbox was resumed after a failed checkpoint, so keep the backoff.
        if self.failures > 0 {
            return;
        }
        self.pause = if has_one { interval.unwrap_or_default() } else { FIRST_AFTER };
        self.next_at = interval.map(|interval| now + self.pause.min(interval));
    }

    /// Moves the next check forward. Occasional changes are saved quickly, while a busy sandbox is saved once
    /// per interval.
    pub(super) fn is_used(&mut self, now: Instant) {
        self.is_used = true;
        if let (Some(next_at), 0) = (self.next_at, self.failures) {
            let rested_at = self.looked.map_or(now, |(at, rest)| at + rest);
            self.next_at = Some(next_at.min(rested_at.max(now + USED_AFTER)));
        }
    }

    /// Records a check and returns the minimum delay before the next one.
    fn rest_after(&mut self, has_changed: bool, interval: Duration, now: Instant) -> Duration {
        let rest = match self.taken {
            _ if !has_changed => LOOK_AGAIN_AFTER.min(interval),
            Some((at, rest)) if now - at <= interval * 2 => (rest * 2).min(interval),
            _ => FIRST_AFTER.min(interval),
        };
        if has_changed {
            self.taken = Some((now, rest));
        }
        self.looked = Some((now, rest));
        rest
    }

    pub(super) fn hurry(&mut self, now: Instant) {
        self.next_at = Some(now);
    }

    pub(super) fn has_stopped(&mut self, now: Instant) {
        self.next_at = Some(now);
    }

    pub(super) fn wake(&self) -> Option<Instant> {
        self.wish.as_ref().and(self.next_at)
    }

    fn plan_next(&mut self, container: Container, has_changed: bool, now: Instant) {
        let interval = self.wish.as_ref().and_then(|wish| wish.every);
        self.next_at = match (container, interval) {
            (Container::Serving, Some(interval)) => {
                self.pause = (self.pause * 2).min(interval);
                let rest = self.rest_after(has_changed, interval, now);
                let pause = if std::mem::take(&mut self.is_used) { rest.min(self.pause) } else { self.pause };
                Some(now + pause)
            }
            (Container::Serving, None) => None,
            // Repeat until the checkpoint is recorded and nothing has changed since.
            _ => (has_changed || self.is_behind()).then_some(now + AGAIN_AFTER),
        };
    }
}

impl Reconciler {
    pub(super) fn checkpointed(
        &mut self,
        operation_id: OperationId,
        result: Result<Option<CheckpointTaken>, OperationError>,
        now: Instant,
        actions: &mut Vec<Action>,
    ) {
        let Some(incarnation) = self.operations.remove(&operation_id) else { return };
        self.touch(incarnation);
        let assignment = self.assignment_of(incarnation);
        let desired_version = assignment.map(|assignment| assignment.desired_version);
        let stays_stopped = assignment.is_some_and(|assignment| assignment.desired == Desired::Stopped);
        let Some(slot) = self.slots.get_mut(&incarnation) else { return };
        let Some(running) = slot.operation.take() else { return };
        slot.waiting_since = now;
        let is_final = stays_stopped && slot.checkpointing.began_stopped && !running.cancelled;
        slot.checkpointing.final_version = desired_version.filter(|_| is_final);
        let report = match result {
            Ok(taken) => {
                slot.not_before = now;
                slot.checkpointing.failures = 0;
                slot.checkpointing.plan_next(slot.container, taken.is_some(), now);
                match taken {
                    taken if is_final => Some(ReportKind::FinalCheckpoint(taken)),
                    Some(taken) => Some(ReportKind::Checkpointed(taken)),
                    None => slot.checkpointing.is_behind().then_some(ReportKind::CheckpointUnchanged),
                }
            }
            // The exit watch detects whether the sandbox is gone.
            Err(error) => {
                slot.container = match error {
                    OperationError::Unleased => slot.after_unleased(running.kind),
                    OperationError::Unreadable(_) => slot.container,
                    _ => slot.after_failed(running.kind),
                };
                let checkpointing = &mut slot.checkpointing;
                if !matches!(error, OperationError::Cancelled | OperationError::Unleased) {
                    checkpointing.failures += 1;
                }
                let pause = AGAIN_AFTER * (1 << checkpointing.failures.min(FAILURES_COUNTED_MAX));
                checkpointing.next_at = Some(now + pause);
                match error {
                    OperationError::Final(reason)
                    | OperationError::Passing(reason)
                    | OperationError::Unreadable(reason) => Some(ReportKind::CheckpointFailed { reason }),
                    _ => None,
                }
            }
        };
        if let (Some(kind), Some(desired_version)) = (report, desired_version) {
            let Incarnation { sandbox_id, generation } = incarnation;
            actions.push(Action::Send(Report { sandbox_id, generation, desired_version, kind }));
        }
    }
}
