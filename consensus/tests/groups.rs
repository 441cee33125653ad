//! Tests of multi-node Raft groups, mostly on simulated time. Acknowledged writes must survive failures,
//! regardless of which node accepted them.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::NodeId;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::sandbox::Resources;
use atoll_consensus::disk::Disk;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterOutcome, ClusterState, OrganizationRecord};
use atoll_consensus::state::region::RegionCommand;
use atoll_consensus::{Compaction, Consensus, ConsensusConfig, GroupError, Offline, Timings};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError, StreamHandler};
use atoll_mesh::sim::NetworkConditions;
use atoll_mesh::stream::{GroupName, StreamHeader};
use atoll_wait::eventually;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};
use uuid::Uuid;

const SEED: u64 = 1;
const N1: NodeId = NodeId(1);
const N2: NodeId = NodeId(2);
const N3: NodeId = NodeId(3);
const N4: NodeId = NodeId(4);

fn put(number: u128) -> ClusterCommand {
    let organization = OrganizationRecord {
        name: number.to_string(),
        created_by: UserId(Uuid::nil()),
        created_at_ms: 0,
        default_region: None,
        suspension: None,
        default_queue_minutes: None,
        settings: Default::default(),
    };
    ClusterCommand::PutOrganization { organization_id: organization_id(number), organization }
}

fn organization_id(number: u128) -> OrganizationId {
    OrganizationId(Uuid::from_u128(number))
}

fn has_organizations(consensus: &Consensus, numbers: std::ops::Range<u128>) -> bool {
    consensus
        .cluster()
        .read(|state| numbers.clone().all(|n| state.organizations.contains_key(&organization_id(n))))
}

async fn put_all(simulation: &Simulation, at: NodeId, numbers: std::ops::Range<u128>) {
    for number in numbers {
        simulation.commit(at, put(number)).await;
    }
}

async fn wait_for_replication(simulation: &Simulation, numbers: std::ops::Range<u128>) {
    eventually(Duration::from_secs(20), "every node has everything", async || {
        simulation
            .running_nodes()
            .into_iter()
            .all(|node| has_organizations(&simulation.node(node), numbers.clone()))
    })
    .await;
}

async fn cluster_leader(simulation: &Simulation) -> NodeId {
    let leader =
        || simulation.running_nodes().into_iter().find(|node| simulation.node(*node).cluster().is_leader());
    eventually(Duration::from_secs(20), "the cluster group has a leader", async || leader().is_some()).await;
    leader().unwrap()
}

#[tokio::test(start_paused = true)]
async fn acknowledged_write_is_visible_on_every_node() {
    let simulation = Simulation::cluster(SEED, 3).await;

    for (number, writer) in [N1, N2, N3].into_iter().enumerate() {
        let number = number as u128;
        simulation.commit(writer, put(number)).await;
        for reader in [N1, N2, N3] {
            let reader = simulation.node(reader);
            reader.cluster().linearize().await.unwrap();
            assert!(has_organizations(&reader, 0..number + 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn concurrent_proposals_commit_through_any_node() {
    let simulation = Simulation::cluster(SEED, 3).await;

    let proposals = (0..600u128).map(|number| {
        let cluster = simulation.node(NodeId(1 + (number % 3) as u64)).cluster();
        async move { cluster.propose(put(number)).await }
    });
    let outcomes = futures_util::future::join_all(proposals).await;

    assert!(outcomes.iter().all(|outcome| *outcome == Ok(ClusterOutcome::Applied)));
    wait_for_replication(&simulation, 0..600).await;
}

/// Accepts forwarded proposals but drops the responses.
struct DropResponses(Consensus);

#[async_trait]
impl StreamHandler for DropResponses {
    async fn handle(&self, peer: NodeId, header: StreamHeader, mut stream: ByteStream) {
        if matches!(header, StreamHeader::Propose { .. }) {
            stream = Box::new(tokio::io::join(stream, tokio::io::sink()));
        }
        self.0.serve(peer, header, stream).await;
    }
}

#[tokio::test(start_paused = true)]
async fn follower_completes_proposal_without_leader_response() {
    let simulation = Simulation::cluster(SEED, 3).await;
    let leader = cluster_leader(&simulation).await;
    let follower = simulation.running_nodes().into_iter().find(|node| *node != leader).unwrap();
    let removal = ClusterCommand::RemoveNode { node_id: N4, now_ms: 1 };
    let rejected = simulation.node(leader).cluster().propose(removal.clone()).await.unwrap();
    assert_ne!(rejected, ClusterOutcome::Applied);
    simulation.network.start(leader, Arc::new(DropResponses(simulation.node(leader))));
    let (group, started_at) = (simulation.node(follower).cluster(), Instant::now());

    let outcomes = tokio::join!(group.propose(put(0)), group.propose(removal));

    assert_eq!((outcomes.0.unwrap(), outcomes.1.unwrap()), (ClusterOutcome::Applied, rejected));
    assert!(has_organizations(&simulation.node(follower), 0..1));
    assert!(started_at.elapsed() < Duration::from_millis(500), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn writes_resume_quickly_after_leader_crash() {
    for seed in 0..10 {
        let mut simulation = Simulation::cluster(seed, 3).await;
        put_all(&simulation, N2, 0..5).await;

        let leader = cluster_leader(&simulation).await;
        simulation.crash(leader).await;
        let killed = Instant::now();
        let survivor = simulation.running_nodes()[0];
        simulation.commit(survivor, put(5)).await;

        assert!(killed.elapsed() < Duration::from_millis(2_500), "seed {seed}: {:?}", killed.elapsed());
        wait_for_replication(&simulation, 0..6).await;
    }
}

#[tokio::test(start_paused = true)]
async fn acknowledged_writes_survive_full_restart() {
    let mut simulation = Simulation::cluster(SEED, 3).await;
    put_all(&simulation, N3, 0..20).await;

    for node in [N1, N2, N3] {
        simulation.crash(node).await;
    }
    for node in [N1, N2, N3] {
        simulation.start(node).await;
    }
    simulation.commit(N2, put(20)).await;

    wait_for_replication(&simulation, 0..21).await;
}

async fn wait_for_purge(simulation: &Simulation, node: NodeId) {
    let first_entry = [&b"log/"[..], &0u64.to_be_bytes()].concat();
    eventually(Duration::from_secs(5), "the log is purged", async || {
        let log = simulation.disk(node).scan("cluster", b"log/".to_vec()..b"log0".to_vec(), 1).unwrap();
        log.iter().all(|(key, _)| *key != first_entry)
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_node_catches_up_by_snapshot_when_the_log_is_purged() {
    let mut simulation = Simulation::new(SEED);
    simulation.compaction = Compaction { snapshot_every_entries: 50, entries_kept: 10 };
    simulation.bootstrap(N1).await;
    simulation.join(vec![N2, N3]).await;
    simulation.wait_for_voters(3, Duration::from_secs(10)).await;
    put_all(&simulation, N1, 0..200).await;

    let leader = cluster_leader(&simulation).await;
    wait_for_purge(&simulation, leader).await;
    let follower = [N1, N2, N3].into_iter().find(|node| *node != leader).unwrap();
    simulation.wipe(follower).await;
    simulation.start(follower).await;

    wait_for_replication(&simulation, 0..200).await;
    assert!(simulation.disk(follower).snapshot("cluster").unwrap().is_some());
    assert!(
        simulation.node(leader).cluster().is_leader(),
        "the follower caught up only under another leader"
    );
}

#[tokio::test(start_paused = true)]
async fn nodes_restart_with_purged_log() {
    let mut simulation = Simulation::new(SEED);
    simulation.compaction = Compaction { snapshot_every_entries: 20, entries_kept: 0 };
    simulation.bootstrap(N1).await;
    simulation.join(vec![N2, N3]).await;
    simulation.wait_for_voters(3, Duration::from_secs(10)).await;

    for round in 0..4u128 {
        put_all(&simulation, N2, round * 30..(round + 1) * 30).await;
        for node in [N1, N2, N3] {
            wait_for_purge(&simulation, node).await;
        }
        for node in [N1, N2, N3] {
            simulation.crash(node).await;
        }
        for node in [N1, N2, N3] {
            simulation.start(node).await;
        }
    }

    wait_for_replication(&simulation, 0..120).await;
}

#[tokio::test(start_paused = true)]
async fn concurrent_joins_converge_within_three_seconds() {
    let mut simulation = Simulation::new(SEED);
    simulation.bootstrap(N1).await;

    let started_at = Instant::now();
    simulation.join(vec![N2, N3, N4]).await;
    simulation.wait_for_voters(3, Duration::from_secs(3)).await;
    for node in [N2, N3, N4] {
        simulation.node(node).cluster().linearize().await.unwrap();
    }

    assert!(started_at.elapsed() < Duration::from_secs(3), "{:?}", started_at.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_leaves_every_group() {
    let simulation = Simulation::cluster(SEED, 4).await;
    let leader = cluster_leader(&simulation).await;

    simulation.commit(N1, ClusterCommand::RemoveNode { node_id: leader, now_ms: simulation.now_ms() }).await;

    let rest: Vec<NodeId> = [N1, N2, N3, N4].into_iter().filter(|node| *node != leader).collect();
    eventually(Duration::from_secs(20), "the removed node is out", async || {
        rest.iter().flat_map(|node| simulation.node(*node).statuses()).all(|group| {
            group.voters.len() == 3 && !group.voters.contains(&leader) && !group.learners.contains(&leader)
        })
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn quorum_loss_returns_no_leader_in_bounded_time() {
    let mut simulation = Simulation::cluster(SEED, 3).await;
    simulation.crash(N2).await;
    simulation.crash(N3).await;
    let cluster = simulation.node(N1).cluster();

    let started_at = Instant::now();
    let proposed = cluster.propose(put(1)).await;
    let read = cluster.linearize().await;

    let expected = GroupError::NoLeader { group: "cluster".to_owned() };
    assert_eq!((proposed, read), (Err(expected.clone()), Err(expected)));
    assert!(started_at.elapsed() < Duration::from_millis(2 * simulation.timings.no_leader_after_ms + 500));
}

#[tokio::test(start_paused = true)]
async fn leader_without_quorum_reports_no_leader() {
    let mut simulation = Simulation::cluster(SEED, 3).await;
    let leader = cluster_leader(&simulation).await;
    let cluster = simulation.node(leader).cluster();
    assert_eq!(cluster.status().leader, Some(leader));

    for other in [N1, N2, N3].into_iter().filter(|node| *node != leader) {
        simulation.crash(other).await;
    }

    eventually(Duration::from_secs(10), "the node reports no leader", async || {
        cluster.status().leader.is_none()
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn leader_is_stable_over_high_latency_links() {
    const ONE_WAY_MS: u64 = 150;
    let mut simulation = Simulation::new(SEED);
    let timings = simulation.timings.with_round_trip(2 * ONE_WAY_MS);
    (simulation.timings, simulation.cluster_timings) = (timings, timings);
    simulation.network.set_conditions(NetworkConditions {
        delay_ms: ONE_WAY_MS - 10..=ONE_WAY_MS,
        lost_per_mille: 10,
        // QUIC retransmits after about 1.5 round trips.
        retransmit_ms: 3 * ONE_WAY_MS..=4 * ONE_WAY_MS,
    });
    simulation.bootstrap(N1).await;
    simulation.join(vec![N2, N3]).await;
    simulation.wait_for_voters(3, Duration::from_secs(60)).await;
    let terms = || [N1, N2, N3].map(|node| simulation.node(node).cluster().status().term);
    let (before, started_at) = (terms(), Instant::now());

    let mut slowest = Duration::ZERO;
    for number in 0.. {
        let proposed_at = Instant::now();
        simulation.commit([N1, N2, N3][number as usize % 3], put(number)).await;
        slowest = slowest.max(proposed_at.elapsed());
        tokio::time::sleep(Duration::from_secs(1)).await;
        if started_at.elapsed() > Duration::from_secs(600) {
            break;
        }
    }

    assert_eq!(terms(), before, "there should be no election for ten minutes");
    assert!(slowest < Duration::from_secs(4), "{slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn disk_failure_stops_replica() {
    let simulation = Simulation::cluster(SEED, 3).await;
    let node = simulation.node(N2);

    simulation.disk(N2).lose_power(0);
    simulation.commit(N1, put(1)).await;
    let cause = tokio::time::timeout(Duration::from_secs(10), node.stopped()).await.unwrap();

    assert!(cause.contains("has lost its power"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn oversized_command_is_rejected() {
    let simulation = Simulation::cluster(SEED, 1).await;
    let organization = OrganizationRecord {
        name: "x".repeat(1_000_000),
        created_by: UserId(Uuid::nil()),
        created_at_ms: 0,
        default_region: None,
        suspension: None,
        default_queue_minutes: None,
        settings: Default::default(),
    };
    let command = ClusterCommand::PutOrganization { organization_id: organization_id(1), organization };

    let rejected = simulation.node(N1).cluster().propose(command).await;

    assert!(matches!(rejected, Err(GroupError::TooLarge { .. })), "{rejected:?}");
}

/// A link for a single node without peers.
struct NoLink;

#[async_trait]
impl Link for NoLink {
    fn local_node(&self) -> NodeId {
        N1
    }

    async fn open(&self, peer: NodeId, _: StreamHeader, _: Duration) -> Result<ByteStream, LinkError> {
        Err(LinkError::UnknownPeer(peer))
    }
}

fn disk_config(dir: &std::path::Path) -> ConsensusConfig {
    ConsensusConfig {
        node_id: N1,
        data_dir: dir.to_owned(),
        timings: Timings::default(),
        cluster_timings: Timings::default(),
        compaction: Compaction { snapshot_every_entries: 20, entries_kept: 5 },
        runtime: tokio::runtime::Handle::current(),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_reopen() {
    let dir = tempfile::tempdir().unwrap();

    for restart in 0..3u128 {
        let consensus = Consensus::open(disk_config(dir.path()), Arc::new(NoLink)).await.unwrap();
        consensus.bootstrap(GroupName::Cluster).await.unwrap();
        for number in restart * 30..(restart + 1) * 30 {
            consensus.cluster().propose(put(number)).await.unwrap();
        }
        assert!(has_organizations(&consensus, 0..(restart + 1) * 30));
        consensus.shutdown().await;
    }
}

#[tokio::test]
async fn slow_reader_does_not_block_raft_thread() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = Consensus::open(disk_config(dir.path()), Arc::new(NoLink)).await.unwrap();
    consensus.bootstrap(GroupName::Cluster).await.unwrap();
    let (group, read_group) = (consensus.cluster(), consensus.cluster());
    group.propose(put(0)).await.unwrap();
    let ((reads, is_reading), (done, is_done)) = (oneshot::channel(), std::sync::mpsc::channel());
    let reader = std::thread::spawn(move || {
        read_group.read(|_| {
            reads.send(()).unwrap();
            is_done.recv_timeout(Duration::from_secs(30))
        })
    });
    is_reading.await.unwrap();

    let mut proposed = pin!(group.propose(put(1)));
    // Long enough for the membership controller to run, which also reads the state.
    assert!(timeout(Duration::from_millis(500), &mut proposed).await.is_err());
    done.send(()).expect("the read did not block the runtime thread");

    proposed.await.unwrap();
    assert_eq!(reader.join().unwrap(), Ok(()));
    assert!(has_organizations(&consensus, 0..2));
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_directory_is_locked() {
    let dir = tempfile::tempdir().unwrap();
    let _first = Consensus::open(disk_config(dir.path()), Arc::new(NoLink)).await.unwrap();

    let second = Consensus::open(disk_config(dir.path()), Arc::new(NoLink)).await.err().unwrap();

    assert!(format!("{second:#}").contains("is in use"), "{second:#}");
}

#[tokio::test(start_paused = true)]
async fn survivor_recovers_from_quorum_loss() {
    let mut simulation = Simulation::cluster(SEED, 5).await;
    put_all(&simulation, N1, 0..20).await;
    wait_for_replication(&simulation, 0..20).await;
    for node in 1..=5 {
        simulation.crash(NodeId(node)).await;
    }

    let offline = Offline::with_disk(Arc::new(simulation.disk(N4)));
    let stored = offline.load::<ClusterState>(&GroupName::Cluster).unwrap().unwrap();
    assert_eq!((stored.voters.len(), stored.state.organizations.len()), (5, 20));
    let lost = [N1, N2, N3].map(|node_id| ClusterCommand::RemoveNode { node_id, now_ms: 1 });
    offline.force_single_voter::<ClusterState>(&GroupName::Cluster, N4, &lost).unwrap();
    simulation.start(N4).await;
    simulation.commit(N4, put(20)).await;

    assert!(has_organizations(&simulation.node(N4), 0..21));
    let removed = simulation.node(N4).cluster().read(|state| state.removed_nodes.len());
    assert_eq!(removed, 3);
    // Another survivor rejoins with its existing log.
    let other = NodeId(5);
    simulation.start(other).await;
    eventually(Duration::from_secs(20), "the second survivor catches up", async || {
        has_organizations(&simulation.node(other), 0..21)
    })
    .await;
    assert_eq!(simulation.node(other).cluster().leader(), Some(N4));
}

#[tokio::test(start_paused = true)]
async fn replica_restored_from_state_accepts_writes() {
    let mut simulation = Simulation::cluster(SEED, 1).await;
    put_all(&simulation, N1, 0..3).await;
    let state = simulation.node(N1).cluster().read(ClusterState::clone);
    simulation.wipe(N1).await;

    let offline = Offline::with_disk(Arc::new(simulation.disk(N1)));
    offline.bootstrap_with_state(&GroupName::Cluster, N1, state.clone()).unwrap();
    assert!(
        offline.bootstrap_with_state(&GroupName::Cluster, N1, state).is_err(),
        "the replica already exists"
    );
    simulation.start(N1).await;
    simulation.commit(N1, put(3)).await;

    assert!(has_organizations(&simulation.node(N1), 0..4));
}

#[tokio::test(start_paused = true)]
async fn the_first_of_two_nodes_can_leave() {
    let mut simulation = Simulation::cluster(SEED, 2).await;
    simulation.commit(N2, ClusterCommand::CordonNode { node_id: N1, cordoned: true }).await;
    eventually(Duration::from_secs(20), "the second node is the only voter", async || {
        simulation.node(N2).statuses().iter().all(|group| group.voters == [N2] && group.leader == Some(N2))
    })
    .await;

    simulation.commit(N2, ClusterCommand::RemoveNode { node_id: N1, now_ms: simulation.now_ms() }).await;
    simulation.crash(N1).await;

    simulation.commit(N2, put(1)).await;
}

#[tokio::test(start_paused = true)]
async fn followers_with_slow_disks_keep_up() {
    let mut simulation = Simulation::cluster(SEED, 1).await;
    simulation.disk_latency = Duration::from_millis(250);
    simulation.join(vec![N2, N3]).await;
    simulation.wait_for_voters(3, Duration::from_secs(20)).await;

    let cluster = &simulation.node(N1).cluster();
    let proposals = (0..200u32).map(|number| async move {
        tokio::time::sleep(Duration::from_millis(50) * number).await;
        let proposed_at = Instant::now();
        assert_eq!(cluster.propose(put(number.into())).await, Ok(ClusterOutcome::Applied));
        proposed_at.elapsed()
    });
    let slowest = futures_util::future::join_all(proposals).await.into_iter().max().unwrap();

    assert!(slowest < Duration::from_millis(2_000), "{slowest:?}");
}

/// The leader's disk is slow, so a follower persists the entry first.
#[tokio::test(start_paused = true)]
async fn leader_that_lost_unsynced_entry_does_not_reuse_term() {
    let mut simulation = Simulation::new(21);
    simulation.disk_latency = Duration::from_millis(50);
    simulation.bootstrap(NodeId(1)).await;
    simulation.disk_latency = Duration::from_millis(1);
    simulation.join(vec![NodeId(2), NodeId(3)]).await;
    simulation.wait_for_voters(3, Duration::from_secs(10)).await;
    let region =
        |simulation: &Simulation, node| simulation.node(NodeId(node)).region(&Simulation::region()).unwrap();
    let offer = |node| RegionCommand::OfferNode {
        node_id: NodeId(node),
        total: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 },
        sandboxes_max: 1,
        now_ms: 0,
        fence: None,
        isolation: None,
        min_isolation: None,
        vm: None,
        architecture: None,
    };
    let leader = region(&simulation, 1);
    // Wait for the last membership change to be synced.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(leader.is_leader());

    let pending = tokio::time::timeout(Duration::from_millis(40), leader.propose(offer(8))).await;
    assert!(pending.is_err(), "the entry is not synced on the leader yet");
    assert!(
        (1..=3).all(|node| region(&simulation, node).read(|state| !state.nodes.contains_key(&NodeId(8))))
    );
    simulation.disk(NodeId(1)).lose_power(0);
    simulation.crash(NodeId(1)).await;
    simulation.start(NodeId(1)).await;
    region(&simulation, 1).propose(offer(9)).await.unwrap();

    for node in 1..=3 {
        region(&simulation, node).linearize().await.unwrap();
        let has =
            |offered| region(&simulation, node).read(|state| state.nodes.contains_key(&NodeId(offered)));
        assert_eq!([8, 9].map(has), [true; 2], "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn idle_learner_applies_writes_promptly_and_recovers_from_a_restart() {
    let mut simulation = Simulation::cluster(SEED, 2).await;
    tokio::time::sleep(Duration::from_secs(2)).await;

    put_all(&simulation, N1, 0..1).await;
    let has_write = async || has_organizations(&simulation.node(N2), 0..1);
    eventually(Duration::from_millis(100), "the learner has the write", has_write).await;
    simulation.crash(N2).await;
    let learner = simulation.start(N2).await;

    learner.cluster().linearize().await.unwrap();
    assert!(has_organizations(&learner, 0..1));
}

#[tokio::test(start_paused = true)]
async fn idle_group_survives_a_short_partition_and_replaces_a_crashed_leader() {
    // Cover every phase of the idle heartbeat interval.
    for seed in 0..5 {
        let mut simulation = Simulation::cluster(seed, 3).await;
        let leader = cluster_leader(&simulation).await;
        let others: Vec<NodeId> = [N1, N2, N3].into_iter().filter(|node| *node != leader).collect();
        let follower = simulation.node(others[0]).cluster();
        let term = follower.status().term;

        tokio::time::sleep(Duration::from_millis(4_000 + 100 * seed)).await;
        simulation.network.partition(&[leader], &others);
        tokio::time::sleep(Duration::from_millis(300)).await;
        simulation.network.heal();
        tokio::time::sleep(Duration::from_secs(4)).await;
        assert_eq!(follower.status().term, term, "seed {seed}");

        simulation.crash(leader).await;
        let crashed_at = Instant::now();
        simulation.commit(others[0], put(0)).await;
        let outage = crashed_at.elapsed();
        assert!(outage < Duration::from_millis(1_500), "seed {seed}: {outage:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn learner_of_a_large_region_lags_only_while_it_is_uninvolved() {
    let simulation = Simulation::cluster(SEED, 6).await;
    simulation.network.set_conditions(NetworkConditions { delay_ms: 1..=1, ..NetworkConditions::reliable() });
    tokio::time::sleep(Duration::from_secs(1)).await;
    let region = |node: NodeId| simulation.node(node).region(&Simulation::region()).unwrap();
    let leader = region(simulation.region_leader().await);
    let learner_id = leader.status().learners[0];
    let learner = region(learner_id);
    // A rejected command is a log entry too.
    let write = || RegionCommand::WithdrawNode { node_id: NodeId(99) };
    let is_current = || learner.status().last_applied == leader.status().last_applied;
    let soon = Duration::from_millis(30);

    leader.propose(write()).await.unwrap();
    tokio::time::sleep(soon).await;
    assert!(!is_current());
    eventually(Duration::from_millis(100), "the learner has the write", async || is_current()).await;

    leader.propose(write()).await.unwrap();
    leader.expedite(learner_id);
    tokio::time::sleep(soon).await;
    assert!(is_current());

    tokio::time::sleep(Duration::from_secs(1)).await;
    leader.propose(write()).await.unwrap();
    timeout(soon, learner.linearize()).await.expect("a read ends the delay").unwrap();
}
