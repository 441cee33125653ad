//! Schedules disk checkpoints: after a sandbox stops or pauses, on request, and periodically while it runs.
//!
//! ```text
//!  serving ──(exponential backoff, up to the interval)──▶ checked ──changed──▶ taken ──▶ reported
//!     └───────────(sooner after a connection)────────────▶┤
//!  stopped, paused or requested ──────(immediately)──────▶┘
//! ```
//! The record holds the last stored checkpoint. If a report is lost, the next check reports the
//! checkpoint again.

use std::time::{Duration, Instant};

use atoll_api::sandbox::{Desired, Phase};
use atoll_runtime::Incarnation;

use super::{Action, Container, Kind, Operation, OperationError, OperationId, Quiesce, Reconciler};
use crate::assignment::{Assignment, CheckpointPolicy, CheckpointTaken, Report, ReportKind};

/// New sandboxes are usually in active use, so the first checkpoints come early.
const INITIAL_DELAY: Duration = Duration::from_secs(5);
/// Delay after a client connects, since it may modify the disk.
const ACTIVITY_DELAY: Duration = Duration::from_secs(3);
/// Cooldown after a check found no changes. The client may still make changes over the same connection.
const UNCHANGED_COOLDOWN: Duration = Duration::from_secs(10);
/// Delay after a checkpoint was cancelled or is not yet recorded. It doubles with each failure, up to eight
/// minutes.
const RETRY_DELAY: Duration = Duration::from_secs(15);
const MAX_BACKOFF_EXPONENT: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct CheckpointSchedule {
    policy: Option<CheckpointPolicy>,
    /// Time of the next check. `None` until the sandbox runs, and if nothing has changed since it stopped.
    next_at: Option<Instant>,
    /// The current delay between checks.
    delay: Duration,
    /// Time of the last check that found changes, and the cooldown after it, which applies regardless of
    /// activity.
    last_taken: Option<(Instant, Duration)>,
    /// Time and cooldown of the last check, regardless of its result.
    last_checked: Option<(Instant, Duration)>,
    /// Whether a client has connected since the next check was scheduled.
    has_activity: bool,
    /// Consecutive failures. They cause backoff, because each attempt freezes the sandbox.
    failures: u32,
    /// Whether a caller waits for a checkpoint that has not begun yet.
    pub(super) is_requested: bool,
    /// Whether a caller waits for the checkpoint that is in flight.
    began_requested: bool,
    /// Whether the sandbox was stopped when the latest checkpoint began.
    began_stopped: bool,
    /// The `desired_version` for which the checkpoint of the stopped sandbox was last attempted.
    final_version: Option<u64>,
}

impl CheckpointSchedule {
    pub(super) fn update(&mut self, assignment: &Assignment, container: Container, now: Instant) {
        let interval = |policy: &Option<CheckpointPolicy>| policy.as_ref().map(|policy| policy.interval);
        let interval_changed = interval(&self.policy) != interval(&assignment.checkpoint);
        self.policy.clone_from(&assignment.checkpoint);
        if interval_changed && container == Container::Serving {
            self.on_serving(now);
        }
        // This also resumes a final checkpoint that a restart of the node has interrupted.
        let is_scheduled = self.next_at.is_some() && self.final_version == Some(assignment.desired_version);
        if self.is_stale()
            && assignment.phase == Phase::Stopped
            && assignment.desired == Desired::Stopped
            && !is_scheduled
        {
            self.schedule_now(now);
        }
    }

    fn is_stale(&self) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.is_stale)
    }

    pub(super) fn due(&self, now: Instant) -> Option<Kind> {
        let is_due = self.policy.is_some() && self.next_at.is_some_and(|at| at <= now);
        is_due.then_some(Kind::Checkpoint)
    }

    pub(super) fn is_joint(&self) -> bool {
        self.policy.as_ref().is_some_and(|policy| policy.is_joint)
    }

    pub(super) fn is_backing_off(&self, now: Instant) -> bool {
        self.failures > 0 && self.due(now).is_none()
    }

    pub(super) fn begin(&mut self, container: Container, disks: usize) -> Option<Operation> {
        self.began_stopped = container == Container::Stopped;
        self.began_requested = std::mem::take(&mut self.is_requested);
        let mode = match container {
            Container::Serving => Quiesce::ByFreezing,
            _ => Quiesce::Already,
        };
        Some(Operation::Checkpoint { policy: self.policy.clone()?, mode, disks })
    }

    pub(super) fn on_serving(&mut self, now: Instant) {
        let interval = self.policy.as_ref().and_then(|policy| policy.interval);
        let has_checkpoint = self.policy.as_ref().is_some_and(|policy| policy.last.is_some());
        // The sandbox was resumed after a failed checkpoint, so keep the backoff. A request also stays due.
        if self.failures > 0 || self.is_requested {
            return;
        }
        self.delay = if has_checkpoint { interval.unwrap_or_default() } else { INITIAL_DELAY };
        self.next_at = interval.map(|interval| now + self.delay.min(interval));
    }

    /// Moves the next check forward. Occasional changes are saved quickly, while a busy sandbox is saved once
    /// per interval.
    pub(super) fn on_activity(&mut self, now: Instant) {
        self.has_activity = true;
        if let (Some(next_at), 0) = (self.next_at, self.failures) {
            let cooldown_end = self.last_checked.map_or(now, |(at, cooldown)| at + cooldown);
            self.next_at = Some(next_at.min(cooldown_end.max(now + ACTIVITY_DELAY)));
        }
    }

    /// Records a check and returns the minimum delay before the next one.
    fn record_check(&mut self, has_changed: bool, interval: Duration, now: Instant) -> Duration {
        let cooldown = match self.last_taken {
            _ if !has_changed => UNCHANGED_COOLDOWN.min(interval),
            Some((at, cooldown)) if now - at <= interval * 2 => (cooldown * 2).min(interval),
            _ => INITIAL_DELAY.min(interval),
        };
        if has_changed {
            self.last_taken = Some((now, cooldown));
        }
        self.last_checked = Some((now, cooldown));
        cooldown
    }

    pub(super) fn schedule_now(&mut self, now: Instant) {
        self.next_at = Some(now);
    }

    pub(super) fn request(&mut self, now: Instant) {
        self.is_requested = true;
        self.schedule_now(now);
    }

    pub(super) fn next_wake(&self) -> Option<Instant> {
        self.policy.as_ref().and(self.next_at)
    }

    fn schedule_next(&mut self, container: Container, has_changed: bool, now: Instant) {
        let interval = self.policy.as_ref().and_then(|policy| policy.interval);
        self.next_at = match (container, interval) {
            (Container::Serving, Some(interval)) => {
                // The delay is still zero if a request came before the sandbox served.
                self.delay = (self.delay * 2).max(INITIAL_DELAY).min(interval);
                let cooldown = self.record_check(has_changed, interval, now);
                let delay = if std::mem::take(&mut self.has_activity) {
                    cooldown.min(self.delay)
                } else {
                    self.delay
                };
                Some(now + delay)
            }
            (Container::Serving, None) => None,
            // Repeat until the checkpoint is recorded and nothing has changed since.
            _ => (has_changed || self.is_stale()).then_some(now + RETRY_DELAY),
        };
    }
}

impl Reconciler {
    pub(super) fn on_checkpointed(
        &mut self,
        operation_id: OperationId,
        result: Result<Option<CheckpointTaken>, OperationError>,
        taken_at_ms: u64,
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
        let is_first_final = is_final && slot.checkpointing.final_version != desired_version;
        slot.checkpointing.final_version = desired_version.filter(|_| is_final);
        let report = match result {
            Ok(taken) => {
                slot.not_before = now;
                slot.checkpointing.failures = 0;
                let is_idle = taken.is_none() && !slot.checkpointing.has_activity;
                slot.checkpointing.schedule_next(slot.container, taken.is_some(), now);
                if is_idle && let Some(at) = &mut slot.checkpointing.next_at {
                    *at = self.check_batches.join(*at, now);
                }
                let schedule = &slot.checkpointing;
                let is_awaited = is_first_final || schedule.began_requested || schedule.is_stale();
                let is_reported = taken.is_some() || is_awaited;
                match taken.or_else(|| schedule.policy.as_ref()?.last.clone()) {
                    _ if !is_reported => None,
                    checkpoint if is_final => Some(ReportKind::FinalCheckpoint { checkpoint, taken_at_ms }),
                    checkpoint => {
                        checkpoint.map(|checkpoint| ReportKind::Checkpointed { checkpoint, taken_at_ms })
                    }
                }
            }
            // The exit watch detects whether the sandbox is gone.
            Err(error) => {
                slot.container = match error {
                    OperationError::LeaseExpired => slot.state_after_lease_error(running.kind),
                    OperationError::Unreadable(_) => slot.container,
                    _ => slot.state_after_failure(running.kind),
                };
                let checkpointing = &mut slot.checkpointing;
                match error {
                    OperationError::Cancelled => checkpointing.is_requested |= checkpointing.began_requested,
                    OperationError::LeaseExpired => {}
                    _ => checkpointing.failures += 1,
                }
                let delay = RETRY_DELAY * (1 << checkpointing.failures.min(MAX_BACKOFF_EXPONENT));
                checkpointing.next_at = Some(now + delay);
                match error {
                    OperationError::Permanent(reason)
                    | OperationError::OutOfMemory(reason)
                    | OperationError::Transient(reason)
                    | OperationError::Unreadable(reason) => Some(ReportKind::CheckpointFailed { reason }),
                    _ => None,
                }
            }
        };
        // The checkpoint that has just ended began before the request, so it may lack some changes.
        if slot.checkpointing.is_requested {
            slot.checkpointing.schedule_now(now);
        }
        let Incarnation { sandbox_id, generation } = incarnation;
        let report = report.zip(desired_version).map(|(kind, desired_version)| Report {
            sandbox_id,
            generation,
            desired_version,
            kind,
            failure_cause: None,
        });
        actions.extend(self.joint_checkpoints.finish(incarnation, report).into_iter().map(Action::Send));
    }
}
