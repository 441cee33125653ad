use atoll_api::sandbox::RecordKind;

use super::*;

/// Returns a node that has rebooted while it ran a sandbox with this specification.
fn rebooted(policy: AfterRestart, state: FoundState, spec: &RunnerSpec) -> Harness {
    rebooted_in(Desired::Running, Phase::Running, policy, state, spec)
}

fn rebooted_in(
    desired: Desired,
    phase: Phase,
    policy: AfterRestart,
    state: FoundState,
    spec: &RunnerSpec,
) -> Harness {
    let mut assignments = std::mem::take(&mut Harness::new().assign(1, 1, desired, phase).assignments);
    assignments.get_mut(&sandbox(1)).unwrap().spec = Arc::new(spec.clone());
    let fresh = Harness::with_existing(vec![found(1, 1, state)]);
    let mut harness = Harness { core: fresh.core.after_restart(policy), assignments, ..fresh };
    harness.sync();
    harness
}

#[test]
fn the_policy_decides_which_sandboxes_restart() {
    let plain = RunnerSpec { entrypoint: Vec::new(), ..(*spec()).clone() };
    let server = RunnerSpec { entrypoint: vec!["server".into()], ..plain.clone() };
    let volume = RunnerSpec { kind: RecordKind::Volume, ..plain.clone() };
    let table = [
        (AfterRestart::Auto, &plain, false),
        (AfterRestart::Auto, &server, true),
        (AfterRestart::default(), &plain, true),
        (AfterRestart::Stop, &server, false),
        (AfterRestart::Stop, &volume, true),
    ];
    for (policy, spec, restarts) in table {
        let mut harness = rebooted(policy, EXITED, spec);
        if restarts {
            let report = harness.record_phase(1, Phase::Starting).ok(1).ok(1).reports().pop();
            assert!(matches!(
                report,
                Some(ReportKind::ColdStarted { cause: TerminationReason::NodeRestarted, .. })
            ));
        } else {
            assert!(matches!(harness.reports()[..], [ReportKind::Interrupted { .. }]), "{policy:?}");
        }
    }
}

/// A request wakes a stopped sandbox, but not a failed one.
#[test]
fn a_pause_whose_memory_was_not_saved_ends_as_a_stop() {
    for phase in [Phase::Pausing, Phase::Paused, Phase::Lost] {
        let mut harness =
            rebooted_in(Desired::Paused, phase.clone(), AfterRestart::default(), EXITED, &spec());

        assert!(matches!(harness.reports()[..], [ReportKind::Interrupted { .. }]), "{phase:?}");
    }
}

#[test]
fn saved_processes_resume() {
    let mut harness = rebooted(AfterRestart::Auto, FoundState::Paused, &spec());

    assert_eq!(harness.ok(1).ok(1).operations(), ["SetEgress g1", "Resume g1", "Adopt g1"]);
}
