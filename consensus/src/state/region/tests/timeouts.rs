//! Tests for timeouts.

use atoll_api::sandbox::{Desired, Phase};

use super::world::*;
use crate::state::region::*;

const DEADLINE_MS: u64 = NOW_MS + 10_000;

fn running_with(action: TimeoutAction) -> World {
    let mut world = World::with_nodes(1);
    let mut sandbox = new_sandbox("a", 1);
    sandbox.intervals.timeout = Some(Timeout::new(10, action));
    world.accept(create(1, sandbox));
    world.accept(world.report(1, Phase::Running));
    world
}

fn enforce(now_ms: u64) -> RegionCommand {
    RegionCommand::EnforceDeadline { sandbox_id: sandbox_id(1), now_ms }
}

fn set(change: TimeoutChange) -> RegionCommand {
    RegionCommand::SetTimeout { sandbox_id: sandbox_id(1), change, now_ms: NOW_MS }
}

#[test]
fn deadline_applies_its_action_once() {
    for (action, desired) in [
        (TimeoutAction::Delete, Desired::Deleted),
        (TimeoutAction::Pause, Desired::Paused),
        (TimeoutAction::Stop, Desired::Stopped),
    ] {
        let mut world = running_with(action);
        assert_eq!([DEADLINE_MS - 1, DEADLINE_MS].map(|ms| world.state.past_deadline(ms).count()), [0, 1]);
        world.accept(enforce(DEADLINE_MS));
        assert_eq!((world.record(1).desired, world.state.past_deadline(u64::MAX).count()), (desired, 0));
    }
}

#[test]
fn extension_wins_over_a_delayed_enforcement() {
    let mut world = running_with(TimeoutAction::Delete);
    let intervals = world.record(1).intervals;
    world.accept(set(TimeoutChange::Extend(20)));
    world.accept(set(TimeoutChange::Extend(1)));
    world.accept(RegionCommand::SetIntervals {
        sandbox_id: sandbox_id(1),
        intervals,
        expected: None,
        now_ms: NOW_MS,
    });
    world.accept(enforce(DEADLINE_MS));
    assert_eq!(world.record(1).desired, Desired::Running);
}

#[test]
fn paused_sandbox_outlives_its_deadline_and_resumes_with_a_new_one() {
    let mut world = running_with(TimeoutAction::Delete);
    world.accept(world.set_desired(1, Desired::Paused));
    world.accept(enforce(DEADLINE_MS));
    world.accept(world.set_desired(1, Desired::Running));
    assert_eq!(world.record(1).deadline_ms(), Some(world.record(1).updated_at_ms + 300_000));
}

#[test]
fn extending_does_not_add_a_deadline() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(set(TimeoutChange::Extend(10)));
    assert_eq!(world.record(1).deadline_ms(), None);
}
