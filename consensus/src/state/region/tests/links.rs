//! Sandboxes that are linked to another one.

use atoll_api::ids::NodeId;
use atoll_api::sandbox::{Desired, Link, Phase, Resources};

use super::world::*;
use crate::state::region::*;

fn linked(n: u8, to: u8, node: u64) -> NewSandbox {
    let mut sandbox = new_sandbox(&format!("s{n}"), node);
    sandbox.spec.link = Some(Link { to: sandbox_id(to), to_name: format!("s{to}"), name: format!("s{n}") });
    sandbox.intervals.auto_delete_minutes = 0;
    sandbox
}

/// Runs sandboxes 1 and 2 on node 1, with 2 linked to 1.
fn world() -> World {
    let mut world = World::with_nodes(2).running(1, 1);
    world.accept(create(2, linked(2, 1, 1)));
    world.accept(world.report(2, Phase::Running));
    world
}

fn intervals(auto_delete_minutes: i32) -> RegionCommand {
    let intervals = Intervals { auto_delete_minutes, ..new_sandbox("", 1).intervals };
    RegionCommand::SetIntervals { sandbox_id: sandbox_id(2), intervals, expected: None, now_ms: NOW_MS + 5 }
}

#[test]
fn link_target_must_run_on_same_node_and_organization() {
    let mut world = world().pending(3, 1).stopped(4, 1);
    let foreign = NewSandbox { organization_id: organization(2), ..linked(5, 1, 1) };

    for sandbox in
        [linked(5, 1, 2), linked(5, 2, 1), linked(5, 3, 1), linked(5, 4, 1), linked(5, 9, 1), foreign]
    {
        world.reject(create(5, sandbox), RegionRejection::NotLinkable);
    }
    world.accept(create(5, linked(5, 1, 1)));
    world.accept(create(5, linked(5, 1, 1)));

    let linked: Vec<_> = world.state.linked_to(sandbox_id(1)).map(|(sandbox_id, _)| sandbox_id).collect();
    assert_eq!(linked, [2, 5].map(sandbox_id));
}

#[test]
fn linked_sandbox_must_be_ephemeral() {
    let mut world = world();
    let persistent = NewSandbox { intervals: new_sandbox("", 1).intervals, ..linked(5, 1, 1) };

    world.reject(create(5, persistent), RegionRejection::LinkedNotEphemeral);
    world.reject(intervals(-1), RegionRejection::LinkedNotEphemeral);
    world.accept(intervals(0));
    world.accept(world.set_desired(2, Desired::Stopped));

    assert_eq!((world.record(1).desired, world.record(2).desired), (Desired::Running, Desired::Deleted));
}

#[test]
fn stopping_target_deletes_linked_sandboxes() {
    let start = world();
    let commands = [
        start.set_desired(1, Desired::Stopped),
        start.set_desired(1, Desired::Paused),
        start.set_desired(1, Desired::Deleted),
        start.report(1, Phase::Stopped),
        start.report(1, failed("killed")),
    ];
    for command in commands {
        let mut world = world();

        world.accept(command);

        assert_eq!(world.record(2).desired, Desired::Deleted, "{:?}", world.record(1));
        assert_eq!(world.state.by_name(organization(1), "s2"), None);
    }
}

#[test]
fn link_survives_outage_but_not_failover() {
    let mut world = world();
    world.accept(create(3, linked(3, 1, 1)));

    world.accept(set_health(1, NodeHealth::Down));
    for n in [2, 3] {
        world.reject(place(n, at(2, 2)), RegionRejection::NotLinkable);
    }
    world.accept(set_health(1, NodeHealth::Ready));
    for n in [1, 2, 3] {
        world.accept(world.report(n, Phase::Running));
    }
    assert_eq!(world.state.linked_to(sandbox_id(1)).count(), 2);

    // Rescheduling the target deletes its linked sandboxes.
    world.accept(set_health(1, NodeHealth::Down));
    world.accept(place(1, at(2, 2)));
    assert_eq!(world.state.linked_to(sandbox_id(1)).count(), 0);
}

#[test]
fn link_limit_is_enforced() {
    let mut world = World::with_nodes(1);
    let total = Resources { cpu: 1_000, memory_gib: 1_000, disk_gib: 1_000 };
    world.accept(RegionCommand::OfferNode {
        node_id: NodeId(1),
        total,
        sandboxes_max: 1_000,
        now_ms: NOW_MS,
        fence: None,
        isolation: None,
        min_isolation: None,
        vm: None,
        architecture: None,
    });
    let mut world = world.running(1, 1);
    let last = LINKED_MAX as u8 + 1;
    for n in 2..=last {
        world.accept(create(n, linked(n, 1, 1)));
    }

    let one_more = create(last + 1, linked(last + 1, 1, 1));
    world.reject(one_more.clone(), RegionRejection::TooManyLinked(LINKED_MAX as u64));
    world.accept(world.set_desired(2, Desired::Deleted));
    world.accept(one_more);
}
