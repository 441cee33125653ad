//! Partitions of the `cluster` group, whose five voters and one learner stand for the nodes of distant regions.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::cluster::ClusterCommand;
use atoll_mesh::sim::NetworkConditions;
use tokio::time::{Instant, sleep};

const ONE_WAY_MS: u64 = 40;
const CUT_DURATION: Duration = Duration::from_secs(12);
const HEAL_DURATION: Duration = Duration::from_secs(6);

/// Returns the simulation and its nodes: the leader, the other voters, and then the learner.
async fn wide_area_cluster(seed: u64) -> (Simulation, Vec<NodeId>) {
    let mut simulation = Simulation::new(seed);
    let timings = simulation.timings.with_round_trip(2 * ONE_WAY_MS);
    (simulation.timings, simulation.cluster_timings) = (timings, timings);
    simulation.form_cluster(6).await;
    let delay_ms = ONE_WAY_MS - 5..=ONE_WAY_MS;
    simulation.network.set_conditions(NetworkConditions { delay_ms, ..NetworkConditions::reliable() });
    sleep(Duration::from_secs(2)).await;
    let (status, mut nodes) = (simulation.node(NodeId(1)).cluster().status(), simulation.nodes());
    nodes.sort_by_key(|node| (status.leader != Some(*node), status.learners.contains(node)));
    (simulation, nodes)
}

#[tokio::test(start_paused = true)]
async fn replicas_that_are_cut_off_read_without_waiting() {
    let (simulation, nodes) = wide_area_cluster(0).await;
    let (majority, minority) = nodes.split_at(4);
    let cut_off = || -> Vec<NodeId> {
        nodes.iter().copied().filter(|node| simulation.node(*node).cluster().is_cut_off()).collect()
    };

    simulation.network.partition(majority, minority);
    sleep(CUT_DURATION).await;

    assert_eq!(cut_off(), minority);
    let started_at = Instant::now();
    for node in minority {
        simulation.node(*node).cluster().catch_up().await;
    }
    assert_eq!(started_at.elapsed(), Duration::ZERO);
    simulation.network.heal();
    sleep(HEAL_DURATION).await;
    assert!(cut_off().is_empty());
}

fn leadership(simulation: &Simulation, node: NodeId) -> (Option<NodeId>, u64) {
    let status = simulation.node(node).cluster().status();
    (status.leader, status.term)
}

/// Heals the network. Checks that `node` keeps committing promptly, and that all nodes adopt its leader and term.
async fn heal_without_election(simulation: &Simulation, node: NodeId) {
    let before = leadership(simulation, node);
    simulation.network.heal();
    let healed_at = Instant::now();
    while healed_at.elapsed() < HEAL_DURATION {
        let proposed_at = Instant::now();
        simulation.commit(node, ClusterCommand::CordonNode { node_id: node, cordoned: false }).await;
        let waited = proposed_at.elapsed();
        assert!(waited < Duration::from_millis(simulation.cluster_timings.election_max_ms), "{waited:?}");
        sleep(Duration::from_millis(200)).await;
    }
    for node in simulation.nodes() {
        assert_eq!(leadership(simulation, node), before, "node {node}");
    }
}

#[tokio::test(start_paused = true)]
async fn returning_minority_causes_no_election_even_after_a_restart() {
    let (mut simulation, nodes) = wide_area_cluster(1).await;
    let (majority, minority) = nodes.split_at(3);
    let (_, term) = leadership(&simulation, majority[0]);

    simulation.network.partition(majority, minority);
    simulation.crash(minority[0]).await;
    simulation.start(minority[0]).await;
    sleep(CUT_DURATION).await;

    for voter in &minority[..2] {
        assert_eq!(leadership(&simulation, *voter), (None, term));
    }
    heal_without_election(&simulation, majority[0]).await;
}

#[tokio::test(start_paused = true)]
async fn returning_leader_follows_its_successor() {
    let (simulation, nodes) = wide_area_cluster(2).await;
    let (minority, majority) = nodes.split_at(2);

    simulation.network.partition(majority, minority);
    sleep(CUT_DURATION).await;

    assert!(leadership(&simulation, majority[0]).0.is_some_and(|leader| majority.contains(&leader)));
    heal_without_election(&simulation, majority[0]).await;
}

#[tokio::test(start_paused = true)]
async fn voter_that_loses_only_the_leaders_region_causes_no_election() {
    let (simulation, nodes) = wide_area_cluster(3).await;
    let before = leadership(&simulation, nodes[0]);

    simulation.network.partition(&nodes[..2], &nodes[4..]);
    sleep(CUT_DURATION).await;

    assert_eq!(leadership(&simulation, nodes[0]), before);
    heal_without_election(&simulation, nodes[0]).await;
}
