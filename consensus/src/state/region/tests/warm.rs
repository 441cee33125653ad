//! Tests for warm pool members.

use atoll_api::egress::{Action, EgressPolicy};
use atoll_api::ids::{ClaimId, NodeId, SnapshotId, WarmPoolId};
use atoll_api::sandbox::{Desired, Egress, Phase, SandboxSpec};
use atoll_api::tokens::TokenHash;

use super::world::*;
use crate::state::region::RegionRejection::*;
use crate::state::region::*;

const POOL: WarmPoolId = WarmPoolId(uuid::Uuid::from_u128(7));

pub(crate) fn claim_id(n: u128) -> ClaimId {
    ClaimId(uuid::Uuid::from_u128(n))
}

fn member(n: u8, node: u64) -> NewSandbox {
    NewSandbox {
        preview_token_hash: TokenHash::of(&sandbox_id(n).to_string()),
        ..new_sandbox(&sandbox_id(n).to_string(), node)
    }
}

pub(super) fn create_warm(n: u8, node: u64) -> RegionCommand {
    RegionCommand::CreateWarm {
        sandbox_id: sandbox_id(n),
        pool_id: POOL,
        sandbox: Box::new(member(n, node)),
        now_ms: NOW_MS,
    }
}

fn retire(n: u8) -> RegionCommand {
    RegionCommand::RetireWarm { sandbox_id: sandbox_id(n), now_ms: NOW_MS + 5 }
}

/// Returns a request to claim member `n` on node 1 with a custom name and environment.
pub(super) fn claim_request(n: u8, name: &str) -> NewSandbox {
    let mut request = NewSandbox { name: name.into(), ..member(n, 1) };
    request.spec.user = "root".into();
    request.spec.env = [("COLOR".into(), "blue".into())].into();
    request.spec.egress = Egress { block_all: true, ..Egress::default() };
    request.labels = [("a".into(), "b".into())].into();
    request.public = true;
    request.intervals.auto_stop_minutes = 3;
    request
}

pub(super) fn claim(n: u8, by: u128, request: NewSandbox) -> RegionCommand {
    RegionCommand::ClaimWarm {
        sandbox_id: sandbox_id(n),
        claim_id: claim_id(by),
        sandbox: Box::new(request),
        now_ms: NOW_MS + 10,
    }
}

fn world_with_member(n: u8) -> World {
    let mut world = World::with_nodes(2);
    world.accept(create_warm(n, 1));
    world.accept(world.report(n, Phase::Running));
    world
}

fn listed(world: &World) -> usize {
    world.state.list(organization(1), |_, _| true, None, usize::MAX).items.len()
}

#[test]
fn member_is_assigned_but_hidden() {
    let world = world_with_member(1);

    assert_eq!(world.state.assignments(NodeId(1)).count(), 1);
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage::of(SMALL, Desired::Running));
    assert_eq!(world.state.ready_members(POOL), 1);
    assert_eq!(listed(&world), 0);
    assert_eq!(world.state.facts(sandbox_id(1)), None);
    assert_eq!(world.state.by_name(organization(1), &sandbox_id(1).to_string()), None);
}

#[test]
fn claimed_member_looks_newly_created() {
    let mut world = world_with_member(1);

    world.accept(claim(1, 1, claim_request(1, "mine")));

    let record = world.record(1);
    let request = claim_request(1, "mine");
    assert_eq!((&record.name, &record.spec, &record.labels), (&request.name, &request.spec, &request.labels));
    assert_eq!((record.access.public, record.intervals.auto_stop_minutes), (true, 3));
    assert_eq!((record.created_at_ms, record.desired_version), (NOW_MS + 10, 2));
    assert_eq!(record.phase, Phase::Running);
    assert_eq!(record.warm_pool(), None);
    assert_eq!(world.state.ready_members(POOL), 0);
    assert_eq!(world.state.pools_with_members().count(), 0);
    assert_eq!(listed(&world), 1);
    assert!(world.state.facts(sandbox_id(1)).is_some());
    assert_eq!(world.state.by_name(organization(1), "mine").map(|(id, _)| id), Some(sandbox_id(1)));
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage::of(SMALL, Desired::Running));
}

#[test]
fn first_claim_wins_and_is_idempotent() {
    let mut world = world_with_member(1);
    world.accept(claim(1, 1, claim_request(1, "mine")));
    let before = world.state.clone();

    world.reject(claim(1, 2, claim_request(1, "theirs")), Claimed);
    // An identical request with another claim ID is also rejected.
    world.reject(claim(1, 2, claim_request(1, "mine")), Claimed);
    world.accept(claim(1, 1, claim_request(1, "mine")));

    assert_eq!(world.state, before);
}

#[test]
fn claim_rejects_immutable_differences() {
    for change in [
        (|request| request.spec.image = "other".into()) as fn(&mut NewSandbox),
        |request| request.spec.snapshot = "other".into(),
        |request| request.spec.resources.cpu += 1,
        |request| request.spec.allow_sudo = false,
        |request| request.spec.entrypoint = vec!["serve".into()],
        |request| request.organization_id = organization(2),
        |request| request.node_id = NodeId(2),
        |request| request.preview_token_hash = TokenHash::of("other"),
    ] {
        let mut other = claim_request(1, "mine");
        change(&mut other);
        world_with_member(1).reject(claim(1, 1, other), NotClaimable);
    }
}

#[test]
fn request_with_an_egress_policy_cannot_claim() {
    let mut request = claim_request(1, "mine");
    request.spec.egress.policy =
        EgressPolicy { default: Action::Deny, ..EgressPolicy::default() }.non_empty();

    world_with_member(1).reject(claim(1, 1, request), NotClaimable);
}

#[test]
fn entrypoint_pins_user_and_environment() {
    let mut with_command = claim_request(1, "s").spec;
    with_command.entrypoint = vec!["serve".into()];
    let same = SandboxSpec { egress: Egress::default(), ..with_command.clone() };
    let other_env = SandboxSpec { env: Default::default(), ..with_command.clone() };
    let other_user = SandboxSpec { user: "daytona".into(), ..with_command.clone() };

    assert!(is_claimable_as(&with_command, &same));
    assert!(!is_claimable_as(&with_command, &other_env));
    assert!(!is_claimable_as(&with_command, &other_user));
}

#[test]
fn claim_requires_running_member_on_ready_node() {
    let mut starting = World::with_nodes(1);
    starting.accept(create_warm(1, 1));
    starting.reject(claim(1, 1, claim_request(1, "mine")), NotClaimable);

    let mut lost = world_with_member(1).health(1, NodeHealth::Down);
    lost.reject(claim(1, 1, claim_request(1, "mine")), NotClaimable);

    let mut cordoned = world_with_member(1).health(1, NodeHealth::Cordoned);
    cordoned.reject(claim(1, 1, claim_request(1, "mine")), NodeNotReady);

    let mut retired = world_with_member(1);
    retired.accept(retire(1));
    retired.reject(claim(1, 1, claim_request(1, "mine")), Deleting);

    let mut ordinary = World::with_nodes(1).running(1, 1);
    ordinary.reject(claim(1, 1, claim_request(1, "mine")), NotClaimable);
    ordinary.reject(claim(2, 1, claim_request(2, "mine")), NotFound);
}

#[test]
fn name_conflict_leaves_member_in_pool() {
    let mut world = world_with_member(1).running(2, 2);

    world.reject(claim(1, 1, claim_request(1, "s2")), NameTaken("s2".into()));

    assert_eq!(world.state.ready_members(POOL), 1);
}

#[test]
fn report_from_before_claim_is_stale() {
    let mut world = world_with_member(1);
    let late = world.report(1, failed("ended"));
    world.accept(claim(1, 1, claim_request(1, "mine")));

    world.reject(late, StaleReport);
}

#[test]
fn only_unclaimed_member_can_be_retired() {
    let mut world = world_with_member(1);
    world.accept(retire(1));
    world.accept(retire(1));
    assert_eq!(world.record(1).desired, Desired::Deleted);
    assert_eq!(world.state.usage(NodeId(1)), NodeUsage::default());
    world.accept(report_deleted(1, at(1, 1)));
    world.reject(retire(1), NotFound);

    let mut claimed = world_with_member(1);
    claimed.accept(claim(1, 1, claim_request(1, "mine")));
    claimed.reject(retire(1), Claimed);
}

#[test]
fn unclaimed_member_only_allows_delete() {
    let mut world = world_with_member(1);
    let fork = RegionCommand::ForkSandbox {
        parent: sandbox_id(1),
        sandbox_id: sandbox_id(2),
        sandbox: Box::new(new_sandbox("s2", 1)),
        now_ms: NOW_MS,
        memory: MemoryPolicy::Nothing,
        source: Default::default(),
    };
    let id = SnapshotId(uuid::Uuid::from_u128(9));
    let snapshot = RegionCommand::SnapshotSandbox {
        sandbox_id: sandbox_id(1),
        id,
        name: "s".into(),
        now_ms: NOW_MS,
        memory: MemoryPolicy::Nothing,
    };

    for desired in [Desired::Stopped, Desired::Paused, Desired::Archived] {
        world.reject(world.set_desired(1, desired), Unclaimed);
    }
    world.reject(fork, Unclaimed);
    world.reject(snapshot, Unclaimed);
    world.accept(world.set_desired(1, Desired::Deleted));
}

#[test]
fn member_requires_capacity() {
    let mut world = World::with_nodes(1);
    for n in 1..=4 {
        world.accept(create_warm(n, 1));
    }
    world.reject(create_warm(5, 1), InsufficientCapacity);
}

#[test]
fn create_warm_is_idempotent_only_for_same_pool() {
    let mut world = world_with_member(1);
    world.accept(create_warm(1, 1));

    let mut other = create_warm(1, 1);
    if let RegionCommand::CreateWarm { pool_id, .. } = &mut other {
        *pool_id = WarmPoolId(uuid::Uuid::nil());
    }
    world.reject(other, IdTaken);
    world.reject(create(1, member(1, 1)), IdTaken);
}
