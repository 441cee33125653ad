//! Tests for egress rule updates.

use super::*;

fn nothing() -> Vec<String> {
    Vec::new()
}

impl Harness {
    fn allow_cidr(&mut self, number: u8, cidr: &str) -> &mut Harness {
        let assignment = self.assignments.get_mut(&sandbox(number)).unwrap();
        let mut spec = RunnerSpec::clone(&assignment.spec);
        spec.egress.cidrs = vec![cidr.to_owned()];
        assignment.spec = Arc::new(spec);
        self.sync()
    }
}

#[test]
fn update_is_applied_once_while_serving() {
    let mut harness = Harness::new();
    harness.running(1).allow_cidr(1, "10.0.0.0/8");
    assert_eq!(harness.operations(), ["SetEgress g1"]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving), "the sandbox keeps serving");

    harness.ok(1).sync();

    assert_eq!((harness.operations(), harness.reports()), (nothing(), vec![]));
}

#[test]
fn concurrent_update_is_applied_next() {
    let mut harness = Harness::new();
    harness.running(1).allow_cidr(1, "10.0.0.0/8").allow_cidr(1, "10.1.0.0/16");
    assert_eq!(harness.operations(), ["SetEgress g1"]);

    assert_eq!(harness.ok(1).operations(), ["SetEgress g1"]);
    assert_eq!(harness.ok(1).operations(), nothing());
}

#[test]
fn update_is_applied_before_start_or_resume() {
    for desired in [Desired::Stopped, Desired::Paused] {
        let mut harness = Harness::new();
        harness.running(1).set_desired(1, desired).ok(1).allow_cidr(1, "10.0.0.0/8").operations();

        harness.set_desired(1, Desired::Running).ok(1);

        let next = if desired == Desired::Stopped { "Start g1" } else { "Resume g1" };
        assert_eq!(harness.operations(), ["SetEgress g1", next]);
    }
}

#[test]
fn rules_are_reapplied_after_adoption() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);

    harness.assign(1, 1, Desired::Running, Phase::Running).ok(1);

    assert_eq!(harness.operations(), ["Adopt g1", "SetEgress g1"]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn failed_update_is_retried_then_stops_sandbox() {
    let mut harness = Harness::new();
    harness.running(1).allow_cidr(1, "10.0.0.0/8");

    harness.fails(1, OperationError::Transient("busy".into())).advance(BACKOFF_MIN);
    assert_eq!(harness.operations(), ["SetEgress g1", "SetEgress g1"]);
    harness.fails(1, OperationError::Transient("busy".into())).advance(BACKOFF_MAX);
    harness.fails(1, OperationError::Transient("busy".into())).advance(BACKOFF_MAX);

    assert_eq!(harness.operations(), ["SetEgress g1", "Stop g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("busy"))));
}

#[test]
fn exit_during_update_is_reported() {
    let mut harness = Harness::new();
    harness
        .running(1)
        .allow_cidr(1, "10.0.0.0/8")
        .exits(1, Exit { code: Some(1), out_of_memory: false, kernel_panic: false });

    harness.fails(1, OperationError::Transient("the sandbox stopped running".into()));

    let ended = failed("the sandbox exited unexpectedly (exit code 1)");
    assert_eq!(harness.reports(), [ReportKind::Phase(ended)]);
    assert_eq!(harness.advance(BACKOFF_MAX).operations(), ["SetEgress g1"]);
}
