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
use atoll_consensus::simulation::{Simulation, eventually};
use atoll_consensus::state::cluster::{ClusterCommand, ClusterOutcome, ClusterState, OrganizationRecord};
use atoll_consensus::state::region::RegionCommand;
use atoll_consensus::{Compaction, Consensus, ConsensusConfig, GroupError, Offline, Timings};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError, StreamHandler};
use atoll_mesh::sim::Weather;
use atoll_mesh::stream::{GroupName, StreamHeader};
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

fn has(consensus: &Consensus, numbers: std::ops::Range<u128>) -> bool {
    consensus
        .cluster()
        .read(|state| numbers.clone().all(|n| state.organizations.contains_key(&organization_id(n))))
}

async fn put_all(simulation: &Simulation, at: NodeId, numbers: std::ops::Range<u128>) {
    for number in numbers {
        simulation.decide(at, put(number)).await;
    }
}

async fn until_all_have(simulation: &Simulation, numbers: std::ops::Range<u128>) {
    eventually(Duration::from_secs(20), "every node has everything", || {
        simulation.up().into_iter().all(|node| has(&simulation.node(node), numbers.clone()))
    })
    .await;
}

async fn cluster_leader(simulation: &Simulation) -> NodeId {
    let leader = || simulation.up().into_iter().find(|node| simulation.node(*node).cluster().is_leader());
    eventually(Duration::from_secs(20), "the cluster group has a leader", || leader().is_some()).await;
    leader().unwrap()
}

#[tokio::test(start_paused = true)]
async fn what_any_node_answered_every_node_reads() {
    let simulation = Simulation::cluster(SEED, 3).await;

    for (number, writer) in [N1, N2, N3].into_iter().enumerate() {
        let number = number as u128;
        simulation.decide(writer, put(number)).await;
        for reader in [N1, N2, N3] {
            let reader = simulation.node(reader);
            reader.cluster().linearize().await.unwrap();
            assert!(has(&reader, 0..number + 1));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn many_proposals_at_once_are_all_decided_on_leader_and_followers() {
    let simulation = Simulation::cluster(SEED, 3).await;

    let proposals = (0..600u128).map(|number| {
        let cluster = simulation.node(NodeId(1 + (number % 3) as u64)).cluster();
        async move { cluster.propose(put(number)).await }
    });
    let outcomes = futures_util::future::join_all(proposals).await;

    assert!(outcomes.iter().all(|outcome| *outcome == Ok(ClusterOutcome::Applied)));
    until_all_have(&simulation, 0..600).await;
}

/// Accepts forwarded proposals but drops the responses.
struct Unheard(Consensus);

#[async_trait]
impl StreamHandler for Unheard {
    async fn handle(&self, peer: NodeId, header: StreamHeader, mut stream: ByteStream) {
        if matches!(header, StreamHeader::Propose { .. }) {
            stream = Box::new(tokio::io::join(stream, tokio::io::sink()));
        }
        self.0.serve(peer, header, stream).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_has_applied_its_proposal_needs_no_answer_of_the_leader() {
    let simulation = Simulation::cluster(SEED, 3).await;
    let leader = cluster_leader(&simulation).await;
    let follower = simulation.up().into_iter().find(|node| *node != leader).unwrap();
    let removal = ClusterCommand::RemoveNode { node_id: N4, now_ms: 1 };
    let refused = simulation.node(leader).cluster().propose(removal.clone()).await.unwrap();
    assert_ne!(refused, ClusterOutcome::Applied);
    simulation.network.start(leader, Arc::new(Unheard(simulation.node(leader))));
    let (group, began) = (simulation.node(follower).cluster(), Instant::now());

    let outcomes = tokio::join!(group.propose(put(0)), group.propose(removal));

    assert_eq!((outcomes.0.unwrap(), outcomes.1.unwrap()), (ClusterOutcome::Applied, refused));
    assert!(has(&simulation.node(follower), 0..1));
    assert!(began.elapsed() < Duration::from_millis(500), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn writes_go_on_soon_after_the_leader_is_killed() {
    for seed in 0..10 {
        let mut simulation = Simulation::cluster(seed, 3).await;
        put_all(&simulation, N2, 0..5).await;

        let leader = cluster_leader(&simulation).await;
        simulation.crash(leader).await;
        let killed = Instant::now();
        let survivor = simulation.up()[0];
        simulation.decide(survivor, put(5)).await;

        assert!(killed.elapsed() < Duration::from_millis(2_500), "seed {seed}: {:?}", killed.elapsed());
        until_all_have(&simulation, 0..6).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_of_all_nodes_keeps_what_was_answered() {
    let mut simulation = Simulation::cluster(SEED, 3).await;
    put_all(&simulation, N3, 0..20).await;

    for node in [N1, N2, N3] {
        simulation.crash(node).await;
    }
    for node in [N1, N2, N3] {
        simulation.start(node).await;
    }
    simulation.decide(N2, put(20)).await;

    until_all_have(&simulation, 0..21).await;
}

#[tokio::test(start_paused = true)]
async fn a_wiped_node_catches_up_by_snapshot_when_the_log_is_purged() {
    let mut simulation = Simulation::new(SEED);
    simulation.compaction = Compaction { snapshot_every_entries: 50, entries_kept: 10 };
    simulation.found(N1).await;
    simulation.join(vec![N2, N3]).await;
    simulation.until_voters(3, Duration::from_secs(10)).await;
    put_all(&simulation, N1, 0..200).await;

    let leader = cluster_leader(&simulation).await;
    let first = simulation.disk(leader).scan("cluster", b"log/".to_vec()..b"log0".to_vec(), 1).unwrap();
    assert_ne!(first[0].0, [&b"log/"[..], &0u64.to_be_bytes()].concat(), "nothing was purged");
    let follower = [N1, N2, N3].into_iter().find(|node| *node != leader).unwrap();
    simulation.wipe(follower).await;
    simulation.start(follower).await;

    until_all_have(&simulation, 0..200).await;
    assert!(simulation.disk(follower).snapshot("cluster").unwrap().is_some());
    assert!(
        simulation.node(leader).cluster().is_leader(),
        "the follower caught up only under another leader"
    );
}

#[tokio::test(start_paused = true)]
async fn a_purged_log_does_not_keep_nodes_from_starting() {
    let mut simulation = Simulation::new(SEED);
    simulation.compaction = Compaction { snapshot_every_entries: 20, entries_kept: 0 };
    simulation.found(N1).await;
    simulation.join(vec![N2, N3]).await;
    simulation.until_voters(3, Duration::from_secs(10)).await;

    for round in 0..4u128 {
        put_all(&simulation, N2, round * 30..(round + 1) * 30).await;
        for node in [N1, N2, N3] {
            simulation.crash(node).await;
        }
        for node in [N1, N2, N3] {
            simulation.start(node).await;
        }
    }

    until_all_have(&simulation, 0..120).await;
}

#[tokio::test(start_paused = true)]
async fn three_nodes_that_join_at_once_vote_within_three_seconds() {
    let mut simulation = Simulation::new(SEED);
    simulation.found(N1).await;

    let began = Instant::now();
    simulation.join(vec![N2, N3, N4]).await;
    simulation.until_voters(3, Duration::from_secs(3)).await;
    for node in [N2, N3, N4] {
        simulation.node(node).cluster().linearize().await.unwrap();
    }

    assert!(began.elapsed() < Duration::from_secs(3), "{:?}", began.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_removed_node_leaves_every_group() {
    let simulation = Simulation::cluster(SEED, 4).await;
    let leader = cluster_leader(&simulation).await;

    simulation.decide(N1, ClusterCommand::RemoveNode { node_id: leader, now_ms: simulation.now_ms() }).await;

    let rest: Vec<NodeId> = [N1, N2, N3, N4].into_iter().filter(|node| *node != leader).collect();
    eventually(Duration::from_secs(20), "the removed node is out", || {
        rest.iter().flat_map(|node| simulation.node(*node).statuses()).all(|group| {
            group.voters.len() == 3 && !group.voters.contains(&leader) && !group.learners.contains(&leader)
        })
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn without_a_quorum_the_answer_is_no_leader_in_bounded_time() {
    let mut simulation = Simulation::cluster(SEED, 3).await;
    simulation.crash(N2).await;
    simulation.crash(N3).await;
    let cluster = simulation.node(N1).cluster();

    let began = Instant::now();
    let proposed = cluster.propose(put(1)).await;
    let read = cluster.linearize().await;

    let expected = GroupError::NoLeader { group: "cluster".to_owned() };
    assert_eq!((proposed, read), (Err(expected.clone()), Err(expected)));
    assert!(began.elapsed() < Duration::from_millis(2 * simulation.timings.no_leader_after_ms + 500));
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_no_quorum_answers_is_shown_as_none() {
    let mut simulation = Simulation::cluster(SEED, 3).await;
    let leader = cluster_leader(&simulation).await;
    let cluster = simulation.node(leader).cluster();
    assert_eq!(cluster.status().leader, Some(leader));

    for other in [N1, N2, N3].into_iter().filter(|node| *node != leader) {
        simulation.crash(other).await;
    }

    eventually(Duration::from_secs(10), "the node reports no leader", || cluster.status().leader.is_none()).await;
}

#[tokio::test(start_paused = true)]
async fn voters_on_three_continents_keep_their_leader() {
    const ONE_WAY_MS: u64 = 150;
    let mut simulation = Simulation::new(SEED);
    let timings = simulation.timings.across(2 * ONE_WAY_MS);
    (simulation.timings, simulation.cluster_timings) = (timings, timings);
    simulation.network.set_weather(Weather {
        delay_ms: ONE_WAY_MS - 10..=ONE_WAY_MS,
        lost_per_mille: 10,
        // QUIC retransmits after about 1.5 round trips.
        retransmit_ms: 3 * ONE_WAY_MS..=4 * ONE_WAY_MS,
    });
    simulation.found(N1).await;
    simulation.join(vec![N2, N3]).await;
    simulation.until_voters(3, Duration::from_secs(60)).await;
    let terms = || [N1, N2, N3].map(|node| simulation.node(node).cluster().status().term);
    let (before, began) = (terms(), Instant::now());

    let mut slowest = Duration::ZERO;
    for number in 0.. {
        let asked = Instant::now();
        simulation.decide([N1, N2, N3][number as usize % 3], put(number)).await;
        slowest = slowest.max(asked.elapsed());
        tokio::time::sleep(Duration::from_secs(1)).await;
        if began.elapsed() > Duration::from_secs(600) {
            break;
        }
    }

    assert_eq!(terms(), before, "there should be no election for ten minutes");
    assert!(slowest < Duration::from_secs(4), "{slowest:?}");
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_disk_fails_says_that_it_has_stopped() {
    let simulation = Simulation::cluster(SEED, 3).await;
    let node = simulation.node(N2);

    simulation.disk(N2).lose_power(0);
    simulation.decide(N1, put(1)).await;
    let cause = tokio::time::timeout(Duration::from_secs(10), node.stopped()).await.unwrap();

    assert!(cause.contains("has lost its power"), "{cause}");
}

#[tokio::test(start_paused = true)]
async fn a_command_too_big_for_the_log_is_refused() {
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

    let refused = simulation.node(N1).cluster().propose(command).await;

    assert!(matches!(refused, Err(GroupError::TooLarge { .. })), "{refused:?}");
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

fn on_files(dir: &std::path::Path) -> ConsensusConfig {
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
async fn a_node_finds_on_its_files_what_it_answered() {
    let dir = tempfile::tempdir().unwrap();

    for life in 0..3u128 {
        let consensus = Consensus::open(on_files(dir.path()), Arc::new(NoLink)).await.unwrap();
        consensus.found(GroupName::Cluster).await.unwrap();
        for number in life * 30..(life + 1) * 30 {
            consensus.cluster().propose(put(number)).await.unwrap();
        }
        assert!(has(&consensus, 0..(life + 1) * 30));
        consensus.shutdown().await;
    }
}

#[tokio::test]
async fn a_long_reader_delays_what_is_applied_and_nothing_else_on_the_thread() {
    let dir = tempfile::tempdir().unwrap();
    let consensus = Consensus::open(on_files(dir.path()), Arc::new(NoLink)).await.unwrap();
    consensus.found(GroupName::Cluster).await.unwrap();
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
    assert!(has(&consensus, 0..2));
    consensus.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_belongs_to_one_process() {
    let dir = tempfile::tempdir().unwrap();
    let _first = Consensus::open(on_files(dir.path()), Arc::new(NoLink)).await.unwrap();

    let second = Consensus::open(on_files(dir.path()), Arc::new(NoLink)).await.err().unwrap();

    assert!(format!("{second:#}").contains("is in use"), "{second:#}");
}

#[tokio::test(start_paused = true)]
async fn who_is_left_of_a_lost_majority_goes_on_alone_with_all_it_knew() {
    let mut simulation = Simulation::cluster(SEED, 5).await;
    put_all(&simulation, N1, 0..20).await;
    until_all_have(&simulation, 0..20).await;
    for node in 1..=5 {
        simulation.crash(NodeId(node)).await;
    }

    let offline = Offline::on(Arc::new(simulation.disk(N4)));
    let remains = offline.remains::<ClusterState>(&GroupName::Cluster).unwrap().unwrap();
    assert_eq!((remains.voters.len(), remains.state.organizations.len()), (5, 20));
    let lost = [N1, N2, N3].map(|node_id| ClusterCommand::RemoveNode { node_id, now_ms: 1 });
    offline.go_on_alone::<ClusterState>(&GroupName::Cluster, N4, &lost).unwrap();
    simulation.start(N4).await;
    simulation.decide(N4, put(20)).await;

    assert!(has(&simulation.node(N4), 0..21));
    let removed = simulation.node(N4).cluster().read(|state| state.removed_nodes.len());
    assert_eq!(removed, 3);
    // Another survivor rejoins with its existing log.
    let other = NodeId(5);
    simulation.start(other).await;
    eventually(Duration::from_secs(20), "the second survivor catches up", || has(&simulation.node(other), 0..21))
        .await;
    assert_eq!(simulation.node(other).cluster().leader(), Some(N4));
}

#[tokio::test(start_paused = true)]
async fn a_replica_that_is_made_of_a_state_leads_and_takes_others_in() {
    let mut simulation = Simulation::cluster(SEED, 1).await;
    put_all(&simulation, N1, 0..3).await;
    let state = simulation.node(N1).cluster().read(ClusterState::clone);
    simulation.wipe(N1).await;

    let offline = Offline::on(Arc::new(simulation.disk(N1)));
    offline.begin_with(&GroupName::Cluster, N1, state.clone()).unwrap();
    assert!(offline.begin_with(&GroupName::Cluster, N1, state).is_err(), "the replica already exists");
    simulation.start(N1).await;
    simulation.decide(N1, put(3)).await;

    assert!(has(&simulation.node(N1), 0..4));
}

#[tokio::test(start_paused = true)]
async fn the_first_of_two_nodes_can_leave() {
    let mut simulation = Simulation::cluster(SEED, 2).await;
    simulation.decide(N2, ClusterCommand::CordonNode { node_id: N1, cordoned: true }).await;
    eventually(Duration::from_secs(20), "the second node is the only voter", || {
        simulation.node(N2).statuses().iter().all(|group| group.voters == [N2] && group.leader == Some(N2))
    })
    .await;

    simulation.decide(N2, ClusterCommand::RemoveNode { node_id: N1, now_ms: simulation.now_ms() }).await;
    simulation.crash(N1).await;

    simulation.decide(N2, put(1)).await;
}

#[tokio::test(start_paused = true)]
async fn followers_whose_disks_are_slower_than_a_heartbeat_keep_up_with_steady_writes() {
    let mut simulation = Simulation::cluster(SEED, 1).await;
    simulation.disk_latency = Duration::from_millis(250);
    simulation.join(vec![N2, N3]).await;
    simulation.until_voters(3, Duration::from_secs(20)).await;

    let cluster = &simulation.node(N1).cluster();
    let proposals = (0..200u32).map(|number| async move {
        tokio::time::sleep(Duration::from_millis(50) * number).await;
        let asked = Instant::now();
        assert_eq!(cluster.propose(put(number.into())).await, Ok(ClusterOutcome::Applied));
        asked.elapsed()
    });
    let slowest = futures_util::future::join_all(proposals).await.into_iter().max().unwrap();

    assert!(slowest < Duration::from_millis(2_000), "{slowest:?}");
}

/// The leader's disk is slow, so a follower persists the entry first.
#[tokio::test(start_paused = true)]
async fn a_leader_that_loses_an_entry_which_a_follower_has_does_not_go_on_in_its_term() {
    let mut simulation = Simulation::new(21);
    simulation.disk_latency = Duration::from_millis(50);
    simulation.found(NodeId(1)).await;
    simulation.disk_latency = Duration::from_millis(1);
    simulation.join(vec![NodeId(2), NodeId(3)]).await;
    simulation.until_voters(3, Duration::from_secs(10)).await;
    let region =
        |simulation: &Simulation, node| simulation.node(NodeId(node)).region(&Simulation::region()).unwrap();
    let offer = |node| RegionCommand::OfferNode {
        node_id: NodeId(node),
        total: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 },
        sandboxes_max: 1,
        now_ms: 0,
        fence: None,
        isolation: None,
    };
    let leader = region(&simulation, 1);
    // Wait for the last membership change to be synced.
    tokio::time::sleep(Duration::from_secs(1)).await;
    assert!(leader.is_leader());

    let unanswered = tokio::time::timeout(Duration::from_millis(40), leader.propose(offer(8))).await;
    assert!(unanswered.is_err(), "the entry is not synced on the leader yet");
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
