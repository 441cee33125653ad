//! Pure functions that decide from the replicated state which snapshots this node should prepare.
//!
//! All nodes in a snapshot's region compute the same assignment, so exactly one starts. If two disagree, the
//! first committed claim wins. If the chosen node is down, another node in the region takes over.

use std::collections::BTreeMap;

use atoll_api::ids::{NodeId, RegionName, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_consensus::architecture;
use atoll_consensus::state::cluster::{ClusterState, Listing, SnapshotKey, SnapshotRecord, SnapshotSource};
use atoll_consensus::state::region::{NodeHealth, RegionState, SandboxRecord};

/// The attempts running on this node, by snapshot ID.
pub type ActiveAttempts = BTreeMap<SnapshotId, u64>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Task {
    pub key: SnapshotKey,
    pub attempt: u64,
    /// Number of attempts since the snapshot was last requested, including this one.
    pub tries: u64,
    pub source: SnapshotSource,
}

/// Returns the tasks that this node should start now. Each organization's are in the order of their creation, and
/// organizations take turns, so that a long queue delays no other.
pub fn tasks(
    me: NodeId,
    home: &RegionName,
    cluster: &ClusterState,
    region: &RegionState,
    active_attempts: &ActiveAttempts,
    jobs_max: usize,
) -> Vec<Task> {
    let (workers, mut queue) = (workers(region), Vec::new());
    let is_active = |snapshot: &SnapshotRecord| active_attempts.contains_key(&snapshot.id);
    for (organization_id, own) in &cluster.own_snapshots {
        let workers = offering(region, &workers, cluster.default_isolation_for(*organization_id));
        let assigned = own.unfinished().filter(|(_, snapshot)| {
            is_active(snapshot)
                || snapshot.made_in.as_ref() == Some(home) && should_start(me, snapshot, &workers, region)
        });
        queue.extend(assigned.take(jobs_max).enumerate().filter(|(_, (_, it))| !is_active(it)));
    }
    queue.sort_by_key(|(turn, (_, snapshot))| (*turn, snapshot.created_at_ms));
    queue.truncate(jobs_max.saturating_sub(active_attempts.len()));
    let task = |(_, (name, snapshot)): (usize, (&String, &SnapshotRecord))| Task {
        key: snapshot.key(name),
        attempt: snapshot.attempt.saturating_add(1),
        tries: snapshot.attempt.saturating_add(1).saturating_sub(snapshot.attempts_before),
        source: snapshot.source.clone(),
    };
    queue.into_iter().map(task).collect()
}

/// Returns the node of `home` that prepares an unfinished snapshot, or that will.
pub fn expected_worker(
    snapshot: &SnapshotRecord,
    home: &RegionName,
    cluster: &ClusterState,
    region: &RegionState,
) -> Option<NodeId> {
    if !snapshot.state.is_unfinished() || snapshot.made_in.as_ref() != Some(home) {
        return None;
    }
    let level = cluster.default_isolation_for(snapshot.organization_id?);
    worker_for(snapshot, &offering(region, &workers(region), level), region)
}

/// Whether this attempt is still wanted: this node has claimed it, or may still do so.
pub fn is_wanted(me: NodeId, snapshot: Option<&SnapshotRecord>, attempt: u64) -> bool {
    snapshot.is_some_and(|snapshot| {
        let is_claimed = snapshot.attempt == attempt && snapshot.worker == Some(me);
        let may_be_claimed = snapshot.attempt.checked_add(1) == Some(attempt);
        is_claimed || (may_be_claimed && snapshot.state.is_unfinished())
    })
}

/// Returns whether the snapshot has a waiter in this region. A listed snapshot always counts as awaited,
/// because its user may return later. Other regions signal interest by reading the build log.
pub fn is_awaited(snapshot: Option<&SnapshotRecord>, region: &RegionState) -> bool {
    snapshot.is_none_or(|snapshot| {
        let waits =
            |sandbox: &SandboxRecord| sandbox.origin.build == Some(snapshot.id) && sandbox.is_disk_awaited();
        let is_build = matches!(snapshot.source, SnapshotSource::Build { .. });
        !is_build || snapshot.listing == Listing::Listed || region.sandboxes.values().any(waits)
    })
}

fn should_start(me: NodeId, snapshot: &SnapshotRecord, workers: &[NodeId], region: &RegionState) -> bool {
    // The disk of a sandbox is captured by its owner.
    if !matches!(snapshot.source, SnapshotSource::Image { .. } | SnapshotSource::Build { .. }) {
        return false;
    }
    // This process has no such job, so its node's claim was left by a previous process.
    claimant(snapshot) == Some(me) || worker_for(snapshot, workers, region) == Some(me)
}

fn worker_for(snapshot: &SnapshotRecord, workers: &[NodeId], region: &RegionState) -> Option<NodeId> {
    claimant(snapshot).filter(|worker| is_up(region, *worker)).or_else(|| chosen(snapshot, workers))
}

fn claimant(snapshot: &SnapshotRecord) -> Option<NodeId> {
    snapshot.worker.filter(|_| snapshot.state.is_in_progress())
}

fn is_up(region: &RegionState, node_id: NodeId) -> bool {
    region.nodes.get(&node_id).is_some_and(|node| node.health != NodeHealth::Down)
}

/// Returns the ready nodes of the region's default architecture or, if there are none, those that are not down.
fn workers(region: &RegionState) -> Vec<NodeId> {
    let default = architecture::region_default(region);
    let with_health = |predicate: fn(NodeHealth) -> bool| {
        let native = region.nodes.iter().filter(move |(_, node)| node.architecture.or(default) == default);
        native.filter(move |(_, node)| predicate(node.health)).map(|(node_id, _)| *node_id)
    };
    let ready: Vec<NodeId> = with_health(|health| health == NodeHealth::Ready).collect();
    match ready.is_empty() {
        false => ready,
        true => with_health(|health| health != NodeHealth::Down).collect(),
    }
}

/// Returns the workers that offer the level. If none does, any worker takes the build, which fails with a clear error.
fn offering(region: &RegionState, workers: &[NodeId], level: Isolation) -> Vec<NodeId> {
    let offers = |node_id: &NodeId| {
        region.nodes.get(node_id).is_some_and(|node| node.isolation_levels().contains(level))
    };
    let capable: Vec<NodeId> = workers.iter().copied().filter(offers).collect();
    if capable.is_empty() { workers.to_vec() } else { capable }
}

/// Rendezvous hashing: spreads snapshots over the workers. When one leaves, only its own snapshots move.
fn chosen(snapshot: &SnapshotRecord, workers: &[NodeId]) -> Option<NodeId> {
    let key = affinity_key(snapshot);
    workers.iter().copied().max_by_key(|node_id| (weight(key, *node_id), *node_id))
}

/// Returns the affinity key. Builds of the same Dockerfile go to the same node, regardless of snapshot name,
/// to reuse its build cache.
fn affinity_key(snapshot: &SnapshotRecord) -> u64 {
    let (high, low) = match &snapshot.source {
        SnapshotSource::Build { dockerfile, .. } => {
            return dockerfile.bytes().map(u64::from).fold(SEED, mix);
        }
        SnapshotSource::Given | SnapshotSource::Image { .. } | SnapshotSource::Sandbox { .. } => {
            snapshot.id.0.as_u64_pair()
        }
    };
    mix(mix(SEED, high), low)
}

fn weight(key: u64, node_id: NodeId) -> u64 {
    mix(key, node_id.0)
}

const SEED: u64 = 0xcbf2_9ce4_8422_2325;

/// Must give the same result on every node and in every version.
fn mix(hash: u64, word: u64) -> u64 {
    let mixed = (hash ^ word).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    mixed ^ (mixed >> 29)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use atoll_api::ids::OrganizationId;
    use atoll_api::sandbox::Resources;
    use atoll_consensus::state::cluster::SnapshotState;
    use atoll_consensus::state::region::RegionNode;

    use super::*;

    const RESOURCES: Resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };

    fn eu() -> RegionName {
        "eu".parse().unwrap()
    }

    fn region(healths: &[NodeHealth]) -> RegionState {
        let mut region = RegionState::default();
        for (n, health) in (1..).zip(healths) {
            let node = RegionNode {
                lease: None,
                total: RESOURCES,
                sandboxes_max: 1,
                health: *health,
                changed_at_ms: 0,
                cordoned: false,
                fences: false,
                away_ms: 0,
                is_given_up: false,
                removal_locks: Vec::new(),
                isolation: Default::default(),
                vm: false,
                min_isolation: Default::default(),
                architecture: None,
            };
            region.nodes.insert(NodeId(n), node);
        }
        region
    }

    fn snapshot(id: u128) -> SnapshotRecord {
        let source = SnapshotSource::Image { name: "a:1".into() };
        let organization_id = OrganizationId(uuid::Uuid::from_u128(1));
        let pending = SnapshotRecord::pending(
            SnapshotId(uuid::Uuid::from_u128(id)),
            organization_id,
            source,
            RESOURCES,
            1,
        );
        SnapshotRecord { made_in: Some(eu()), ..pending }
    }

    fn cluster(snapshots: impl IntoIterator<Item = SnapshotRecord>) -> ClusterState {
        let mut cluster = ClusterState::default();
        for snapshot in snapshots {
            let own = cluster.own_snapshots.entry(snapshot.organization_id.unwrap()).or_default();
            own.insert(format!("s{}", snapshot.id), snapshot);
        }
        cluster
    }

    fn assigned(me: u64, cluster: &ClusterState, region: &RegionState) -> Vec<(u128, u64)> {
        let tasks = tasks(NodeId(me), &eu(), cluster, region, &ActiveAttempts::new(), 100);
        tasks.iter().map(|task| (task.key.id.0.as_u128(), task.attempt)).collect()
    }

    use NodeHealth::{Cordoned, Down, Ready};

    #[test]
    fn snapshots_are_spread_over_ready_nodes_without_overlap() {
        let cluster = cluster((0..60).map(snapshot));
        let region = region(&[Ready, Ready, Ready, Cordoned]);

        let shares: Vec<_> = (1..=4).map(|me| assigned(me, &cluster, &region)).collect();

        assert!(shares[..3].iter().all(|share| share.len() > 5), "{shares:?}");
        assert!(shares[3].is_empty(), "a cordoned node accepts no new work");
        let all: BTreeSet<u128> = shares.iter().flatten().map(|(id, _)| *id).collect();
        assert_eq!((all.len(), shares.iter().flatten().count()), (60, 60));
        assert_eq!(assigned(1, &cluster, &self::region(&[Cordoned, Down])).len(), 60);
        let us = tasks(NodeId(1), &"us".parse().unwrap(), &cluster, &region, &ActiveAttempts::new(), 100);
        assert!(us.is_empty(), "the snapshots belong to another region");
    }

    #[test]
    fn the_expected_worker_is_the_node_that_starts_the_snapshot() {
        let (cluster, region) = (cluster((0..20).map(snapshot)), region(&[Ready, Ready, Ready]));
        let expected = |snapshot| expected_worker(&snapshot, &eu(), &cluster, &region);

        for me in 1..=3 {
            for (id, _) in assigned(me, &cluster, &region) {
                assert_eq!(expected(snapshot(id)), Some(NodeId(me)));
            }
            let (state, worker) = (SnapshotState::Pulling, Some(NodeId(me)));
            assert_eq!(expected(SnapshotRecord { state, worker, ..snapshot(0) }), worker);
        }
        assert_eq!(expected(SnapshotRecord { state: SnapshotState::Active, ..snapshot(0) }), None);
        assert_eq!(expected(SnapshotRecord { made_in: "us".parse().ok(), ..snapshot(0) }), None);
    }

    #[test]
    fn organizations_take_turns_and_their_oldest_snapshots_go_first() {
        let of = |organization: u128, n: u128| SnapshotRecord {
            organization_id: Some(OrganizationId(uuid::Uuid::from_u128(organization))),
            created_at_ms: n as u64,
            ..snapshot(n)
        };
        let (cluster, region) = (cluster((8..20).map(|n| of(1, n)).chain([of(2, 99)])), region(&[Ready]));
        let next = |active: &[u128]| {
            let active = active.iter().map(|n| (snapshot(*n).id, 1)).collect();
            Vec::from_iter(
                tasks(NodeId(1), &eu(), &cluster, &region, &active, 3).iter().map(|it| it.key.id.0.as_u128()),
            )
        };

        assert_eq!([next(&[]), next(&[8, 9]), next(&[8, 9, 10])], [vec![8, 99, 9], vec![99], vec![]]);
    }

    #[test]
    fn only_nodes_of_the_default_architecture_prepare_snapshots() {
        use atoll_api::architecture::Architecture::{Amd64, Arm64};
        let (cluster, mut region) = (cluster((0..20).map(snapshot)), region(&[Ready, Ready, Ready]));
        for (node, architecture) in region.nodes.values_mut().zip([Arm64, Amd64, Arm64]) {
            node.architecture = Some(architecture);
        }

        let [first, second, third] = [1, 2, 3].map(|me| assigned(me, &cluster, &region).len());

        assert_eq!((first + third, second), (20, 0));
    }

    #[test]
    fn builds_go_to_nodes_with_the_default_isolation_level() {
        let (mut cluster, mut region) = (cluster((0..20).map(snapshot)), region(&[Ready, Ready]));
        cluster.default_isolation = Isolation::Gvisor;
        let shares = |region: &RegionState| [1, 2].map(|me| assigned(me, &cluster, region).len());
        assert_eq!(shares(&region).iter().sum::<usize>(), 20, "some node must report the failure");

        region.nodes.get_mut(&NodeId(2)).unwrap().isolation = Isolation::Gvisor;

        assert_eq!(shares(&region), [0, 20]);
    }

    #[test]
    fn takeover_happens_only_when_worker_is_down() {
        let in_progress = SnapshotRecord {
            state: SnapshotState::Pulling,
            attempt: 3,
            worker: Some(NodeId(2)),
            ..snapshot(1)
        };
        let cluster = cluster([in_progress]);
        let assignments = |region: &RegionState| -> Vec<Vec<(u128, u64)>> {
            [1, 3].map(|me| assigned(me, &cluster, region)).to_vec()
        };

        assert!(assignments(&region(&[Ready, Ready, Ready])).concat().is_empty());
        assert!(assignments(&region(&[Ready, Cordoned, Ready])).concat().is_empty());
        assert_eq!(assignments(&region(&[Ready, Down, Ready])).concat(), [(1, 4)]);
        assert_eq!(assigned(1, &cluster, &region(&[Ready])), [(1, 4)], "the worker has left");
    }

    #[test]
    fn job_of_previous_process_is_restarted() {
        let in_progress = SnapshotRecord {
            state: SnapshotState::Building,
            source: SnapshotSource::Build { dockerfile: "FROM a".into(), context_hashes: vec![] },
            attempt: 1,
            worker: Some(NodeId(1)),
            ..snapshot(1)
        };
        let (cluster, region) = (cluster([in_progress.clone()]), region(&[Ready, Ready]));

        assert_eq!(assigned(1, &cluster, &region), [(1, 2)]);
        assert!(assigned(2, &cluster, &region).is_empty());
        let active_attempts = ActiveAttempts::from([(in_progress.id, 1)]);
        assert!(tasks(NodeId(1), &eu(), &cluster, &region, &active_attempts, 100).is_empty());
    }

    #[test]
    fn only_unlisted_builds_need_a_waiter() {
        let source = SnapshotSource::Build { dockerfile: "FROM a".into(), context_hashes: vec![] };
        let unlisted = SnapshotRecord { source, listing: Listing::Unlisted, ..snapshot(1) };
        let region = region(&[Ready]);

        assert!(!is_awaited(Some(&unlisted), &region));
        assert!(is_awaited(Some(&SnapshotRecord { listing: Listing::Listed, ..unlisted }), &region));
        assert!(is_awaited(Some(&snapshot(1)), &region) && is_awaited(None, &region));
    }

    #[test]
    fn attempt_is_wanted_until_superseded_or_deleted() {
        let me = NodeId(1);
        let claimed =
            SnapshotRecord { state: SnapshotState::Pulling, attempt: 2, worker: Some(me), ..snapshot(1) };

        assert!(is_wanted(me, Some(&claimed), 2));
        assert!(is_wanted(me, Some(&claimed), 3), "about to be claimed");
        assert!(!is_wanted(me, Some(&claimed), 1));
        assert!(!is_wanted(NodeId(2), Some(&claimed), 2));
        assert!(!is_wanted(me, None, 2));
        let active = SnapshotRecord { state: SnapshotState::Active, ..claimed };
        assert!(!is_wanted(me, Some(&active), 3));
    }
}
