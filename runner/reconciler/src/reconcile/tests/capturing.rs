//! Tests for capturing disks as images.

use super::*;
use crate::assignment::{CaptureRequest, Captured};

fn capture_result() -> Captured {
    Captured {
        disk: CommittedImage { reference: "atoll.internal/o/s@sha256:1".into(), bytes: 5 },
        mark: Some(1),
        taken_at_ms: 1,
        memory: None,
    }
}

fn nothing() -> Vec<String> {
    Vec::new()
}

fn captured(number: u64) -> ReportKind {
    ReportKind::Captured { number, result: Ok(capture_result()) }
}

impl Harness {
    pub(super) fn request_capture(&mut self, number: u8, capture: u64) -> &mut Harness {
        let request = CaptureRequest {
            number: capture,
            name: "atoll.internal/o/s".into(),
            with_memory: false,
            last: None,
            restore_point_ms: 0,
            format: atoll_runtime::LayerFormat::Patches,
        };
        self.assignments.get_mut(&sandbox(number)).unwrap().capture = Some(request);
        self.sync()
    }

    fn clear_capture(&mut self, number: u8) -> &mut Harness {
        self.assignments.get_mut(&sandbox(number)).unwrap().capture = None;
        self.sync()
    }

    fn complete_capture(&mut self, number: u8, result: Result<Captured, OperationError>) -> &mut Harness {
        let incarnation = incarnation(number, 1);
        let operation_id =
            *self.core.operations.iter().find(|(_, target)| **target == incarnation).unwrap().0;
        self.handle(Event::Captured { operation_id, result })
    }

    fn stopped(&mut self, number: u8) -> &mut Harness {
        self.running(number)
            .set_desired(number, Desired::Stopped)
            .ok(number)
            .record_phase(number, Phase::Stopped);
        self.actions.clear();
        self
    }

    /// Stops a sandbox while its image is being fetched.
    fn stopped_without_disk(&mut self, number: u8) -> &mut Harness {
        self.place(number).fails(number, OperationError::ImageMissing).set_desired(number, Desired::Stopped);
        self.fails(number, OperationError::Cancelled).record_phase(number, Phase::Stopped);
        self.actions.clear();
        self
    }

    fn quiesce_modes(&self) -> Vec<Quiesce> {
        let mode = |action: &Action| match action {
            Action::Begin { operation: Operation::Capture { mode, .. }, .. } => Some(*mode),
            _ => None,
        };
        self.actions.iter().filter_map(mode).collect()
    }
}

fn transient_error() -> OperationError {
    OperationError::Transient("disk full".into())
}

#[test]
fn running_sandbox_stays_reachable_during_capture() {
    let mut harness = Harness::new();
    harness.running(1).request_capture(1, 1);
    assert_eq!(harness.quiesce_modes(), [Quiesce::ByFreezing]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));

    harness.complete_capture(1, Ok(capture_result()));

    assert_eq!(harness.reports(), [captured(1)]);
    assert_eq!(harness.operations(), ["Capture g1"]);
    assert_eq!(harness.clear_capture(1).advance(BACKOFF_MAX).operations(), nothing());
}

#[test]
fn stopped_or_paused_sandbox_is_captured_without_freezing() {
    for desired in [Desired::Stopped, Desired::Paused] {
        let mut harness = Harness::new();
        harness.running(1).set_desired(1, desired).ok(1).actions.clear();

        harness.request_capture(1, 1);

        assert_eq!(harness.quiesce_modes(), [Quiesce::Already], "{desired:?}");
    }
}

#[test]
fn failed_capture_resumes_sandbox_and_retries() {
    let mut harness = Harness::new();
    harness.running(1).request_capture(1, 1).complete_capture(1, Err(transient_error()));

    assert_eq!(harness.operations(), ["Capture g1", "Resume g1"]);
    harness.ok(1).ok(1);
    assert_eq!(harness.operations(), ["Adopt g1", "Capture g1"]);
    harness.complete_capture(1, Ok(capture_result()));

    assert!(harness.reports().contains(&captured(1)));
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn exhausted_capture_retries_do_not_fail_sandbox() {
    let mut harness = Harness::new();
    harness.stopped(1).request_capture(1, 1);

    for _ in 0..ATTEMPTS_MAX {
        harness.complete_capture(1, Err(transient_error())).advance(BACKOFF_MAX);
    }

    let report = ReportKind::Captured { number: 1, result: Err("disk full".into()) };
    assert!(harness.reports().contains(&report));
    assert_eq!(harness.operations(), ["Capture g1", "Capture g1", "Capture g1"]);
    harness.set_desired(1, Desired::Running);
    assert_eq!(harness.operations(), ["Start g1"]);
}

#[test]
fn result_is_resent_until_request_is_cleared() {
    let mut harness = Harness::new();
    harness.stopped(1).request_capture(1, 1).complete_capture(1, Ok(capture_result()));
    assert_eq!(harness.reports(), [captured(1)]);

    harness.advance(REPORT_RETRY_INTERVAL);
    assert_eq!(harness.reports(), [captured(1)]);

    harness.clear_capture(1).advance(REPORT_RETRY_INTERVAL);
    assert_eq!(harness.reports(), []);
}

#[test]
fn newer_request_triggers_another_capture() {
    let mut harness = Harness::new();
    harness.running(1).request_capture(1, 1).request_capture(1, 2).complete_capture(1, Ok(capture_result()));

    assert_eq!(harness.operations(), ["Capture g1", "Capture g1"]);
    harness.complete_capture(1, Ok(capture_result()));

    assert_eq!(harness.reports(), [captured(1), captured(2)]);
}

#[test]
fn desired_state_change_cancels_capture() {
    let mut harness = Harness::new();
    harness.running(1).request_capture(1, 1).set_desired(1, Desired::Stopped);
    assert_eq!(harness.operations(), ["Capture g1", "Cancel"]);
    harness.complete_capture(1, Err(OperationError::Cancelled));
    assert_eq!(harness.operations(), ["Stop g1"]);
    harness.ok(1);
    assert_eq!(harness.operations(), ["Capture g1"], "the capture is retried after the stop");

    let mut harness = Harness::new();
    harness.running(1).request_capture(1, 1).set_desired(1, Desired::Deleted);
    harness.complete_capture(1, Err(OperationError::Cancelled));
    assert_eq!(harness.operations(), ["Capture g1", "Cancel", "Remove g1"]);
}

#[test]
fn exit_during_capture_is_reported_without_resume() {
    let mut harness = Harness::new();
    harness
        .running(1)
        .request_capture(1, 1)
        .exits(1, Exit { code: Some(137), out_of_memory: true, kernel_panic: false });

    harness.complete_capture(1, Err(transient_error()));

    assert!(matches!(harness.reports().first(), Some(ReportKind::Phase(Phase::Failed { .. }))));
    assert_eq!(harness.operations(), ["Capture g1"]);
    assert_eq!(harness.advance(BACKOFF_MAX).operations(), ["Capture g1"], "the disk still exists");
}

#[test]
fn capture_interrupted_by_restart_is_retried_after_resume() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Paused)]);

    harness.assign(1, 1, Desired::Running, Phase::Running).request_capture(1, 1);
    let first = harness.operations();
    assert!(first == ["SetEgress g1"] || first == ["Resume g1"], "{first:?}");
    let mut following = Vec::new();
    for _ in 0..3 {
        if harness.core.slots[&incarnation(1, 1)].operation.as_ref().is_some_and(|o| o.kind != Kind::Capture)
        {
            following.extend(harness.ok(1).operations());
        }
    }

    assert_eq!(following.last().map(String::as_str), Some("Capture g1"), "{following:?}");
}

#[test]
fn archived_disk_is_removed_only_after_capture_is_recorded() {
    let mut harness = Harness::new();
    harness.stopped(1);
    let assignment = harness.assignments.get_mut(&sandbox(1)).unwrap();
    (assignment.desired, assignment.phase) = (Desired::Archived, Phase::Archiving);
    assignment.desired_version += 1;
    harness.request_capture(1, 1);
    assert_eq!(harness.operations(), ["Capture g1"]);
    harness.complete_capture(1, Ok(capture_result())).advance(BACKOFF_MAX);
    assert_eq!(harness.operations(), nothing(), "nothing is removed before the record has the checkpoint");
    harness.reports();

    harness.clear_capture(1);
    assert_eq!(harness.operations(), ["Remove g1"]);
    harness.ok(1);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Archived)]);
    harness.unassign(1);
    assert_eq!(harness.advance(BACKOFF_MAX).operations(), nothing());
}

#[test]
fn disk_that_never_existed_is_created_for_a_capture() {
    let mut harness = Harness::new();
    harness.stopped_without_disk(1).request_capture(1, 1).ok(1);
    harness.fails(1, transient_error()).advance(BACKOFF_MAX).ok(1);

    harness.complete_capture(1, Ok(capture_result()));

    assert_eq!(harness.reports(), [captured(1)], "the sandbox stays stopped");
    assert_eq!(harness.operations(), ["Provide g1", "Create g1", "Create g1", "Capture g1"]);
}

#[test]
fn disk_that_cannot_be_created_fails_only_the_capture() {
    let mut harness = Harness::new();
    harness.stopped_without_disk(1).request_capture(1, 1);

    harness.fails(1, OperationError::Permanent("no replica".into()));

    assert_eq!(harness.reports(), [ReportKind::Captured { number: 1, result: Err("no replica".into()) }]);
    assert_eq!(harness.operations(), ["Provide g1"]);
}

#[test]
fn lost_disk_is_not_created_again_for_a_capture() {
    let mut harness = Harness::new();
    harness.assign(1, 1, Desired::Running, Phase::Running).set_desired(1, Desired::Stopped);

    assert_eq!(harness.request_capture(1, 1).operations(), nothing());
}

#[test]
fn capture_of_missing_disk_fails() {
    let mut harness = Harness::new();
    harness.assign(1, 1, Desired::Archived, Phase::Archiving).request_capture(1, 1);

    let reports = harness.reports();

    let gone = |kind: &ReportKind| matches!(kind, ReportKind::Captured { number: 1, result: Err(_) });
    assert!(reports.iter().any(gone), "{reports:?}");
}

#[test]
fn capture_request_times_out() {
    let mut harness = Harness::new();
    harness.place(1).request_capture(1, 1);
    harness.fails(1, transient_error());

    harness.advance(CAPTURE_REQUEST_TIMEOUT);
    harness.complete(incarnation(1, 1), Err(OperationError::Permanent("bad image".into())));

    let is_failure = |kind: &ReportKind| matches!(kind, ReportKind::Captured { result: Err(_), .. });
    assert!(harness.reports().iter().any(is_failure));
}

#[test]
fn restored_sandbox_is_created_after_runner_restart() {
    let mut harness = Harness::new();
    let assignment = Assignment {
        sandbox_id: sandbox(1),
        generation: Generation(2),
        spec: spec(),
        desired: Desired::Running,
        desired_version: 4,
        phase: Phase::Starting,
        created_at_version: 4,
        capture: None,
        checkpoint: None,
        resizing: false,
        memory: None,
        is_evicted: false,
        is_fence_exempt: false,
        origin: Origin::Requested,
    };
    harness.assignments.insert(sandbox(1), assignment);
    assert_eq!(harness.sync().operations(), ["Create g2"]);
}
