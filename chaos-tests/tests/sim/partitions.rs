//! Partitions of the `cluster` group, whose five voters and one learner stand for the nodes of distant regions.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_consensus::simulation::Simulation;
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
