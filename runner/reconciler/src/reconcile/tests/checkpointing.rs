//! Tests for checkpoint scheduling.

use atoll_api::ids::OrganizationId;
use atoll_api::sandbox::{RecordKind, VolumeMount};

use super::*;
use crate::assignment::{CheckpointPolicy, CheckpointTaken};

const INTERVAL: Duration = Duration::from_secs(60);
const TAKEN_AT_MS: u64 = 1_000;

fn final_report(checkpoint: Option<CheckpointTaken>) -> ReportKind {
    ReportKind::FinalCheckpoint { checkpoint, taken_at_ms: TAKEN_AT_MS }
}

fn checkpoint(mark: u64) -> CheckpointTaken {
    let image = CommittedImage { reference: "atoll.internal/o/s@sha256:1".into(), bytes: 5 };
    CheckpointTaken { image, mark }
}

impl Harness {
    fn set_policy(
        &mut self,
        number: u8,
        interval: Option<Duration>,
        last: Option<CheckpointTaken>,
    ) -> &mut Harness {
        let policy = CheckpointPolicy {
            name: "atoll.internal/o/s".into(),
            interval,
            last,
            restore_point_ms: 0,
            format: atoll_runtime::LayerFormat::Patches,
            is_stale: false,
            is_joint: true,
        };
        self.assignments.get_mut(&sandbox(number)).unwrap().checkpoint = Some(policy);
        self.sync()
    }

    fn complete_checkpoint(
        &mut self,
        number: u8,
        result: Result<Option<CheckpointTaken>, OperationError>,
    ) -> &mut Harness {
        let incarnation = incarnation(number, 1);
        let operation_id =
            *self.core.operations.iter().find(|(_, target)| **target == incarnation).unwrap().0;
        self.handle(Event::Checkpointed { operation_id, result, taken_at_ms: TAKEN_AT_MS })
    }

    /// Ticks once per second, and returns the number of seconds until a checkpoint starts.
    fn seconds_until_operation(&mut self) -> Option<u64> {
        assert_eq!(self.operations(), Vec::<String>::new());
        (1..=600).find(|_| {
            self.advance(Duration::from_secs(1));
            self.operations().iter().any(|operation| operation.starts_with("Checkpoint"))
        })
    }
}

#[test]
fn checkpoint_delay_grows_to_interval() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None);

    let mut waits = Vec::new();
    for _ in 0..6 {
        waits.push(harness.seconds_until_operation().unwrap());
        assert!(harness.core.reachable().all(|reachable| reachable.serving), "the sandbox keeps serving");
        harness.complete_checkpoint(1, Ok(None));
    }

    assert_eq!(waits, [5, 10, 20, 40, 60, 60]);
}

#[test]
fn activity_triggers_early_checkpoint_with_backoff() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None);
    let connect = |harness: &mut Harness| {
        harness.handle(Event::Used(vec![incarnation(1, 1)]));
    };
    for _ in 0..6 {
        harness.seconds_until_operation().unwrap();
        harness.complete_checkpoint(1, Ok(None));
    }

    harness.advance(Duration::from_secs(15));
    connect(&mut harness);
    assert_eq!(harness.seconds_until_operation(), Some(3));
    harness.complete_checkpoint(1, Ok(Some(checkpoint(1))));

    let mut waits = Vec::new();
    for mark in 2..=6 {
        let mut waited = 0;
        while !harness.operations().iter().any(|operation| operation.starts_with("Checkpoint")) {
            connect(&mut harness);
            harness.advance(Duration::from_secs(1));
            waited += 1;
        }
        waits.push(waited);
        harness.complete_checkpoint(1, Ok(Some(checkpoint(mark))));
    }
    assert_eq!(waits, [5, 10, 20, 40, 60]);
}

#[test]
fn stop_triggers_checkpoint_until_recorded() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, None, None);
    assert_eq!(harness.seconds_until_operation(), None, "without an interval only stops count");

    harness.set_desired(1, Desired::Stopped).ok(1);
    assert_eq!(harness.operations(), ["Stop g1", "Checkpoint g1"]);
    harness.complete_checkpoint(1, Ok(Some(checkpoint(7))));
    assert!(harness.reports().ends_with(&[ReportKind::StoppedUnsaved, final_report(Some(checkpoint(7)))]));
    harness.record_phase(1, Phase::Stopped).set_policy(1, None, Some(checkpoint(7)));

    assert_eq!(
        harness.seconds_until_operation(),
        Some(15),
        "one more check confirms that the report arrived"
    );
    harness.complete_checkpoint(1, Ok(None));
    assert_eq!(harness.seconds_until_operation(), None);
}

#[test]
fn desired_state_change_cancels_checkpoint() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None).advance(Duration::from_secs(5));
    assert_eq!(harness.operations(), ["Checkpoint g1"]);

    harness.set_desired(1, Desired::Stopped);
    assert_eq!(harness.operations(), ["Cancel"]);
    harness.complete_checkpoint(1, Err(OperationError::Cancelled));

    assert_eq!(harness.operations(), ["Stop g1"]);
}

#[test]
fn a_pause_that_cancels_a_checkpoint_thaws_the_sandbox_first() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None).advance(Duration::from_secs(5));
    harness.set_desired(1, Desired::Paused).complete_checkpoint(1, Err(OperationError::Cancelled));

    harness.ok(1);

    assert_eq!(harness.operations(), ["Checkpoint g1", "Cancel", "Resume g1", "Pause g1"]);
    assert!(harness.core.reachable().all(|reachable| !reachable.serving));
}

#[test]
fn failed_checkpoint_resumes_sandbox_and_backs_off() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None).advance(Duration::from_secs(5)).operations();

    harness.complete_checkpoint(1, Err(OperationError::Transient("disk full".into())));
    assert_eq!(harness.operations(), ["Resume g1"]);
    harness.ok(1).ok(1);
    assert_eq!(harness.operations(), ["Adopt g1"]);

    assert_eq!(
        harness.seconds_until_operation(),
        Some(30),
        "retries back off because they freeze the sandbox"
    );
    harness
        .complete_checkpoint(1, Err(OperationError::Transient("disk full".into())))
        .ok(1)
        .ok(1)
        .operations();
    assert_eq!(harness.seconds_until_operation(), Some(60));
    harness.complete_checkpoint(1, Ok(Some(checkpoint(7))));
    assert_eq!(harness.seconds_until_operation(), Some(10));
}

#[test]
fn unreadable_disk_is_reported_without_interrupting_sandbox() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None).advance(Duration::from_secs(5)).operations();

    harness.complete_checkpoint(1, Err(OperationError::Unreadable("path too long".into())));

    assert!(harness.reports().contains(&ReportKind::CheckpointFailed { reason: "path too long".into() }));
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(harness.seconds_until_operation(), Some(30));
}

#[test]
fn final_checkpoint_is_resent_until_recorded() {
    let mut harness = Harness::new();
    harness
        .running(1)
        .set_policy(1, None, None)
        .set_desired(1, Desired::Stopped)
        .ok(1)
        .complete_checkpoint(1, Ok(None));
    harness.operations();
    harness.reports();

    harness.assignments.get_mut(&sandbox(1)).unwrap().checkpoint.as_mut().unwrap().is_stale = true;
    harness.record_phase(1, Phase::Stopped);

    assert_eq!(harness.operations(), ["Checkpoint g1"]);
    assert!(harness.complete_checkpoint(1, Ok(None)).reports().contains(&final_report(None)));
    assert_eq!(harness.seconds_until_operation(), Some(15));
}

#[test]
fn a_capture_does_not_wait_for_checkpoints_of_other_sandboxes() {
    let mut harness = Harness::new();
    harness.running(4);
    for number in 1..=3 {
        harness.running(number).set_policy(number, Some(INTERVAL), None);
    }
    harness.advance(Duration::from_secs(5));
    assert_eq!(harness.operations(), ["Checkpoint g1", "Checkpoint g1"]);

    harness.request_capture(4, 1);

    assert_eq!(harness.operations(), ["Capture g1"]);
}

#[test]
fn organizations_take_turns_and_one_cannot_occupy_every_checkpoint() {
    let mut harness = Harness::new();
    // The sandboxes of the first organization have waited longest.
    for (number, organization) in [(1, 1), (2, 1), (3, 1), (4, 1), (5, 2), (6, 3)] {
        harness.running(number);
        let spec = &mut harness.assignments.get_mut(&sandbox(number)).unwrap().spec;
        Arc::make_mut(spec).organization_id =
            Some(OrganizationId(format!("{organization:032}").parse().unwrap()));
        harness.set_policy(number, Some(INTERVAL), None);
    }
    let running = |harness: &Harness| -> Vec<u8> {
        (1..=6)
            .filter(|number| harness.core.operations.values().any(|at| *at == incarnation(*number, 1)))
            .collect()
    };

    harness.advance(Duration::from_secs(5));
    assert_eq!(running(&harness), [1, 2, 5]);
    harness.complete_checkpoint(1, Ok(None));
    assert_eq!(running(&harness), [2, 5, 6]);
    harness.complete_checkpoint(5, Ok(None)).complete_checkpoint(6, Ok(None));
    assert_eq!(running(&harness), [2, 3]);

    harness.core.set_captures_max(1);
    harness.complete_checkpoint(2, Ok(None));
    assert_eq!(running(&harness), [3], "the fourth sandbox waits under a lower limit");
}

#[test]
fn a_starved_daemon_is_retried_after_a_delay_and_does_not_block_checkpoints() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), None);
    Arc::make_mut(&mut harness.assignments.get_mut(&sandbox(1)).unwrap().spec).user = "other".into();
    assert_eq!(harness.sync().operations(), ["Identify g1"]);

    harness.fails(1, OperationError::DaemonStarved);
    assert_eq!(harness.operations(), Vec::<String>::new());
    assert_eq!(harness.advance(STARVED_RETRY_DELAY).operations(), ["Checkpoint g1"]);
    assert_eq!(harness.complete_checkpoint(1, Ok(None)).operations(), ["Identify g1"]);
}

#[test]
fn a_pause_triggers_a_checkpoint() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, None, None);

    harness.set_desired(1, Desired::Paused).ok(1);

    assert_eq!(harness.operations(), ["Pause g1", "Checkpoint g1"]);
}

#[test]
fn a_request_gets_a_checkpoint_that_begins_after_it_and_is_reported_without_changes() {
    let mut harness = Harness::new();
    harness.running(1).set_policy(1, Some(INTERVAL), Some(checkpoint(7)));
    harness.seconds_until_operation().unwrap();
    harness.reports();
    let confirmation = ReportKind::Checkpointed { checkpoint: checkpoint(7), taken_at_ms: TAKEN_AT_MS };

    harness.handle(Event::Save(incarnation(1, 1))).complete_checkpoint(1, Ok(None));
    assert!(!harness.reports().contains(&confirmation), "that checkpoint began before the request");
    assert_eq!(harness.operations(), ["Checkpoint g1"]);

    harness.complete_checkpoint(1, Ok(None));
    assert!(harness.reports().contains(&confirmation));
    assert_eq!(harness.operations(), Vec::<String>::new());
}

#[test]
fn a_request_during_adoption_does_not_repeat_checkpoints_without_pause() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.assign(1, 1, Desired::Running, Phase::Running).set_policy(1, Some(INTERVAL), Some(checkpoint(7)));

    harness.handle(Event::Save(incarnation(1, 1))).ok(1).ok(1);
    assert_eq!(harness.operations(), ["Adopt g1", "SetEgress g1", "Checkpoint g1"]);
    harness.complete_checkpoint(1, Ok(Some(checkpoint(8))));

    assert_eq!(harness.seconds_until_operation(), Some(5));
}

/// Starts the volume 1, the sandboxes 2 and 3 that write to it, and the sandbox 4 that only reads it.
fn with_shared_volume() -> Harness {
    let mut harness = Harness::new();
    for number in 1..=4 {
        let (name, path, sub_path) = Default::default();
        let mount = VolumeMount { volume: sandbox(1), name, path, sub_path, read_only: number == 4 };
        let kind =
            if number == 1 { RecordKind::Volume } else { RecordKind::Sandbox { volumes: vec![mount] } };
        harness.running(number);
        Arc::make_mut(&mut harness.assignments.get_mut(&sandbox(number)).unwrap().spec).kind = kind;
        harness.set_policy(number, Some(INTERVAL), Some(checkpoint(1)));
    }
    harness
}

#[test]
fn a_volume_and_its_writers_are_checkpointed_and_reported_together() {
    let mut harness = with_shared_volume();

    harness.handle(Event::Save(incarnation(2, 1)));
    assert_eq!(harness.operations(), ["Checkpoint g1"; 3]);
    harness.complete_checkpoint(2, Ok(Some(checkpoint(2)))).complete_checkpoint(3, Ok(None));
    harness.handle(Event::Save(incarnation(3, 1)));
    assert_eq!((harness.operations(), harness.reports()), (vec![], vec![]), "the volume is still being read");

    harness.complete_checkpoint(1, Ok(Some(checkpoint(3))));
    let [ReportKind::CheckpointedJointly(reports)] = &harness.reports()[..] else {
        panic!("no joint report")
    };
    assert!(reports.iter().map(|report| report.sandbox_id).eq([2, 1].map(sandbox)));
    assert_eq!(harness.operations(), ["Checkpoint g1"; 3]);
}

#[test]
fn a_writer_whose_checkpoint_has_failed_does_not_hold_up_the_others() {
    let mut harness = with_shared_volume();
    harness.handle(Event::Save(incarnation(2, 1))).operations();

    harness.complete_checkpoint(3, Err(OperationError::Unreadable("too large".into())));
    assert_eq!(harness.reports(), [ReportKind::CheckpointFailed { reason: "too large".into() }]);
    harness.complete_checkpoint(1, Ok(None)).complete_checkpoint(2, Ok(Some(checkpoint(2))));
    assert!(matches!(harness.reports()[..], [ReportKind::CheckpointedJointly(_)]));

    harness.handle(Event::Save(incarnation(2, 1)));
    assert_eq!(harness.operations(), ["Checkpoint g1"; 2]);
}
