//! Tests replicas that lack entries which they once had. In old data, the log may have been purged before the
//! snapshot was saved.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::NodeId;
use atoll_consensus::disk::memory::MemoryDisk;
use atoll_consensus::disk::{Change, Disk};
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState};
use atoll_consensus::{Consensus, Offline};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::StreamHandler;
use atoll_mesh::stream::{GroupName, StreamHeader};
use tokio::time::sleep;

use crate::{
    N1, N2, N3, TIMEOUT, WRITES_UNTIL_PURGE, put, put_all, put_and_purge, simulation, wait_for_writes,
    writes_in,
};

const SPACE: &str = "cluster";

/// Crashes the node. It keeps its log, but has only the snapshot of `earlier`.
async fn lose_snapshot(simulation: &mut Simulation, node: NodeId, earlier: MemoryDisk) {
    simulation.crash(node).await;
    let all = || Vec::new()..vec![u8::MAX];
    let pairs = simulation.disk(node).scan(SPACE, all(), usize::MAX).unwrap();
    let puts = pairs.into_iter().map(|(key, value)| Change::Put { key, value });
    earlier.write(SPACE, [Change::RemoveRange(all())].into_iter().chain(puts).collect()).unwrap();
    earlier.sync().unwrap();
    simulation.replace_disk(node, earlier);
}

async fn assert_no_leader(simulation: &Simulation) {
    for _ in 0..100 {
        sleep(Duration::from_millis(100)).await;
        for node in simulation.running_nodes() {
            assert!(!simulation.node(node).cluster().is_leader(), "{node} was elected without all writes");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replica_votes_only_for_a_candidate_that_has_its_lost_entries() {
    let mut simulation = simulation(1);
    simulation.form_cluster(3).await;
    let earlier = simulation.disk(N3).duplicate();
    simulation.crash(N2).await;
    put_and_purge(&simulation, N1, 0..WRITES_UNTIL_PURGE).await;
    lose_snapshot(&mut simulation, N3, earlier).await;

    // Only the first node has the writes now. The second start finds a log that is already repaired.
    simulation.crash(N1).await;
    simulation.start(N2).await;
    for _ in 0..2 {
        simulation.start(N3).await;
        assert_no_leader(&simulation).await;
        simulation.crash(N3).await;
    }
    simulation.start(N3).await;
    simulation.crash(N2).await;
    simulation.start(N1).await;
    wait_for_writes(&simulation, N3, WRITES_UNTIL_PURGE).await;

    // The replica has caught up, so it can lead again. The second node's log is too short to win.
    simulation.crash(N1).await;
    simulation.start(N2).await;
    wait_for_writes(&simulation, N2, WRITES_UNTIL_PURGE).await;
    assert!(simulation.node(N3).cluster().is_leader());
}

#[tokio::test(start_paused = true)]
async fn replica_that_is_the_only_voter_in_its_old_snapshot_does_not_elect_itself() {
    let mut simulation = simulation(1);
    simulation.bootstrap(N1).await;
    put_and_purge(&simulation, N1, 0..WRITES_UNTIL_PURGE).await;
    let earlier = simulation.disk(N1).duplicate();
    simulation.join(vec![N2, N3]).await;
    simulation.wait_for_voters(3, TIMEOUT).await;
    put_and_purge(&simulation, N1, WRITES_UNTIL_PURGE..2 * WRITES_UNTIL_PURGE).await;
    lose_snapshot(&mut simulation, N1, earlier).await;
    simulation.crash(N2).await;
    simulation.crash(N3).await;

    assert_eq!(simulation.start(N1).await.cluster().status().voters, [N1]);
    assert_no_leader(&simulation).await;

    simulation.start(N2).await;
    simulation.start(N3).await;
    wait_for_writes(&simulation, N1, 2 * WRITES_UNTIL_PURGE).await;
}

#[tokio::test(start_paused = true)]
async fn recovery_from_quorum_loss_ignores_entries_after_a_gap() {
    let mut simulation = simulation(1);
    simulation.form_cluster(3).await;
    put_and_purge(&simulation, N1, 0..WRITES_UNTIL_PURGE).await;
    let earlier = simulation.disk(N3).duplicate();
    put_and_purge(&simulation, N1, WRITES_UNTIL_PURGE..3 * WRITES_UNTIL_PURGE).await;
    lose_snapshot(&mut simulation, N3, earlier).await;
    simulation.crash(N1).await;
    simulation.crash(N2).await;

    let offline = Offline::with_disk(Arc::new(simulation.disk(N3)));
    let state = offline.load::<ClusterState>(&GroupName::Cluster).unwrap().unwrap().state;
    let kept = writes_in(&state);
    assert!(kept > 0 && state.organizations.len() as u128 == kept, "{kept} of {}", state.organizations.len());
    let removals = [N1, N2].map(|node_id| ClusterCommand::RemoveNode { node_id, now_ms: 1 });
    offline.force_single_voter::<ClusterState>(&GroupName::Cluster, N3, &removals).unwrap();
    simulation.start(N3).await;

    simulation.commit(N3, put(kept)).await;
    assert_eq!(simulation.node(N3).cluster().read(writes_in), kept + 1);
}

/// Keeps a node from catching up, although it hears from the leader.
struct WithoutSnapshots(Consensus);

#[async_trait]
impl StreamHandler for WithoutSnapshots {
    async fn handle(&self, peer: NodeId, header: StreamHeader, stream: ByteStream) {
        if !matches!(header, StreamHeader::RaftSnapshot { group: GroupName::Cluster }) {
            self.0.serve(peer, header, stream).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn rolled_back_voter_that_has_heard_from_the_leader_rejects_stale_candidates() {
    let mut simulation = simulation(1);
    simulation.form_cluster(3).await;
    let machine_snapshot = simulation.disk(N3).duplicate();
    simulation.crash(N2).await;
    put_and_purge(&simulation, N1, 0..WRITES_UNTIL_PURGE).await;
    simulation.crash(N3).await;
    simulation.replace_disk(N3, machine_snapshot);
    simulation.serve_with(|_, consensus| Arc::new(WithoutSnapshots(consensus)));
    simulation.start(N3).await;
    sleep(TIMEOUT).await;
    assert_eq!(simulation.node(N3).cluster().read(writes_in), 0);

    simulation.crash(N1).await;
    simulation.start(N2).await;
    assert_no_leader(&simulation).await;

    simulation.disk(N3).sync().unwrap();
    simulation.crash(N3).await;
    simulation.start(N3).await;
    assert_no_leader(&simulation).await;
}

/// Pins the reason for a rule in the manual. No node in the new quorum has any trace of the write.
#[tokio::test(start_paused = true)]
async fn voter_restored_from_a_machine_snapshot_keeps_writes_only_if_it_is_removed() {
    for is_removed in [false, true] {
        let mut simulation = simulation(1);
        simulation.form_cluster(3).await;
        let machine_snapshot = simulation.disk(N3).duplicate();
        simulation.crash(N2).await;
        put_all(&simulation, N1, 0..1).await;
        simulation.crash(N3).await;
        if is_removed {
            simulation.start(N2).await;
            simulation.commit(N1, ClusterCommand::RemoveNode { node_id: N3, now_ms: 1 }).await;
            simulation.join(vec![NodeId(4)]).await;
            simulation.wait_for_voters(3, TIMEOUT).await;
            sleep(Duration::from_secs(2)).await;
            simulation.crash(N1).await;
        } else {
            simulation.crash(N1).await;
            simulation.replace_disk(N3, machine_snapshot);
            simulation.start(N2).await;
            simulation.start(N3).await;
        }

        simulation.node(N2).cluster().linearize().await.unwrap();

        assert_eq!(simulation.node(N2).cluster().read(writes_in), u128::from(is_removed));
    }
}
