//! Tests on simulated time that a slow disk only delays writes, and that a node whose disk hangs loses its role.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_consensus::lease::{Grant, leads_with_quorum};
use atoll_consensus::simulation::Simulation;
use atoll_consensus::state::region::{RegionCommand, RegionOutcome};
use atoll_consensus::{GroupError, RegionGroup};
use futures_util::future::{join, join_all};
use tokio::time::{Instant, sleep};

/// Three voters and a learner.
const SIZE: u64 = 4;
const SEEDS: u64 = 2;
const STALL: Duration = Duration::from_secs(8);
const HANG: Duration = Duration::from_secs(60);
/// Long enough for a group to become idle.
const IDLE: Duration = Duration::from_secs(4);

fn region(simulation: &Simulation, node: NodeId) -> RegionGroup {
    simulation.node(node).region(&Simulation::region()).unwrap()
}

fn terms(simulation: &Simulation) -> Vec<u64> {
    let groups = simulation.nodes().into_iter().flat_map(|node| simulation.node(node).statuses());
    groups.map(|group| group.term).collect()
}

async fn write(simulation: &Simulation, node: NodeId) -> Result<(), GroupError> {
    let outcome = region(simulation, node).propose(RegionCommand::Barrier).await?;
    assert_eq!(outcome, RegionOutcome::Applied);
    Ok(())
}

/// Writes and reads through every node, and checks meanwhile that the leader grants full leases.
async fn assert_only_delayed(simulation: &Simulation, case: &str) {
    let (before, leader) = (terms(simulation), region(simulation, simulation.region_leader().await));
    let requests = join_all(simulation.nodes().into_iter().map(async |node| {
        for _ in 0..3 {
            assert_eq!(write(simulation, node).await, Ok(()), "{case}: node {node}");
            assert_eq!(region(simulation, node).linearize().await, Ok(()), "{case}: node {node}");
        }
    }));
    let leases = async {
        let end = Instant::now() + STALL * 2;
        while Instant::now() < end {
            let grant = Grant::issue(&leader);
            assert!(grant.is_some_and(Grant::has_recent_quorum), "{case}: {grant:?}");
            sleep(Duration::from_millis(100)).await;
        }
    };
    join(requests, leases).await;
    assert_eq!(terms(simulation), before, "{case}");
}

#[tokio::test(start_paused = true)]
async fn a_stall_of_any_disks_causes_no_election_and_no_failed_request() {
    for seed in 0..SEEDS {
        let simulation = Simulation::cluster(seed, SIZE).await;
        let leader = simulation.region_leader().await;
        let others: Vec<NodeId> = simulation.nodes().into_iter().filter(|node| *node != leader).collect();
        for stalled in [vec![leader], others, simulation.nodes()] {
            for pause in [Duration::ZERO, IDLE + Duration::from_millis(simulation.network.random_below(500))]
            {
                write(&simulation, leader).await.unwrap();
                sleep(pause).await;

                stalled.iter().for_each(|node| simulation.stall_disk(*node, STALL));

                assert_only_delayed(&simulation, &format!("seed {seed}, {stalled:?} after {pause:?}")).await;
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn writes_continue_while_every_sync_is_slow() {
    for sync_ms in [300, 1_000, 2_500] {
        let simulation = Simulation::cluster(sync_ms, SIZE).await;
        let sync = Duration::from_millis(sync_ms);
        let slow_disks = async {
            loop {
                simulation.nodes().into_iter().for_each(|node| simulation.stall_disk(node, sync));
                sleep(sync).await;
            }
        };
        let case = format!("syncs of {sync:?}");

        tokio::select! {
            () = slow_disks => {}
            () = assert_only_delayed(&simulation, &case) => {}
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_leader_whose_disk_hangs_is_replaced_and_grants_no_more_leases() {
    let simulation = Simulation::cluster(1, 3).await;
    let leader = simulation.region_leader().await;
    let follower = simulation.nodes().into_iter().find(|node| *node != leader).unwrap();
    simulation.stall_disk(leader, HANG);
    let hung_at = Instant::now();

    write(&simulation, follower).await.unwrap();

    assert!(hung_at.elapsed() < Duration::from_secs(12), "{:?}", hung_at.elapsed());
    assert_ne!(region(&simulation, follower).leader(), Some(leader));
    sleep(Duration::from_secs(1)).await;
    assert!(!Grant::issue(&region(&simulation, leader)).is_some_and(Grant::has_recent_quorum));
    assert!(write(&simulation, leader).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn an_isolated_leader_with_a_stalled_disk_extends_no_lease() {
    let simulation = Simulation::cluster(1, 3).await;
    let leader = simulation.region_leader().await;
    let others: Vec<NodeId> = simulation.nodes().into_iter().filter(|node| *node != leader).collect();
    simulation.stall_disk(leader, HANG);

    let isolated = async {
        sleep(Duration::from_millis(100)).await;
        simulation.network.partition(&[leader], &others);
        sleep(STALL).await;
    };
    let (written, ()) = join(write(&simulation, leader), isolated).await;

    assert!(written.is_err() && !leads_with_quorum(&region(&simulation, leader)));
    let grant = Grant::issue(&region(&simulation, leader)).expect("the replica cannot step down");
    // No other leader can be elected within the election timeout.
    let silent_ms = grant.quorum_silent_ms + simulation.timings.election_max_ms;
    assert!(Duration::from_millis(silent_ms) >= STALL, "{grant:?}");
}
