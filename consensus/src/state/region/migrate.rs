//! Converts the state that earlier releases have stored.
//!
//! A replica cannot do this when it opens its data, because it would diverge from the others. A node therefore proposes
//! [`super::RegionCommand::Migrate`] once all nodes run this release. Old commands need no conversion: they are applied
//! as they always were, so an absent optional field must keep its meaning.

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Desired;
use atoll_api::termination::{DISK_GONE, FailureCause, MEMORY_LOST, OUT_OF_MEMORY};

use super::{IdleAction, IdleChange, Intervals, RegionState, SandboxRecord};

/// The format to which [`RegionState::migrate`] converts a region. A later format needs a new command, because the log
/// must replay unchanged.
const FORMAT: u32 = 6;

/// Daytona's 0.x SDKs add this label to the sandboxes that they create.
const V1_SDK_LABEL: &str = "code-toolbox-language";

impl RegionState {
    pub fn needs_migration(&self) -> bool {
        self.format < FORMAT
    }

    pub(super) fn migrate(&mut self, now_ms: u64) {
        if !self.needs_migration() {
            return;
        }
        // 0.1.0 recorded no usage, and releases up to 0.4.0 no timelines.
        self.begin_metering(now_ms);
        self.begin_itemizing(now_ms);
        self.timelines.is_enabled = true;
        let live = self.sandboxes.iter().filter(|(_, record)| record.desired != Desired::Deleted);
        let repairs: Vec<(SandboxId, Intervals)> = live
            .filter_map(|(sandbox_id, record)| Some((*sandbox_id, record.repaired_intervals()?)))
            .collect();
        for (sandbox_id, intervals) in repairs {
            self.update_record(sandbox_id, |record| {
                record.intervals = intervals;
                record.touch(now_ms);
            });
        }
        self.format = FORMAT;
    }
}

impl SandboxRecord {
    /// Releases up to 0.4.0 stored a deletion policy as an ephemeral sandbox. Returns the intended intervals of such
    /// a sandbox. A false match only delays the deletion after a stop by the auto-stop interval.
    pub(super) fn repaired_intervals(&self) -> Option<Intervals> {
        if !self.is_ephemeral() || !self.has_unmarked_v2_policy() {
            return None;
        }
        self.intervals_after(IdleChange { minutes: None, action: Some(IdleAction::Delete) })
    }

    /// Returns whether this is a deletion policy that 0.5.0 stored as two equal intervals, during its upgrade.
    pub(super) fn has_deletion_policy_as_intervals(&self) -> bool {
        let Intervals { auto_stop_minutes, auto_delete_minutes, .. } = self.intervals;
        self.has_unmarked_v2_policy() && i64::from(auto_delete_minutes) == i64::from(auto_stop_minutes)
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

/// Classifies a failure that was reported without a cause, as in releases before 0.4.0. This cannot wait for the
/// migration, because the entries that follow such a report depend on its cause.
pub(super) fn cause_of_message(message: &str) -> FailureCause {
    match message {
        DISK_GONE => FailureCause::DiskGone,
        MEMORY_LOST => FailureCause::MemoryLost,
        _ if message.starts_with(OUT_OF_MEMORY) => FailureCause::OutOfMemory,
        _ => FailureCause::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::FailureCause::*;
    use super::cause_of_message;

    #[test]
    fn messages_of_earlier_releases_keep_their_causes() {
        for (message, cause) in [
            ("the sandbox ran out of memory", OutOfMemory),
            ("the sandbox ran out of memory before it was ready", OutOfMemory),
            (
                "the sandbox's container is no longer on its node; starting it again makes an empty one",
                DiskGone,
            ),
            (
                "the paused sandbox was terminated and its memory is lost; its files are kept, start it again",
                MemoryLost,
            ),
            ("the sandbox was killed (exit code 137)", Other),
        ] {
            assert_eq!(cause_of_message(message), cause, "{message}");
        }
    }
}
