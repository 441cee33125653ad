//! Tests for resizing sandboxes.

use super::*;

const MORE: Resources = Resources { cpu: 2, memory_gib: 2, disk_gib: 1 };

fn resized(result: Result<(), String>) -> ReportKind {
    ReportKind::Resized { resources: MORE, result }
}

impl World {
    fn resizes(&mut self, number: u8, resources: Resources) -> &mut World {
        let assignment = self.wanted.get_mut(&sandbox(number)).unwrap();
        let mut spec = SandboxSpec::clone(&assignment.spec);
        spec.resources = resources;
        (assignment.spec, assignment.resizing) = (Arc::new(spec), true);
        self.tell()
    }

    fn is_resized(&mut self, number: u8) -> &mut World {
        self.wanted.get_mut(&sandbox(number)).unwrap().resizing = false;
        self.tell()
    }
}

#[test]
fn a_running_sandbox_is_resized_once_serves_meanwhile_and_says_so_until_it_is_recorded() {
    let mut world = World::new();
    world.running(1).resizes(1, MORE);
    assert_eq!(world.operations(), ["Resize g1"]);
    assert!(world.core.reachable().all(|reachable| reachable.serving));

    assert_eq!(world.ok(1).reports(), [resized(Ok(()))]);
    assert_eq!(world.later(REPORT_AGAIN_AFTER).reports(), [resized(Ok(()))]);
    world.is_resized(1).later(REPORT_AGAIN_AFTER * 2);

    assert_eq!((world.operations(), world.reports()), (Vec::new(), Vec::new()));
}

#[test]
fn what_rests_is_resized_as_it_rests_and_before_it_runs_again() {
    for at_rest in [Desired::Stopped, Desired::Paused] {
        let mut world = World::new();
        world.running(1).wish(1, at_rest).ok(1).operations();
        assert_eq!(world.resizes(1, MORE).operations(), ["Resize g1"]);

        world.wish(1, Desired::Running);
        assert_eq!(world.operations(), Vec::<String>::new(), "the start waits for the resize");

        let then = if at_rest == Desired::Stopped { "Start g1" } else { "Resume g1" };
        assert_eq!(world.ok(1).operations(), [then]);
    }
}

#[test]
fn a_sandbox_that_cannot_be_resized_goes_on_and_the_reason_is_said() {
    let mut world = World::new();
    world.running(1).resizes(1, MORE).fails(1, OperationError::Final("no".into()));
    assert_eq!(world.reports(), [resized(Err("no".into()))]);

    world.later(BACKOFF_MAX);

    assert_eq!(world.operations(), ["Resize g1"], "it is not tried again");
    assert!(world.core.reachable().all(|reachable| reachable.serving));
}

#[test]
fn what_may_pass_is_tried_again_a_bounded_number_of_times() {
    let mut world = World::new();
    world.running(1).resizes(1, MORE);
    for _ in 1..ATTEMPTS_MAX {
        world.fails(1, OperationError::Passing("busy".into()));
        assert_eq!(world.reports(), []);
        world.later(BACKOFF_MAX);
    }
    world.fails(1, OperationError::Passing("busy".into())).later(BACKOFF_MAX);

    assert_eq!(world.reports().first(), Some(&resized(Err("busy".into()))));
    assert_eq!(world.operations().len(), ATTEMPTS_MAX as usize);
}

#[test]
fn a_newer_size_is_not_answered_by_an_older_ones_end() {
    let even_more = Resources { cpu: 3, ..MORE };
    let mut world = World::new();
    world.running(1).resizes(1, MORE).resizes(1, even_more);

    assert_eq!(world.ok(1).reports(), []);
    assert_eq!(world.operations(), ["Resize g1", "Resize g1"]);

    let answer = ReportKind::Resized { resources: even_more, result: Ok(()) };
    assert_eq!(world.ok(1).reports(), [answer]);
}

#[test]
fn a_node_that_starts_again_resizes_only_what_it_has_not_answered() {
    let mut world = World::finding(vec![found(1, 1, EXITED), found(2, 1, EXITED)]);
    world.wanted(1, 1, Desired::Stopped, Phase::Stopped).wanted(2, 1, Desired::Stopped, Phase::Stopped);
    assert_eq!(world.operations(), Vec::<String>::new());

    assert_eq!(world.resizes(2, MORE).operations(), ["Resize g1"]);
}
