//! The lifecycle policy for idle sandboxes.
//!
//! - A running sandbox is paused or stopped, whichever interval is shorter. A deletion policy replaces the stop.
//!   The label `atoll/pause-after-idle` is a second interval for the pause.
//! - A stopped sandbox is archived or deleted after the respective interval.
//! - An archived sandbox is deleted after its auto-delete interval.
//! - A paused sandbox stays paused.
//! - A failed volume is restarted.

use atoll_api::idle::pause_after_seconds;
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::FailureCause;
use atoll_consensus::clock::TimerClock;
use atoll_consensus::state::region::SandboxRecord;

const MINUTE_MS: u64 = 60_000;
/// Delay between attempts to restart a failed volume.
const VOLUME_RETRY_DELAY_MS: u64 = 10_000;

/// Returns the desired state to propose, if any. `used_at_ms` is the last activity known to this node.
/// Changes to the record also count as activity, except for node loss and moves. The label does not pause a sandbox
/// that `has_linked` sandboxes, because that would delete them.
pub fn idle_target(
    record: &SandboxRecord,
    has_linked: bool,
    used_at_ms: Option<u64>,
    clock: &TimerClock,
) -> Option<Desired> {
    // Only the greatest timestamp of activity is kept, which need not be the latest once the clock has stepped.
    let stepped_at_ms = clock.stepped_at_ms().filter(|_| record.phase == Phase::Running);
    let used_at_ms = used_at_ms.max(stepped_at_ms).unwrap_or(0).max(record.last_user_change_ms());
    let idle_for = |minutes: u64| clock.has_elapsed(used_at_ms, minutes * MINUTE_MS);
    match (&record.phase, record.desired) {
        (Phase::Running, Desired::Running) => {
            let due = |timeout_ms: Option<u64>| timeout_ms.filter(|ms| clock.has_elapsed(used_at_ms, *ms));
            let pause_ms = if has_linked {
                interval_ms(record.intervals.auto_pause_minutes)
            } else {
                pause_timeout_ms(record)
            };
            match (due(pause_ms), due(interval_ms(record.intervals.auto_stop_minutes))) {
                (Some(pause), Some(stop)) if stop < pause => Some(Desired::Stopped),
                (Some(_), _) => Some(Desired::Paused),
                (None, Some(_)) if record.deletes_when_idle() => Some(Desired::Deleted),
                (None, Some(_)) => Some(Desired::Stopped),
                (None, None) => None,
            }
        }
        // Lost sandboxes are included because their owner may be down for a long time.
        (Phase::Stopped | Phase::Lost, Desired::Stopped) => {
            let archive = u64::from(record.intervals.auto_archive_minutes);
            let has_disk = record.phase == Phase::Stopped || was_saved(record);
            let archive = (archive > 0 && has_disk && !record.is_ephemeral() && idle_for(archive))
                .then_some(Desired::Archived);
            delete_if_due(record, idle_for).or(archive)
        }
        (Phase::Archived, Desired::Archived) => delete_if_due(record, idle_for),
        // Nothing else restarts a volume.
        (Phase::Failed { .. } | Phase::Stopped, Desired::Running) if record.is_volume() => {
            let would_be_empty =
                record.failure_cause() == Some(FailureCause::DiskGone) && record.replacement_disk().is_none();
            let is_due = clock.now_ms.saturating_sub(record.updated_at_ms) >= VOLUME_RETRY_DELAY_MS;
            (is_due && !would_be_empty).then_some(Desired::Running)
        }
        _ => None,
    }
}

/// Returns whether [`idle_target`] may return a state by `until_ms` while the record stays unchanged. Activity, skew and
/// steps of the clock only delay timers.
pub fn is_timer_near(record: &SandboxRecord, until_ms: u64) -> bool {
    idle_target(record, false, None, &TimerClock::synchronized(until_ms)).is_some()
}

/// Returns the timeout of the policy under which a sandbox's own work counts as activity.
pub fn pause_after_ms(record: &SandboxRecord) -> Option<u64> {
    let seconds = pause_after_seconds(&record.labels).ok()?.filter(|_| record.is_user_sandbox())?;
    Some(u64::from(seconds) * 1_000)
}

/// Returns for how long a running sandbox may be idle.
pub fn running_timeout_ms(record: &SandboxRecord) -> Option<u64> {
    pause_timeout_ms(record).into_iter().chain(interval_ms(record.intervals.auto_stop_minutes)).min()
}

fn pause_timeout_ms(record: &SandboxRecord) -> Option<u64> {
    interval_ms(record.intervals.auto_pause_minutes).into_iter().chain(pause_after_ms(record)).min()
}

fn interval_ms(minutes: u32) -> Option<u64> {
    (minutes > 0).then(|| u64::from(minutes) * MINUTE_MS)
}

/// Whether a lost sandbox's restore point was taken, or [confirmed](super::restore_point_confirmation), after it
/// stopped.
fn was_saved(record: &SandboxRecord) -> bool {
    let (Some(stopped_at_ms), Some(last)) = (record.untouched_since_ms, &record.storage.last_restore_point)
    else {
        return false;
    };
    last.taken_at_ms >= stopped_at_ms
}

fn delete_if_due(record: &SandboxRecord, idle_for: impl Fn(u64) -> bool) -> Option<Desired> {
    let minutes = u64::try_from(record.intervals.auto_delete_minutes).ok()?;
    idle_for(minutes).then_some(Desired::Deleted)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use atoll_api::ids::{Generation, ImageRef, NodeId, OrganizationId};
    use atoll_api::sandbox::{Placement, RecordKind, Resources, SandboxSpec};
    use atoll_api::tokens::TokenHash;
    use atoll_consensus::clock::Skew;
    use atoll_consensus::state::region::{Access, Intervals, SavedDisk};

    use super::*;

    fn idle_target(record: &SandboxRecord, used_at_ms: Option<u64>, now_ms: u64) -> Option<Desired> {
        let target = super::idle_target(record, false, used_at_ms, &TimerClock::synchronized(now_ms));
        assert!(target.is_none() || is_timer_near(record, now_ms) && is_timer_near(record, u64::MAX));
        target
    }

    fn record(
        phase: Phase,
        desired: Desired,
        auto_stop_minutes: u32,
        auto_delete_minutes: i32,
    ) -> SandboxRecord {
        SandboxRecord {
            organization_id: OrganizationId(uuid::Uuid::nil()),
            name: "s".into(),
            spec: SandboxSpec::new("base", "daytona", Resources { cpu: 1, memory_gib: 1, disk_gib: 1 }),
            labels: BTreeMap::new(),
            pinned_labels: Default::default(),
            intervals: Intervals {
                auto_stop_minutes,
                auto_pause_minutes: 0,
                auto_archive_minutes: 0,
                auto_delete_minutes,
                deletes_when_idle: None,
                timeout: None,
            },
            access: Access::new(false, TokenHash::of("")),
            desired,
            phase,
            placement: Placement { node_id: NodeId(1), generation: Generation::FIRST },
            created_at_ms: 0,
            updated_at_ms: 0,
            desired_version: 1,
            stop_reason: None,
            termination: None,
            reported_cause: None,
            unresponsive_at: None,
            node_isolation: Default::default(),
            destroy_at_ms: None,
            storage: Default::default(),
            origin: Default::default(),
            resize: Default::default(),
            untouched_since_ms: None,
            waiting: None,
        }
    }

    #[test]
    fn running_sandbox_stops_after_idle_interval() {
        let sandbox = record(Phase::Running, Desired::Running, 15, -1);

        assert_eq!(idle_target(&sandbox, None, 15 * MINUTE_MS - 1), None);
        assert_eq!(idle_target(&sandbox, None, 15 * MINUTE_MS), Some(Desired::Stopped));
        assert_eq!(idle_target(&sandbox, Some(MINUTE_MS), 15 * MINUTE_MS), None);
    }

    #[test]
    fn a_wrong_clock_expires_no_interval_early() {
        let mut archivable = record(Phase::Stopped, Desired::Stopped, 0, -1);
        archivable.intervals.auto_archive_minutes = 15;
        let sandboxes = [
            record(Phase::Running, Desired::Running, 15, -1),
            archivable,
            record(Phase::Stopped, Desired::Stopped, 0, 15),
            record(Phase::Stopped, Desired::Stopped, 0, 0),
        ];
        let hour_ms = 60 * MINUTE_MS;
        let skew = Some(Skew::measure(hour_ms, &[0, 0]));
        let mut stepped = TimerClock::synchronized(hour_ms);
        stepped.steps.observe(0, 0);
        stepped.steps.observe(hour_ms, 0);
        let all = [Desired::Stopped, Desired::Archived, Desired::Deleted, Desired::Deleted].map(Some);
        let only_ephemeral = [None, None, None, Some(Desired::Deleted)];

        for (clock, expected) in [
            (TimerClock::synchronized(hour_ms), all),
            (TimerClock { skew, ..TimerClock::synchronized(hour_ms) }, only_ephemeral),
            (TimerClock { now_ms: hour_ms + 14 * MINUTE_MS, ..stepped.clone() }, only_ephemeral),
            (TimerClock { now_ms: hour_ms + 15 * MINUTE_MS, ..stepped }, all),
        ] {
            assert_eq!(
                sandboxes.each_ref().map(|it| super::idle_target(it, false, None, &clock)),
                expected,
                "{clock:?}"
            );
        }
    }

    #[test]
    fn deletion_policy_waits_for_the_whole_interval() {
        let week_ms = 10_080 * MINUTE_MS;
        for (phase, desired, expected) in [
            (Phase::Running, Desired::Running, Some(Desired::Deleted)),
            (Phase::Stopped, Desired::Stopped, Some(Desired::Deleted)),
            (Phase::Archived, Desired::Archived, Some(Desired::Deleted)),
            (Phase::Paused, Desired::Paused, None),
        ] {
            let mut sandbox = record(phase, desired, 10_080, 10_080);
            sandbox.intervals.deletes_when_idle = Some(true);

            assert_eq!(idle_target(&sandbox, Some(1), week_ms), None);
            assert_eq!(idle_target(&sandbox, None, week_ms), expected);
        }
    }

    #[test]
    fn zero_interval_disables_auto_stop() {
        assert_eq!(idle_target(&record(Phase::Running, Desired::Running, 0, -1), None, u64::MAX), None);
    }

    #[test]
    fn stopped_sandbox_is_deleted_unless_interval_is_negative() {
        assert_eq!(idle_target(&record(Phase::Stopped, Desired::Stopped, 0, -1), None, u64::MAX), None);
        let sandbox = record(Phase::Stopped, Desired::Stopped, 0, 2);
        assert_eq!(idle_target(&sandbox, None, 2 * MINUTE_MS - 1), None);
        assert_eq!(idle_target(&sandbox, None, 2 * MINUTE_MS), Some(Desired::Deleted));
    }

    #[test]
    fn auto_delete_applies_when_node_is_lost() {
        assert_eq!(
            idle_target(&record(Phase::Lost, Desired::Stopped, 0, 2), None, 2 * MINUTE_MS),
            Some(Desired::Deleted)
        );
        assert_eq!(idle_target(&record(Phase::Lost, Desired::Running, 1, 2), None, u64::MAX), None);
    }

    #[test]
    fn lost_sandbox_is_archived_only_with_current_checkpoint() {
        let idle = |taken_at_ms, lost_at_ms| {
            let mut sandbox = record(Phase::Lost, Desired::Stopped, 0, -1);
            let (image, holders) = (ImageRef::default(), [NodeId(2)].into());
            sandbox.storage.last_restore_point =
                Some(SavedDisk { image, bytes: 1, taken_at_ms, holders, mark: Some(1), in_bucket: None });
            (sandbox.intervals.auto_archive_minutes, sandbox.untouched_since_ms, sandbox.updated_at_ms) =
                (1, Some(10), lost_at_ms);
            idle_target(&sandbox, None, 10 + MINUTE_MS)
        };

        assert_eq!(idle(11, 12), Some(Desired::Archived));
        assert_eq!([idle(9, 12), idle(9, MINUTE_MS)], [None; 2]);
    }

    #[test]
    fn auto_delete_takes_precedence_over_auto_archive() {
        let idle = |archive, delete, minutes: u64| {
            let mut sandbox = record(Phase::Stopped, Desired::Stopped, 0, delete);
            sandbox.intervals.auto_archive_minutes = archive;
            idle_target(&sandbox, None, minutes * MINUTE_MS)
        };

        assert_eq!(idle(5, -1, 4), None);
        assert_eq!(idle(5, -1, 5), Some(Desired::Archived));
        assert_eq!(idle(5, 9, 8), Some(Desired::Archived));
        assert_eq!(idle(5, 3, 8), Some(Desired::Deleted));
        assert_eq!(idle(0, -1, 1_000_000), None);
        let mut archived = record(Phase::Archived, Desired::Archived, 0, 9);
        archived.intervals.auto_archive_minutes = 5;
        assert_eq!(idle_target(&archived, None, 8 * MINUTE_MS), None);
        assert_eq!(idle_target(&archived, None, 9 * MINUTE_MS), Some(Desired::Deleted));
    }

    #[test]
    fn failed_volume_restarts_but_failed_sandbox_does_not() {
        let sandbox = record(Phase::Failed { reason: "killed".into() }, Desired::Running, 0, -1);
        let mut volume = sandbox.clone();
        volume.spec.kind = RecordKind::Volume;

        assert_eq!(idle_target(&sandbox, None, MINUTE_MS), None);
        assert_eq!(idle_target(&volume, None, VOLUME_RETRY_DELAY_MS - 1), None);
        assert_eq!(idle_target(&volume, None, VOLUME_RETRY_DELAY_MS), Some(Desired::Running));
        volume.reported_cause = Some(FailureCause::DiskGone);
        assert_eq!(idle_target(&volume, None, VOLUME_RETRY_DELAY_MS), None);
    }

    #[test]
    fn starting_sandbox_is_never_idle() {
        assert_eq!(idle_target(&record(Phase::Starting, Desired::Running, 1, 1), None, u64::MAX), None);
        assert_eq!(idle_target(&record(Phase::Stopped, Desired::Running, 1, 1), None, u64::MAX), None);
    }

    #[test]
    fn the_label_pauses_after_seconds() {
        let mut sandbox = record(Phase::Running, Desired::Running, 15, -1);
        sandbox.labels.insert(atoll_api::idle::PAUSE_AFTER_IDLE.into(), "10".into());

        let targets = [9_999, 10_000, u64::MAX].map(|now_ms| idle_target(&sandbox, None, now_ms));

        assert_eq!(targets, [None, Some(Desired::Paused), Some(Desired::Paused)]);
        assert_eq!(super::idle_target(&sandbox, true, None, &TimerClock::synchronized(MINUTE_MS)), None);
    }

    #[test]
    fn shorter_of_pause_and_stop_intervals_wins() {
        let idle = |pause, stop| {
            let mut sandbox = record(Phase::Running, Desired::Running, stop, -1);
            sandbox.intervals.auto_pause_minutes = pause;
            idle_target(&sandbox, None, u64::MAX)
        };

        assert_eq!(idle(5, 0), Some(Desired::Paused));
        assert_eq!(idle(5, 15), Some(Desired::Paused));
        assert_eq!(idle(15, 5), Some(Desired::Stopped));
        assert_eq!(idle_target(&record(Phase::Paused, Desired::Paused, 15, 0), None, u64::MAX), None);
    }
}
