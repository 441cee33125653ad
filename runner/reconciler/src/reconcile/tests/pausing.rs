//! Tests for pause and resume.

use super::*;

fn nothing() -> Vec<String> {
    Vec::new()
}

impl Harness {
    fn paused(&mut self, number: u8) -> &mut Harness {
        self.running(number)
            .set_desired(number, Desired::Paused)
            .ok(number)
            .record_phase(number, Phase::Paused);
        self.actions.clear();
        self
    }
}

#[test]
fn paused_sandbox_is_reported_and_unreachable() {
    let mut harness = Harness::new();
    harness.running(1);

    harness.set_desired(1, Desired::Paused);
    assert_eq!(harness.operations(), ["Pause g1"]);
    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Pausing)]);
    harness.ok(1);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Paused)]);
    assert!(harness.core.reachable().all(|reachable| !reachable.serving));
    assert_eq!(harness.advance(BACKOFF_MAX).operations(), nothing());
}

#[test]
fn resumed_sandbox_serves_after_daemon_responds() {
    let mut harness = Harness::new();
    harness.paused(1);

    harness.set_desired(1, Desired::Running).ok(1);
    assert_eq!(harness.operations(), ["Resume g1", "Adopt g1"]);
    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Resuming)]);
    harness.ok(1);

    assert_eq!(harness.reports(), [ReportKind::Phase(Phase::Running)]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn lost_memory_causes_reported_cold_start() {
    let mut harness = Harness::new();
    harness.paused(1).set_desired(1, Desired::Running).record_phase(1, Phase::Resuming);

    harness.fails(1, OperationError::MemoryLost("another gVisor".into())).ok(1);

    assert_eq!(harness.operations(), ["Resume g1", "Start g1"]);
    let Some(ReportKind::ColdStarted { reason, .. }) = harness.reports().pop() else {
        panic!("no reason given")
    };
    assert!(reason.ends_with(": another gVisor"), "{reason}");
    assert_eq!(harness.record_phase(1, Phase::Running).reports(), [ReportKind::Phase(Phase::Running)]);
    assert!(harness.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn migrated_sandbox_restores_memory_or_cold_starts() {
    let arriving = || {
        let mut harness = Harness::new();
        harness.assign(1, 1, Desired::Stopped, Phase::Pending);
        harness.assignments.get_mut(&sandbox(1)).unwrap().memory = Some("memory".into());
        harness.set_desired(1, Desired::Running);
        harness
    };
    let mut harness = arriving();
    harness.ok(1).ok(1).ok(1);
    assert_eq!(harness.operations(), ["Recall g1", "Resume g1", "Adopt g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(Phase::Running)));

    let mut harness = arriving();
    harness.fails(1, OperationError::MemoryLost("another gVisor".into())).ok(1).ok(1);
    assert_eq!(harness.operations(), ["Recall g1", "SetEgress g1", "Start g1"]);
    assert!(matches!(harness.reports().last(), Some(ReportKind::ColdStarted { .. })));
}

#[test]
fn paused_sandbox_arrives_without_running() {
    let mut harness = Harness::new();
    harness.assign(1, 1, Desired::Stopped, Phase::Pending);
    harness.assignments.get_mut(&sandbox(1)).unwrap().memory = Some("memory".into());

    harness.set_desired(1, Desired::Paused).ok(1);

    assert_eq!(harness.operations(), ["Recall g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(Phase::Paused)));
}

/// Returns a node that has just started, and owns an evicted sandbox.
fn evicted(desired: Desired, phase: Phase, found: Vec<Found>) -> Harness {
    let mut earlier = Harness::new();
    let mut assignment = earlier.assign(1, 1, desired, phase).assignments[&sandbox(1)].clone();
    assignment.memory = (desired == Desired::Paused).then(|| "memory".into());
    assignment.is_evicted = true;
    let mut harness = Harness::with_existing(found);
    harness.assignments.insert(sandbox(1), assignment);
    harness.sync();
    harness
}

#[test]
fn evicted_sandbox_is_created_only_when_it_must_run() {
    for (desired, phase, operation) in
        [(Desired::Paused, Phase::Paused, "Recall g1"), (Desired::Stopped, Phase::Stopped, "Create g1")]
    {
        let mut harness = evicted(desired, Phase::Lost, Vec::new());
        harness.advance(LIST_INTERVAL);
        assert_eq!(
            (harness.operations(), harness.reports().pop()),
            (nothing(), Some(ReportKind::Phase(phase)))
        );

        assert_eq!(harness.set_desired(1, Desired::Running).operations(), [operation]);
    }
}

#[test]
fn evicted_sandbox_waits_for_disk_space_and_gets_its_current_identity() {
    let mut harness = evicted(Desired::Paused, Phase::Paused, Vec::new());
    harness.set_desired(1, Desired::Running);
    for _ in 0..2 * ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("the disk is full".into())).operations();
        harness.advance(BACKOFF_MIN);
    }

    harness.ok(1).ok(1).ok(1);

    assert_eq!(harness.operations(), ["Recall g1", "Resume g1", "Adopt g1", "Identify g1"]);
}

#[test]
fn half_created_evicted_sandbox_is_not_started_without_its_memory() {
    let stopped = found(1, 1, FoundState::Stopped { exit_code: None });
    let mut harness = evicted(Desired::Paused, Phase::Paused, vec![stopped]);

    assert_eq!(harness.set_desired(1, Desired::Running).operations(), ["Recall g1"]);
}

#[test]
fn evicted_sandbox_is_created_for_a_capture_and_stays_paused() {
    let mut harness = evicted(Desired::Paused, Phase::Paused, Vec::new());

    harness.request_capture(1, 1).fails(1, OperationError::Transient("the disk is full".into()));
    assert_eq!(harness.operations(), ["Recall g1"]);
    harness.advance(BACKOFF_MIN).ok(1);

    assert_eq!(
        (harness.operations(), harness.reports()),
        (vec!["Recall g1".into(), "Capture g1".into()], vec![])
    );
}

#[test]
fn stop_or_delete_cancels_pause() {
    for desired in [Desired::Stopped, Desired::Deleted] {
        let mut harness = Harness::new();
        harness.running(1).set_desired(1, Desired::Paused).set_desired(1, desired);

        assert_eq!(harness.operations(), ["Pause g1", "Cancel"]);
    }
}

#[test]
fn paused_sandbox_is_stopped_or_removed_without_resume() {
    let mut harness = Harness::new();
    harness.paused(1).set_desired(1, Desired::Stopped).ok(1);
    assert_eq!(harness.operations(), ["Stop g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(Phase::Stopped)));

    let mut harness = Harness::new();
    harness.paused(1).set_desired(1, Desired::Deleted);
    assert_eq!(harness.operations(), ["Remove g1"]);
}

#[test]
fn paused_container_is_adopted_without_report() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Paused)]);

    harness.assign(1, 1, Desired::Paused, Phase::Paused).advance(LIST_INTERVAL);

    assert_eq!((harness.operations(), harness.reports()), (nothing(), vec![]));
    assert_eq!(harness.set_desired(1, Desired::Running).ok(1).operations(), ["SetEgress g1", "Resume g1"]);
}

#[test]
fn pause_and_resume_continue_after_restart() {
    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Running)]);
    harness.assign(1, 1, Desired::Paused, Phase::Pausing);
    assert_eq!(harness.operations(), ["Pause g1"]);

    let mut harness = Harness::with_existing(vec![found(1, 1, FoundState::Paused)]);
    harness.assign(1, 1, Desired::Running, Phase::Resuming).ok(1).ok(1);
    assert_eq!(harness.operations(), ["SetEgress g1", "Resume g1", "Adopt g1"]);
    assert_eq!(harness.ok(1).reports(), [ReportKind::Phase(Phase::Running)]);
}

#[test]
fn paused_sandbox_found_exited_fails_and_can_restart() {
    for phase in [Phase::Paused, Phase::Pausing] {
        let mut harness = Harness::with_existing(vec![found(1, 1, EXITED)]);

        harness.assign(1, 1, Desired::Paused, phase);
        assert_eq!(harness.operations(), nothing());
        assert_eq!(harness.reports(), [ReportKind::Phase(failed(MEMORY_LOST))]);

        assert_eq!(harness.set_desired(1, Desired::Running).ok(1).operations(), ["SetEgress g1", "Start g1"]);
    }
    let mut harness = Harness::with_existing(vec![found(1, 1, EXITED)]);
    harness.assign(1, 1, Desired::Running, Phase::Resuming);
    assert_eq!(harness.reports(), [ReportKind::Phase(failed(MEMORY_LOST))]);
}

#[test]
fn killed_paused_sandbox_is_reported() {
    let mut harness = Harness::new();
    harness.paused(1);

    harness.exits(1, Exit { code: Some(137), out_of_memory: false, kernel_panic: false });

    let killed = ReportKind::Phase(failed("the sandbox was killed (exit code 137)"));
    assert_eq!((harness.reports(), harness.operations()), (vec![killed], nothing()));
}

#[test]
fn failed_pause_is_reported_and_sandbox_can_resume() {
    let mut harness = Harness::new();
    harness.running(1).set_desired(1, Desired::Paused);

    for _ in 0..ATTEMPTS_MAX {
        harness.fails(1, OperationError::Transient("busy".into())).advance(BACKOFF_MAX);
    }
    assert_eq!(harness.operations(), ["Pause g1"; ATTEMPTS_MAX as usize]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("busy"))));

    harness.set_desired(1, Desired::Running).ok(1).ok(1);
    assert_eq!(harness.operations(), ["Resume g1", "Adopt g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(Phase::Running)));
}

#[test]
fn failed_resume_keeps_memory_for_next_start() {
    let mut harness = Harness::new();
    harness.paused(1).set_desired(1, Desired::Running);
    let fail = |harness: &mut Harness| {
        for _ in 0..ATTEMPTS_MAX {
            harness.fails(1, OperationError::Transient("no room".into())).advance(BACKOFF_MAX);
        }
    };

    fail(&mut harness);
    assert_eq!(harness.ok(1).operations(), ["Resume g1", "Resume g1", "Resume g1", "Pause g1"]);
    assert_eq!(harness.reports().last(), Some(&ReportKind::Phase(failed("no room"))));
    assert_eq!(harness.advance(BACKOFF_MAX).operations(), nothing());
    harness.set_desired(1, Desired::Running).ok(1).ok(1);
    assert_eq!(harness.operations(), ["Resume g1", "Adopt g1"]);

    // An exited sandbox can be neither resumed nor paused.
    harness.set_desired(1, Desired::Paused).ok(1).set_desired(1, Desired::Running).operations();
    fail(&mut harness);
    fail(&mut harness);
    assert_eq!(harness.ok(1).operations().last().unwrap(), "Stop g1");
    assert_eq!(harness.set_desired(1, Desired::Running).ok(1).operations(), ["Start g1"]);
}

#[test]
fn external_freeze_or_thaw_is_reverted() {
    let mut harness = Harness::new();
    harness.running(1).paused(2).advance(LIST_INTERVAL).actions.clear();

    let listed = vec![found(1, 1, FoundState::Paused), found(2, 1, FoundState::Running)];
    harness.handle(Event::Listed(Some(listed)));

    assert_eq!(harness.operations(), ["Resume g1", "Pause g1"]);
}
