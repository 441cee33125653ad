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
    RegionCommand::SetIntervals { sandbox_id: sandbox_id(2), intervals, now_ms: NOW_MS + 5 }
}

#[test]
fn a_sandbox_is_linked_only_to_one_that_runs_beside_it_for_the_same_organization() {
    let mut world = world().pending(3, 1).stopped(4, 1);
    let foreign = NewSandbox { organization_id: organization(2), ..linked(5, 1, 1) };

    for sandbox in
        [linked(5, 1, 2), linked(5, 2, 1), linked(5, 3, 1), linked(5, 4, 1), linked(5, 9, 1), foreign]
    {
        world.refuse(create(5, sandbox), RegionRejection::NotLinkable);
    }
    world.accept(create(5, linked(5, 1, 1)));
    world.accept(create(5, linked(5, 1, 1)));

    let linked: Vec<_> = world.state.linked_to(sandbox_id(1)).map(|(sandbox_id, _)| sandbox_id).collect();
    assert_eq!(linked, [2, 5].map(sandbox_id));
}

#[test]
fn a_linked_sandbox_goes_when_it_stops_and_that_cannot_be_changed() {
    let mut world = world();
    let lasting = NewSandbox { intervals: new_sandbox("", 1).intervals, ..linked(5, 1, 1) };

    world.refuse(create(5, lasting), RegionRejection::LinkedOutlives);
    world.refuse(intervals(-1), RegionRejection::LinkedOutlives);
    world.accept(intervals(0));
    world.accept(world.wish(2, Desired::Stopped));

    assert_eq!((world.record(1).desired, world.record(2).desired), (Desired::Running, Desired::Deleted));
}

#[test]
fn whatever_ends_a_sandbox_deletes_those_that_are_linked_to_it() {
    let start = world();
    let ends = [
        start.wish(1, Desired::Stopped),
        start.wish(1, Desired::Paused),
        start.wish(1, Desired::Deleted),
        start.report(1, Phase::Stopped),
        start.report(1, failed("killed")),
    ];
    for end in ends {
        let mut world = world();

        world.accept(end);

        assert_eq!(world.record(2).desired, Desired::Deleted, "{:?}", world.record(1));
        assert_eq!(world.state.by_name(organization(1), "s2"), None);
    }
}

#[test]
fn a_link_outlasts_its_node_and_leads_to_no_other_one() {
    let mut world = world();
    world.accept(create(3, linked(3, 1, 1)));

    world.accept(judge(1, NodeHealth::Down));
    for n in [2, 3] {
        world.refuse(place(n, at(2, 2)), RegionRejection::NotLinkable);
    }
    world.accept(judge(1, NodeHealth::Ready));
    for n in [1, 2, 3] {
        world.accept(world.report(n, Phase::Running));
    }
    assert_eq!(world.state.linked_to(sandbox_id(1)).count(), 2);

    // Rescheduling the target deletes its linked sandboxes.
    world.accept(judge(1, NodeHealth::Down));
    world.accept(place(1, at(2, 2)));
    assert_eq!(world.state.linked_to(sandbox_id(1)).count(), 0);
}

#[test]
fn only_so_many_are_linked_to_one() {
    let mut world = World::with_nodes(1);
    let total = Resources { cpu: 1_000, memory_gib: 1_000, disk_gib: 1_000 };
    world.accept(RegionCommand::OfferNode {
        node_id: NodeId(1),
        total,
        sandboxes_max: 1_000,
        now_ms: NOW_MS,
        fence: None,
        isolation: None,
    });
    let mut world = world.running(1, 1);
    let last = LINKED_MAX as u8 + 1;
    for n in 2..=last {
        world.accept(create(n, linked(n, 1, 1)));
    }

    let one_more = create(last + 1, linked(last + 1, 1, 1));
    world.refuse(one_more.clone(), RegionRejection::TooManyLinked(LINKED_MAX as u64));
    world.accept(world.wish(2, Desired::Deleted));
    world.accept(one_more);
}
