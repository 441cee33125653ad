//! Tests for fencing and migration.

use super::*;

#[test]
fn fenced_node_stops_serving_reporting_and_reconciling() {
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(true));
    assert!(harness.core.reachable().all(|reachable| !reachable.serving && reachable.is_recovering));

    harness.set_desired(1, Desired::Stopped).place(2).advance(Duration::from_secs(60));

    assert_eq!((harness.operations(), harness.reports()), (vec![], vec![]));
}

#[test]
fn unfence_resumes_assigned_and_removes_unassigned() {
    let mut harness = Harness::new();
    harness.running(1).running(2).handle(Event::Fenced(true));

    // Sandbox 2 has failed over to another node.
    harness.unassign(2).handle(Event::Fenced(false));

    assert_eq!(harness.operations(), ["Remove g1", "Resume g1"]);
    harness.ok(1);
    assert_eq!(harness.operations(), ["Adopt g1"], "the daemon may have exited");
    harness.ok(1);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(harness.reports(), [], "fencing is not reported");
}

#[test]
fn unfence_event_alone_resumes_sandboxes() {
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(false));

    assert_eq!(harness.operations(), ["Resume g1"]);
}

#[test]
fn sandbox_fenced_before_adoption_is_resumed() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.handle(Event::Fenced(true)).assign(1, 1, Desired::Running, Phase::Running);
    assert_eq!(harness.operations(), Vec::<String>::new());

    harness.handle(Event::Fenced(false));
    assert_eq!(harness.operations(), ["SetEgress g1"]);
    harness.ok(1).ok(1).ok(1);

    assert_eq!(harness.operations(), ["Resume g1", "Adopt g1"]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(harness.reports(), [], "fencing is not reported");
}

#[test]
fn operation_interrupted_by_fence_is_retried() {
    let timeout = || OperationError::Transient("the sandbox's daemon did not respond in time".into());
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(false)).ok(1);
    assert_eq!(harness.operations(), ["Resume g1", "Adopt g1"]);

    for _ in 0..ATTEMPTS_MAX {
        harness.handle(Event::Fenced(true)).handle(Event::Fenced(false)).fails(1, timeout()).ok(1);
        assert_eq!(harness.operations(), ["Cancel", "Resume g1", "Adopt g1"]);
    }

    harness.ok(1);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(harness.reports(), []);
}

#[test]
fn adoption_that_waits_for_a_frozen_daemon_does_not_delay_the_resume() {
    // A restarted node begins to adopt its sandboxes before it finds that it has no lease.
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.assign(1, 1, Desired::Running, Phase::Running);
    harness.handle(Event::Fenced(true)).handle(Event::Fenced(false));
    assert_eq!(harness.operations(), ["Adopt g1", "Cancel"]);

    harness.fails(1, OperationError::Cancelled).ok(1).ok(1).ok(1);

    assert_eq!(harness.operations(), ["SetEgress g1", "Resume g1", "Adopt g1"]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn daemon_that_a_fence_has_starved_is_resumed_without_a_delay() {
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(false)).ok(1);
    assert_eq!(harness.operations(), ["Resume g1", "Adopt g1"]);

    harness.handle(Event::Fenced(true)).fails(1, OperationError::DaemonStarved).handle(Event::Fenced(false));

    assert_eq!(harness.operations(), ["Resume g1"]);
}

#[test]
fn lease_error_before_fence_event_is_not_a_failure() {
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(false));
    for _ in 0..ATTEMPTS_MAX * 2 {
        assert_eq!(harness.operations(), ["Resume g1"]);
        harness.fails(1, OperationError::LeaseExpired).advance(Duration::from_secs(1));
    }

    harness.handle(Event::Fenced(true)).handle(Event::Fenced(false)).ok(1).ok(1).ok(1);

    assert!(harness.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(harness.reports(), []);
}

#[test]
fn pause_requested_during_fence_runs_afterwards() {
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(true)).set_desired(1, Desired::Paused);

    harness.handle(Event::Fenced(false)).ok(1);

    assert_eq!(harness.operations(), ["Resume g1", "Pause g1"]);
}

#[test]
fn exempt_sandbox_serves_while_fenced() {
    let mut harness = Harness::new();
    harness.running(1);
    harness.assignments.get_mut(&sandbox(1)).unwrap().is_fence_exempt = true;
    harness.sync();

    for fenced in [true, false] {
        harness.handle(Event::Fenced(fenced));
        assert!(harness.core.reachable().all(|reachable| reachable.serving), "fenced: {fenced}");
    }

    assert_eq!(harness.operations(), Vec::<String>::new());
}

#[test]
fn migrating_sandbox_is_untouched_and_resumes_on_cancel() {
    let migrating = |is_migrating| Event::Migrating { incarnation: incarnation(1, 1), is_migrating };
    let mut harness = Harness::new();
    harness.running(1).handle(migrating(true)).advance(Duration::from_secs(60));
    assert!(harness.core.reachable().all(|reachable| !reachable.serving && reachable.is_recovering));
    assert_eq!((harness.operations(), harness.reports()), (vec![], vec![]));

    harness.handle(migrating(false));
    assert_eq!(harness.operations(), ["Resume g1"]);
    harness.ok(1).ok(1).handle(migrating(true)).operations();
    harness.unassign(1);
    assert_eq!(harness.operations(), ["Remove g1"], "another node has it");
}

#[test]
fn paused_sandbox_stays_paused_after_fence() {
    let mut harness = Harness::new();
    harness.running(1).set_desired(1, Desired::Paused).ok(1).record_phase(1, Phase::Paused).operations();

    harness.handle(Event::Fenced(true)).handle(Event::Fenced(false));

    assert_eq!(harness.operations(), Vec::<String>::new());
}

#[test]
fn a_superseded_sandbox_is_neither_resumed_nor_removed_until_it_is_released() {
    let mut harness = Harness::new();
    harness.running(1).handle(Event::Fenced(true));

    let superseded = [incarnation(1, 1)].into();
    harness.handle(Event::Assignments(Assignments { placed: Vec::new(), superseded }));
    harness.handle(Event::Fenced(false)).advance(2 * ORPHAN_GRACE);
    assert_eq!(harness.operations(), Vec::<String>::new());

    assert_eq!(harness.unassign(1).operations(), ["Remove g1"]);
}
