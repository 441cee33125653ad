//! Tests for scheduling queued sandboxes.

mod backlog;

use atoll_api::buckets::BucketMount;
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Resources, VolumeMount};

use super::*;
use crate::place::RuntimeFeatures;
use crate::state::region::tests::queue::queue;
use crate::state::region::tests::world::{
    NODE_CAPACITY, NOW_MS, SMALL, World, at, new_sandbox, organization, place, sandbox_id,
};
use crate::state::region::{NewSandbox, RegionCommand};

fn with_cpus(name: &str, cpu: u32) -> NewSandbox {
    let mut sandbox = new_sandbox(name, 1);
    sandbox.spec.resources = Resources { cpu, ..SMALL };
    sandbox
}

fn healthy_loads(region: &RegionState) -> BTreeMap<NodeId, NodeLoadView> {
    let load = NodeLoadView { heartbeat_age_ms: Some(10), ..NodeLoadView::default() };
    region.nodes.keys().map(|node_id| (*node_id, load)).collect()
}

fn scheduled_on_docker(world: &World, exclusions: &Exclusions) -> Vec<SandboxId> {
    let mut loads = healthy_loads(&world.state);
    loads.values_mut().for_each(|load| load.features = RuntimeFeatures::DOCKER);
    let admissions = schedule_queued(&world.state, &loads, exclusions);
    admissions.into_iter().map(|admission| admission.sandbox_id).collect()
}

fn scheduled_ids(world: &World, exclusions: &Exclusions) -> Vec<SandboxId> {
    let admissions = schedule_queued(&world.state, &healthy_loads(&world.state), exclusions);
    admissions.into_iter().map(|admission| admission.sandbox_id).collect()
}

#[test]
fn queue_is_served_in_order_up_to_capacity() {
    let mut world = World::with_nodes(1);
    // Queue order differs from ID order.
    for n in [3, 1, 2] {
        world.accept(queue(n, with_cpus(&format!("s{n}"), 2), 5));
    }

    let admissions = schedule_queued(&world.state, &healthy_loads(&world.state), &Exclusions::default());

    assert_eq!(
        admissions.iter().map(|admission| admission.sandbox_id).collect::<Vec<_>>(),
        [3, 1].map(sandbox_id)
    );
    for Admission { sandbox_id, placement, evictions } in admissions {
        assert_eq!((placement, evictions), (at(1, 1), Vec::new()));
        world.accept(RegionCommand::PlaceSandbox { sandbox_id, placement, now_ms: NOW_MS });
    }
    assert_eq!(scheduled_ids(&world, &Exclusions::default()), []);
}

#[test]
fn small_sandbox_overtakes_unschedulable_one() {
    let mut world = World::with_nodes(1).running(1, 1);
    world.accept(queue(2, with_cpus("large", NODE_CAPACITY.cpu), 5));
    world.accept(queue(3, with_cpus("small", 1), 5));

    assert_eq!(scheduled_ids(&world, &Exclusions::default()), [sandbox_id(3)]);
}

/// Makes every queued sandbox old enough for a reservation.
fn after_long_wait() -> Exclusions {
    Exclusions { reserve_before_ms: u64::MAX, ..Exclusions::default() }
}

#[test]
fn reservation_does_not_block_organizations_with_a_smaller_share() {
    let mut world = World::with_nodes(1).running(1, 1);
    for (n, cpu) in [(2, NODE_CAPACITY.cpu), (3, 1)] {
        let sandbox = NewSandbox { organization_id: organization(2), ..with_cpus(&format!("s{n}"), cpu) };
        world.accept(queue(n, sandbox, 5));
    }
    let is_behind = |tenant| is_behind_reservation(&world.state, &after_long_wait(), organization(tenant));
    assert_eq!([1, 2].map(is_behind), [false, true]);
    assert!(!is_behind_reservation(&world.state, &Exclusions::default(), organization(2)));

    world.accept(queue(4, with_cpus("s4", 1), 5));
    assert_eq!(scheduled_ids(&world, &after_long_wait()), [sandbox_id(4)]);
}

#[test]
fn order_is_kept_across_sizes() {
    let mut world = World::with_nodes(3);
    for (n, cpu) in [(1, 2), (2, 1), (3, 1), (4, 2), (5, 1)] {
        world.accept(queue(n, with_cpus(&format!("s{n}"), cpu), 5));
    }
    assert_eq!(scheduled_ids(&world, &Exclusions::default()), [1, 2, 3, 4, 5].map(sandbox_id));

    world.accept(world.set_desired(1, Desired::Deleted));
    assert_eq!(scheduled_ids(&world, &Exclusions::default()), [2, 3, 4, 5].map(sandbox_id));
}

#[test]
fn unmet_constraint_does_not_block_sandboxes_of_the_same_size() {
    let mut world = World::with_nodes(1);
    let mut secret = with_cpus("secret", 1);
    secret.spec.secrets.variables = [("KEY".to_owned(), uuid::Uuid::nil())].into();
    world.accept(queue(1, secret, 5));
    world.accept(queue(2, with_cpus("plain", 1), 5));

    assert_eq!(scheduled_on_docker(&world, &Exclusions::default()), [sandbox_id(2)]);
}

#[test]
fn unavailable_nodes_are_skipped() {
    let mut world = World::with_nodes(2);
    world.accept(queue(1, with_cpus("s1", 1), 5));
    let load =
        |heartbeat_age_ms, cannot_run| NodeLoadView { heartbeat_age_ms, cannot_run, ..Default::default() };
    let chosen = |loads: [NodeLoadView; 2]| {
        let loads = [NodeId(1), NodeId(2)].into_iter().zip(loads).collect();
        schedule_queued(&world.state, &loads, &Exclusions::default())
            .first()
            .map(|admission| admission.placement.node_id)
    };

    assert_eq!(chosen([load(Some(60_000), false), load(Some(1), false)]), Some(NodeId(2)));
    assert_eq!(chosen([load(Some(1), false), load(Some(1), true)]), Some(NodeId(1)));
    assert_eq!(chosen([load(None, false), load(Some(1), true)]), None);
}

#[test]
fn node_with_the_image_is_preferred_until_it_is_clearly_busier() {
    let mut world = World::with_nodes(2);
    for n in [1, 2] {
        world.accept(queue(n, with_cpus(&format!("s{n}"), 1), 5));
    }
    let (loads, holders) = (healthy_loads(&world.state), |_: &SandboxSpec| vec![NodeId(2)]);

    let admissions = schedule_near_images(&world.state, &loads, &Exclusions::default(), &holders);

    let nodes: Vec<NodeId> = admissions.iter().map(|admission| admission.placement.node_id).collect();
    assert_eq!(nodes, [NodeId(2), NodeId(1)]);
}

#[test]
fn degraded_node_is_last_resort() {
    let mut world = World::with_nodes(2);
    world.accept(queue(1, with_cpus("s1", 1), 5));
    let load = NodeLoadView { heartbeat_age_ms: Some(10), ..NodeLoadView::default() };
    let (failing, flapping) =
        (NodeLoadView { is_failing: true, ..load }, NodeLoadView { is_flapping: true, ..load });
    let chosen = |loads: [NodeLoadView; 2]| {
        let loads = [NodeId(1), NodeId(2)].into_iter().zip(loads).collect();
        schedule_queued(&world.state, &loads, &Exclusions::default())
            .first()
            .map(|admission| admission.placement.node_id)
    };

    assert_eq!(chosen([failing, load]), Some(NodeId(2)));
    assert_eq!(chosen([NodeLoadView { cannot_run: true, ..load }, flapping]), Some(NodeId(2)));
    assert_eq!(chosen([failing, NodeLoadView { cannot_run: true, ..load }]), Some(NodeId(1)));
}

#[test]
fn unschedulable_backlog_does_not_block_other_organizations() {
    let mut world = World::with_nodes(1);
    let limit = UNSCHEDULABLE_MAX as u8;
    // Each sandbox is smaller than the previous one, so each needs its own search.
    for n in 1..=limit {
        world.accept(queue(n, with_cpus(&format!("s{n}"), NODE_CAPACITY.cpu + u32::from(limit + 1 - n)), 5));
    }
    world.accept(queue(limit + 1, with_cpus("late", 1), 5));
    let other = NewSandbox { organization_id: organization(2), ..with_cpus("other", 1) };
    world.accept(queue(limit + 2, other, 5));

    assert_eq!(scheduled_ids(&world, &Exclusions::default()), [sandbox_id(limit + 2)]);
}

#[test]
fn warm_members_are_evicted_when_full() {
    let mut world = World::with_nodes(1);
    let pool_id = atoll_api::ids::WarmPoolId(uuid::Uuid::from_u128(7));
    let member = Box::new(with_cpus(&sandbox_id(9).to_string(), NODE_CAPACITY.cpu));
    world.accept(RegionCommand::CreateWarm {
        sandbox_id: sandbox_id(9),
        pool_id,
        sandbox: member,
        now_ms: NOW_MS,
    });
    world.accept(queue(1, with_cpus("s1", 1), 5));

    let admissions = schedule_queued(&world.state, &healthy_loads(&world.state), &Exclusions::default());

    assert_eq!(admissions[0].evictions, [sandbox_id(9)]);
    world.accept(RegionCommand::RetireWarm { sandbox_id: sandbox_id(9), now_ms: NOW_MS });
    world.accept(place(1, admissions[0].placement));
}

#[test]
fn exclusions_are_respected() {
    let mut world = World::with_nodes(1);
    let mut secret = with_cpus("secret", 1);
    secret.spec.secrets.variables = [("KEY".to_owned(), uuid::Uuid::nil())].into();
    world.accept(queue(1, secret, 5));
    world.accept(queue(2, NewSandbox { organization_id: organization(2), ..with_cpus("other", 1) }, 5));
    let mut bucket = with_cpus("bucket", 1);
    let (name, path, sub_path) = ("data".to_owned(), "/data".to_owned(), String::new());
    let mount = VolumeMount { volume: sandbox_id(9), name, path, sub_path, read_only: false };
    bucket.spec.buckets = vec![BucketMount { mount, access: None }];
    world.accept(queue(3, bucket, 5));

    let exclusions = Exclusions { organizations: [organization(2)].into(), ..Exclusions::default() };

    assert_eq!(scheduled_ids(&world, &Exclusions::default()), [1, 2, 3].map(sandbox_id));
    assert_eq!(scheduled_on_docker(&world, &exclusions), []);
}

#[test]
fn sandbox_larger_than_every_node_never_fits() {
    let world = World::with_nodes(1).running(1, 1);
    let requirements = |cpu| Requirements::from(Resources { cpu, ..SMALL });

    assert!(could_ever_fit(&world.state, requirements(NODE_CAPACITY.cpu)));
    assert!(!could_ever_fit(&world.state, requirements(NODE_CAPACITY.cpu + 1)));
    let mut on_gvisor = requirements(1);
    on_gvisor.capabilities.isolation = Isolation::Gvisor.into();
    assert!(!could_ever_fit(&world.state, on_gvisor));
}
