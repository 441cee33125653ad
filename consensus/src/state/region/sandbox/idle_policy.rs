//! Converts between a sandbox's intervals and its idle policy, which is one timeout with one action.

use serde::{Deserialize, Serialize};

use crate::state::region::{Intervals, SandboxRecord};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IdleAction {
    Stop,
    Pause,
    /// Also applies to a stopped sandbox, whose timeout counts from the stop.
    Delete,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct IdlePolicy {
    /// 0 disables the policy.
    pub minutes: u32,
    pub action: IdleAction,
}

/// A change to an [`IdlePolicy`]. `None` keeps the current value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdleChange {
    pub minutes: Option<u32>,
    pub action: Option<IdleAction>,
}

impl IdlePolicy {
    pub fn stop_minutes(self) -> u32 {
        if self.action == IdleAction::Pause { 0 } else { self.minutes }
    }

    pub fn pause_minutes(self) -> u32 {
        if self.action == IdleAction::Pause { self.minutes } else { 0 }
    }

    /// Never 0, which would delete the sandbox as soon as it stops.
    pub fn delete_minutes(self) -> i32 {
        if self.deletes() { i32::try_from(self.minutes).unwrap_or(i32::MAX) } else { -1 }
    }

    pub fn deletes(self) -> bool {
        self.action == IdleAction::Delete && self.minutes > 0
    }
}

impl IdleChange {
    pub const DISABLE: IdleChange = IdleChange { minutes: Some(0), action: Some(IdleAction::Stop) };

    /// Returns `None` if the change is partial and there is no policy to complete it.
    pub fn apply_to(self, current: Option<IdlePolicy>) -> Option<IdlePolicy> {
        Some(IdlePolicy {
            minutes: self.minutes.or(current.map(|policy| policy.minutes))?,
            action: self.action.or(current.map(|policy| policy.action))?,
        })
    }
}

impl SandboxRecord {
    /// Returns whether auto-stop deletes the sandbox.
    pub fn deletes_when_idle(&self) -> bool {
        self.intervals.deletes_when_idle == Some(true)
    }

    /// Returns the policy of the interval that expires first.
    pub fn idle_policy(&self) -> Option<IdlePolicy> {
        let Intervals { auto_stop_minutes: stop, auto_pause_minutes: pause, .. } = self.intervals;
        if pause > 0 && (stop == 0 || pause <= stop) {
            return Some(IdlePolicy { minutes: pause, action: IdleAction::Pause });
        }
        let deletes = pause == 0
            && (self.deletes_when_idle() || self.is_ephemeral() || self.has_deletion_policy_as_intervals());
        let action = if deletes { IdleAction::Delete } else { IdleAction::Stop };
        (stop > 0).then_some(IdlePolicy { minutes: stop, action })
    }

    /// Returns the intervals after a change, or `None` if [`IdleChange::apply_to`] does.
    pub fn intervals_after(&self, change: IdleChange) -> Option<Intervals> {
        let policy = change.apply_to(self.idle_policy())?;
        let stays_ephemeral =
            self.is_ephemeral() && policy.deletes() && (change.action.is_none() || self.spec.link.is_some());
        Some(Intervals {
            auto_stop_minutes: policy.stop_minutes(),
            auto_pause_minutes: policy.pause_minutes(),
            auto_delete_minutes: if stays_ephemeral { 0 } else { policy.delete_minutes() },
            deletes_when_idle: Some(policy.deletes() && !stays_ephemeral),
            ..self.intervals
        })
    }
}
