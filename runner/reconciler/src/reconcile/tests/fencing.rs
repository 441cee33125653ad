//! Tests for fencing and migration.

use super::*;

#[test]
fn a_fenced_node_serves_says_and_does_nothing() {
    let mut world = World::new();
    world.running(1).handle(Event::Fenced(true));
    assert!(world.core.reachable().all(|reachable| !reachable.serving && reachable.is_returning));

    world.wish(1, Desired::Stopped).placed(2).later(Duration::from_secs(60));

    assert_eq!((world.operations(), world.reports()), (vec![], vec![]));
}

#[test]
fn what_is_still_its_own_goes_on_and_the_rest_is_removed() {
    let mut world = World::new();
    world.running(1).running(2).handle(Event::Fenced(true));

    // Sandbox 2 has failed over to another node.
    world.unwanted(2).handle(Event::Fenced(false));

    assert_eq!(world.operations(), ["Remove g1", "Resume g1"]);
    world.ok(1);
    assert_eq!(world.operations(), ["Adopt g1"], "the daemon may have exited");
    world.ok(1);
    assert!(world.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(world.reports(), [], "fencing is not reported");
}

#[test]
fn the_end_of_a_fence_is_enough_to_resume_what_it_froze() {
    let mut world = World::new();
    world.running(1).handle(Event::Fenced(false));

    assert_eq!(world.operations(), ["Resume g1"]);
}

#[test]
fn one_that_was_frozen_before_this_process_had_reached_it_goes_on() {
    let mut world = World::finding(vec![found(1, 1, FoundState::Running)]);
    world.handle(Event::Fenced(true)).wanted(1, 1, Desired::Running, Phase::Running);
    assert_eq!(world.operations(), Vec::<String>::new());

    world.handle(Event::Fenced(false));
    assert_eq!(world.operations(), ["SetEgress g1"]);
    world.ok(1).ok(1).ok(1);

    assert_eq!(world.operations(), ["Resume g1", "Adopt g1"]);
    assert!(world.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(world.reports(), [], "fencing is not reported");
}

#[test]
fn what_a_fence_broke_off_is_done_again_and_is_no_failure() {
    let silent = || OperationError::Passing("the sandbox's daemon did not respond in time".into());
    let mut world = World::new();
    world.running(1).handle(Event::Fenced(false)).ok(1);
    assert_eq!(world.operations(), ["Resume g1", "Adopt g1"]);

    for _ in 0..ATTEMPTS_MAX {
        world.handle(Event::Fenced(true)).handle(Event::Fenced(false)).fails(1, silent()).ok(1);
        assert_eq!(world.operations(), ["Resume g1", "Adopt g1"]);
    }

    world.ok(1);
    assert!(world.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(world.reports(), []);
}

#[test]
fn what_the_runner_refuses_before_the_node_knows_of_the_fence_is_no_failure() {
    let mut world = World::new();
    world.running(1).handle(Event::Fenced(false));
    for _ in 0..ATTEMPTS_MAX * 2 {
        assert_eq!(world.operations(), ["Resume g1"]);
        world.fails(1, OperationError::Unleased).later(Duration::from_secs(1));
    }

    world.handle(Event::Fenced(true)).handle(Event::Fenced(false)).ok(1).ok(1).ok(1);

    assert!(world.core.reachable().all(|reachable| reachable.serving));
    assert_eq!(world.reports(), []);
}

#[test]
fn one_that_was_about_to_pause_when_the_fence_came_is_paused_after_it() {
    let mut world = World::new();
    world.running(1).handle(Event::Fenced(true)).wish(1, Desired::Paused);

    world.handle(Event::Fenced(false));

    assert_eq!(world.operations(), ["Pause g1"]);
}

#[test]
fn one_that_keeps_running_serves_all_along() {
    let mut world = World::new();
    world.running(1);
    world.wanted.get_mut(&sandbox(1)).unwrap().is_spared = true;
    world.tell();

    for fenced in [true, false] {
        world.handle(Event::Fenced(fenced));
        assert!(world.core.reachable().all(|reachable| reachable.serving), "fenced: {fenced}");
    }

    assert_eq!(world.operations(), Vec::<String>::new());
}

#[test]
fn one_that_leaves_is_left_alone_and_goes_on_if_it_stays() {
    let leaving = |leaves| Event::Leaving { incarnation: incarnation(1, 1), leaves };
    let mut world = World::new();
    world.running(1).handle(leaving(true)).later(Duration::from_secs(60));
    assert!(world.core.reachable().all(|reachable| !reachable.serving && reachable.is_returning));
    assert_eq!((world.operations(), world.reports()), (vec![], vec![]));

    world.handle(leaving(false));
    assert_eq!(world.operations(), ["Resume g1"]);
    world.ok(1).ok(1).handle(leaving(true)).operations();
    world.unwanted(1);
    assert_eq!(world.operations(), ["Remove g1"], "another node has it");
}

#[test]
fn one_that_was_paused_stays_so() {
    let mut world = World::new();
    world.running(1).wish(1, Desired::Paused).ok(1).recorded(1, Phase::Paused).operations();

    world.handle(Event::Fenced(true)).handle(Event::Fenced(false));

    assert_eq!(world.operations(), Vec::<String>::new());
}
