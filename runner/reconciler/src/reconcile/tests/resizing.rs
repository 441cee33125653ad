//! Tests for resizing sandboxes.

use super::*;

const LARGER: Resources = Resources { cpu: 2, memory_gib: 2, disk_gib: 1 };

fn resized(result: Result<(), String>) -> ReportKind {
    ReportKind::Resized { resources: LARGER, result }
}

impl Harness {
    fn request_resize(&mut self, number: u8, resources: Resources) -> &mut Harness {
        let assignment = self.assignments.get_mut(&sandbox(number)).unwrap();
        let mut spec = RunnerSpec::clone(&assignment.spec);
        spec.resources = resources;
        (assignment.spec, assignment.resizing) = (Arc::new(spec), true);
        self.sync()
    }

    fn record_resize(&mut self, number: u8) -> &mut Harness {
        self.assignments.get_mut(&sandbox(number)).unwrap().resizing = false;
        self.sync()
    }
}

#[test]
fn live_resize_runs_once_and_is_reported_until_recorded() {
    let mut harness = Harness::new();
    harness.running(1).request_resize(1, LARGER);
    assert_eq!(harness.operations(), ["Resize g1"]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));

    assert_eq!(harness.ok(1).reports(), [resized(Ok(()))]);
    assert_eq!(harness.advance(REPORT_RETRY_INTERVAL).reports(), [resized(Ok(()))]);
    harness.record_resize(1).advance(REPORT_RETRY_INTERVAL * 2);

    assert_eq!((harness.operations(), harness.reports()), (Vec::new(), Vec::new()));
}

#[test]
fn stopped_or_paused_sandbox_is_resized_before_running() {
    for desired in [Desired::Stopped, Desired::Paused] {
        let mut harness = Harness::new();
        harness.running(1).set_desired(1, desired).ok(1).operations();
        assert_eq!(harness.request_resize(1, LARGER).operations(), ["Resize g1"]);

        harness.set_desired(1, Desired::Running);
        assert_eq!(harness.operations(), Vec::<String>::new(), "the start waits for the resize");

        let next = if desired == Desired::Stopped { "Start g1" } else { "Resume g1" };
        assert_eq!(harness.ok(1).operations(), [next]);
    }
}

#[test]
fn failed_resize_is_reported_and_sandbox_keeps_serving() {
    let mut harness = Harness::new();
    harness.running(1).request_resize(1, LARGER).fails(1, OperationError::Permanent("no".into()));
    assert_eq!(harness.reports(), [resized(Err("no".into()))]);

    harness.advance(BACKOFF_MAX);

    assert_eq!(harness.operations(), ["Resize g1"], "it is not tried again");
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn transient_resize_failures_have_bounded_retries() {
    let mut harness = Harness::new();
    harness.running(1).request_resize(1, LARGER);
    for _ in 1..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("busy".into()));
        assert_eq!(harness.reports(), []);
        harness.advance(BACKOFF_MAX);
    }
    harness.fails(1, OperationError::Transient("busy".into())).advance(BACKOFF_MAX);

    assert_eq!(harness.reports().first(), Some(&resized(Err("busy".into()))));
    assert_eq!(harness.operations().len(), ATTEMPTS_MAX as usize);
}

#[test]
fn stale_resize_result_is_ignored() {
    let largest = Resources { cpu: 3, ..LARGER };
    let mut harness = Harness::new();
    harness.running(1).request_resize(1, LARGER).request_resize(1, largest);

    assert_eq!(harness.ok(1).reports(), []);
    assert_eq!(harness.operations(), ["Resize g1", "Resize g1"]);

    let report = ReportKind::Resized { resources: largest, result: Ok(()) };
    assert_eq!(harness.ok(1).reports(), [report]);
}

#[test]
fn restart_runs_only_pending_resizes() {
    let mut harness = Harness::with_existing(vec![found(1, 1, EXITED), found(2, 1, EXITED)]);
    harness.assign(1, 1, Desired::Stopped, Phase::Stopped).assign(2, 1, Desired::Stopped, Phase::Stopped);
    assert_eq!(harness.operations(), Vec::<String>::new());

    assert_eq!(harness.request_resize(2, LARGER).operations(), ["Resize g1"]);
}
