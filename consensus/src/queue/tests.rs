//! Tests for scheduling queued sandboxes.

use atoll_api::buckets::BucketMount;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Resources, VolumeMount};

use super::*;
use crate::state::region::tests::queue::queue;
use crate::state::region::tests::world::{
    NOW_MS, ROOM, SMALL, World, at, new_sandbox, organization, place, sandbox_id,
};
use crate::state::region::{NewSandbox, RegionCommand};

fn of_cpus(name: &str, cpu: u32) -> NewSandbox {
    let mut sandbox = new_sandbox(name, 1);
    sandbox.spec.resources = Resources { cpu, ..SMALL };
    sandbox
}

fn heard(region: &RegionState) -> BTreeMap<NodeId, NodeLoadView> {
    let load = NodeLoadView { heard_ms_ago: Some(10), ..NodeLoadView::default() };
    region.nodes.keys().map(|node_id| (*node_id, load)).collect()
}

fn next(world: &World, barred: &Barred) -> Vec<SandboxId> {
    let turns = turns(&world.state, &heard(&world.state), barred);
    turns.into_iter().map(|turn| turn.sandbox_id).collect()
}

#[test]
fn whoever_came_first_is_served_first_and_as_many_as_there_is_room_for() {
    let mut world = World::with_nodes(1);
    // Queue order differs from ID order.
    for n in [3, 1, 2] {
        world.accept(queue(n, of_cpus(&format!("s{n}"), 2), 5));
    }

    let turns = turns(&world.state, &heard(&world.state), &Barred::default());

    assert_eq!(turns.iter().map(|turn| turn.sandbox_id).collect::<Vec<_>>(), [3, 1].map(sandbox_id));
    for Turn { sandbox_id, placement, instead_of } in turns {
        assert_eq!((placement, instead_of), (at(1, 1), Vec::new()));
        world.accept(RegionCommand::PlaceSandbox { sandbox_id, placement, now_ms: NOW_MS });
    }
    assert_eq!(next(&world, &Barred::default()), []);
}

#[test]
fn one_that_fits_nowhere_now_holds_up_nobody() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(queue(2, of_cpus("large", ROOM.cpu), 5));
    world.accept(queue(3, of_cpus("small", 1), 5));

    assert_eq!(next(&world, &Barred::default()), [sandbox_id(3)]);
}

#[test]
fn a_node_that_is_silent_or_cannot_run_sandboxes_gets_none() {
    let mut world = World::with_nodes(2);
    world.accept(queue(1, of_cpus("s1", 1), 5));
    let load = |heard_ms_ago, cannot_run| NodeLoadView { heard_ms_ago, cannot_run, ..Default::default() };
    let chosen = |loads: [NodeLoadView; 2]| {
        let loads = [NodeId(1), NodeId(2)].into_iter().zip(loads).collect();
        turns(&world.state, &loads, &Barred::default()).first().map(|turn| turn.placement.node_id)
    };

    assert_eq!(chosen([load(Some(60_000), false), load(Some(1), false)]), Some(NodeId(2)));
    assert_eq!(chosen([load(Some(1), false), load(Some(1), true)]), Some(NodeId(1)));
    assert_eq!(chosen([load(None, false), load(Some(1), true)]), None);
}

#[test]
fn a_doubtful_node_gets_some_only_if_no_other_has_room() {
    let mut world = World::with_nodes(2);
    world.accept(queue(1, of_cpus("s1", 1), 5));
    let load = NodeLoadView { heard_ms_ago: Some(10), ..NodeLoadView::default() };
    let (failing, unsteady) =
        (NodeLoadView { is_failing: true, ..load }, NodeLoadView { is_unsteady: true, ..load });
    let chosen = |loads: [NodeLoadView; 2]| {
        let loads = [NodeId(1), NodeId(2)].into_iter().zip(loads).collect();
        turns(&world.state, &loads, &Barred::default()).first().map(|turn| turn.placement.node_id)
    };

    assert_eq!(chosen([failing, load]), Some(NodeId(2)));
    assert_eq!(chosen([NodeLoadView { cannot_run: true, ..load }, unsteady]), Some(NodeId(2)));
    assert_eq!(chosen([failing, NodeLoadView { cannot_run: true, ..load }]), Some(NodeId(1)));
}

#[test]
fn an_organization_with_many_wishes_in_vain_holds_up_no_other() {
    let mut world = World::with_nodes(1);
    let in_vain = IN_VAIN_MAX as u8;
    for n in 1..=in_vain {
        world.accept(queue(n, of_cpus(&format!("s{n}"), ROOM.cpu + u32::from(n)), 5));
    }
    world.accept(queue(in_vain + 1, of_cpus("late", 1), 5));
    let other = NewSandbox { organization_id: organization(2), ..of_cpus("other", 1) };
    world.accept(queue(in_vain + 2, other, 5));

    assert_eq!(next(&world, &Barred::default()), [sandbox_id(in_vain + 2)]);
}

#[test]
fn warm_sandboxes_make_way_where_nothing_else_is_free() {
    let mut world = World::with_nodes(1);
    let pool_id = atoll_api::ids::WarmPoolId(uuid::Uuid::from_u128(7));
    let member = Box::new(of_cpus(&sandbox_id(9).to_string(), ROOM.cpu));
    world.accept(RegionCommand::CreateWarm {
        sandbox_id: sandbox_id(9),
        pool_id,
        sandbox: member,
        now_ms: NOW_MS,
    });
    world.accept(queue(1, of_cpus("s1", 1), 5));

    let turns = turns(&world.state, &heard(&world.state), &Barred::default());

    assert_eq!(turns[0].instead_of, [sandbox_id(9)]);
    world.accept(RegionCommand::RetireWarm { sandbox_id: sandbox_id(9), now_ms: NOW_MS });
    world.accept(place(1, turns[0].placement));
}

#[test]
fn suspended_organizations_and_nodes_that_lack_something_are_passed_over() {
    let mut world = World::with_nodes(1);
    let mut secret = of_cpus("secret", 1);
    secret.spec.secrets = [("KEY".to_owned(), uuid::Uuid::nil())].into();
    world.accept(queue(1, secret, 5));
    world.accept(queue(2, NewSandbox { organization_id: organization(2), ..of_cpus("other", 1) }, 5));
    let mut bucket = of_cpus("bucket", 1);
    let (name, path, sub_path) = ("data".to_owned(), "/data".to_owned(), String::new());
    let mount = VolumeMount { volume: sandbox_id(9), name, path, sub_path, read_only: false };
    bucket.spec.buckets = vec![BucketMount { mount, access: None }];
    world.accept(queue(3, bucket, 5));

    let barred = Barred {
        organizations: [organization(2)].into(),
        without_secrets: [NodeId(1)].into(),
        without_buckets: [NodeId(1)].into(),
    };

    assert_eq!(next(&world, &Barred::default()), [1, 2, 3].map(sandbox_id));
    assert_eq!(next(&world, &barred), []);
}

#[test]
fn what_is_larger_than_every_node_never_gets_room() {
    let world = World::with_nodes(1).running(1, 1);
    let of = |cpu| Needs::from(Resources { cpu, ..SMALL });

    assert!(may_get_room(&world.state, of(ROOM.cpu)));
    assert!(!may_get_room(&world.state, of(ROOM.cpu + 1)));
    assert!(!may_get_room(&world.state, Needs { isolation: Isolation::Gvisor, ..of(1) }));
}
