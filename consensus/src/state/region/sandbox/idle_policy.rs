//! Converts between a sandbox's intervals and its idle policy, which is one timeout with one action.

use serde::{Deserialize, Serialize};

use crate::state::region::{Intervals, SandboxRecord};

/// Daytona's 0.x SDKs add this label to the sandboxes that they create.
const V1_SDK_LABEL: &str = "code-toolbox-language";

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
        // During an upgrade, only the two intervals of a deletion policy can be stored.
        let deletes_later =
            self.has_unmarked_v2_policy() && i64::from(self.intervals.auto_delete_minutes) == i64::from(stop);
        let deletes = pause == 0 && (self.deletes_when_idle() || self.is_ephemeral() || deletes_later);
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

    /// Releases up to 0.4.0 stored a deletion policy as an ephemeral sandbox. Returns the intended intervals of such
    /// a sandbox. A false match only delays the deletion after a stop by the auto-stop interval.
    pub fn repaired_intervals(&self) -> Option<Intervals> {
        if !self.is_ephemeral() || !self.has_unmarked_v2_policy() {
            return None;
        }
        self.intervals_after(IdleChange { minutes: None, action: Some(IdleAction::Delete) })
    }

    /// Records do not name the API that created them, but only SDK 2 sends an idempotency key with every create.
    fn has_unmarked_v2_policy(&self) -> bool {
        self.intervals.deletes_when_idle.is_none()
            && self.intervals.auto_pause_minutes == 0
            && self.origin.request.is_some()
            && self.spec.link.is_none()
            && !self.labels.contains_key(V1_SDK_LABEL)
    }
}
