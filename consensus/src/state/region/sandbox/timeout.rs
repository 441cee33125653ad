//! Timeouts, which limit how long a sandbox runs. Unlike an idle interval, a timeout ignores activity. Unlike a
//! TTL, it applies only to a running sandbox and starts again when the sandbox resumes.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::TerminationReason;
use serde::{Deserialize, Serialize};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{RegionState, SandboxRecord};

/// A resumed sandbox runs for at least this long, so that it can serve the request that woke it.
const RESUMED_SECONDS_MIN: u32 = 300;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timeout {
    pub action: TimeoutAction,
    seconds: u32,
    /// The timeout counts from this time or from the sandbox's creation, whichever is later.
    since_ms: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeoutAction {
    Delete,
    Pause,
    Stop,
}

/// A new deadline, in seconds from now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum TimeoutChange {
    /// Replaces the deadline. A sandbox that had none is deleted at the new deadline.
    Set(u32),
    /// Takes effect only if the sandbox has an earlier deadline.
    Extend(u32),
}

impl Timeout {
    /// Returns the timeout of a new sandbox.
    pub fn new(seconds: u32, action: TimeoutAction) -> Timeout {
        Timeout { action, seconds, since_ms: 0 }
    }

    pub fn seconds(&self) -> u32 {
        self.seconds
    }
}

fn after(start_ms: u64, seconds: u32) -> u64 {
    start_ms.saturating_add(u64::from(seconds) * 1_000)
}

impl SandboxRecord {
    /// Returns when the timeout ends, in Unix milliseconds.
    pub fn deadline_ms(&self) -> Option<u64> {
        let timeout = self.intervals.timeout?;
        Some(after(timeout.since_ms.max(self.created_at_ms), timeout.seconds))
    }

    /// Returns the deadline if the timeout's action is possible in the sandbox's current state.
    pub(crate) fn enforceable_deadline_ms(&self) -> Option<u64> {
        let is_possible =
            self.intervals.timeout?.action == TimeoutAction::Delete || self.phase == Phase::Running;
        self.deadline_ms().filter(|_| is_possible && self.desired == Desired::Running)
    }

    pub(crate) fn restart_timeout(&mut self) {
        if let Some(timeout) = &mut self.intervals.timeout {
            timeout.since_ms = self.updated_at_ms;
            timeout.seconds = timeout.seconds.max(RESUMED_SECONDS_MIN);
        }
    }
}

impl RegionState {
    /// Returns the sandboxes whose timeout has ended, earliest first.
    pub fn past_deadline(&self, now_ms: u64) -> impl Iterator<Item = SandboxId> {
        let due = self.index.deadlines.iter().take_while(move |(deadline_ms, _)| *deadline_ms <= now_ms);
        due.map(|(_, sandbox_id)| *sandbox_id)
    }

    pub(crate) fn set_timeout(
        &mut self,
        sandbox_id: SandboxId,
        change: TimeoutChange,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let is_later = |seconds| record.deadline_ms().is_some_and(|at_ms| at_ms < after(now_ms, seconds));
        let seconds = match change {
            TimeoutChange::Extend(seconds) if !is_later(seconds) => return Ok(()),
            TimeoutChange::Set(seconds) | TimeoutChange::Extend(seconds) => seconds,
        };
        let action = record.intervals.timeout.map_or(TimeoutAction::Delete, |timeout| timeout.action);
        self.update_record(sandbox_id, |record| {
            record.intervals.timeout = Some(Timeout { action, seconds, since_ms: now_ms });
            record.touch(now_ms);
        });
        Ok(())
    }

    pub(crate) fn enforce_deadline(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let is_due = record.enforceable_deadline_ms().is_some_and(|deadline_ms| deadline_ms <= now_ms);
        let Some(timeout) = record.intervals.timeout.filter(|_| is_due) else { return Ok(()) };
        let desired = match timeout.action {
            TimeoutAction::Delete => Desired::Deleted,
            TimeoutAction::Pause => Desired::Paused,
            TimeoutAction::Stop => Desired::Stopped,
        };
        self.set_desired(sandbox_id, desired, now_ms, Some(TerminationReason::Ttl), None)
    }
}
