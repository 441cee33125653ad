//! Reads across regions while the cluster's Raft group has no quorum.

use std::path::Path;
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, NO_LEADER_VARIABLE, Runtime};
use libtest_mimic::Trial;

use crate::catch_panic;
use crate::harness::world::World;

const REGIONS: [&str; 4] = ["ap", "eu", "sa", "us"];
/// Much longer than any other delay, so that the duration of a request shows how often it waited for a leader.
const NO_LEADER_TIMEOUT: Duration = Duration::from_secs(15);

pub fn tests() -> Vec<Trial> {
    let name = "quorum::reads_wait_for_a_leader_at_most_once";
    vec![Suite::Faults.test(name, || catch_panic(reads_without_quorum))]
}

fn reads_without_quorum() {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let variables = [(NO_LEADER_VARIABLE, NO_LEADER_TIMEOUT.as_millis().to_string())];
    let cluster =
        DevCluster::start_with(atoll, Runtime::Embedded, REGIONS.len(), &REGIONS.join(","), &variables);
    let world = World::new(cluster.expect("the cluster starts"));
    let usage = format!("/organizations/{}/usage", world.cluster.ready.organization_id);
    let [first, second, survivor] = cluster_voters(&world);
    // This read brings the survivor's replica up to date.
    world.get(survivor, &usage).expect(200);
    let get = |path: &str, waits: u64| {
        let started = Instant::now();
        let response = world.get(survivor, path).expect(200);
        let elapsed = started.elapsed();
        assert_eq!(elapsed.as_secs() / NO_LEADER_TIMEOUT.as_secs(), waits, "{path} took {elapsed:?}");
        response
    };

    world.cluster.stop(first).unwrap();
    world.cluster.stop(second).unwrap();

    get(&format!("{usage}/days"), 0);
    assert_eq!(get(&usage, 1).json()["regionUsage"].as_array().map(Vec::len), Some(2));
    let stopped = [REGIONS[first], REGIONS[second]].join(",");
    // The survivor now knows that it is cut off.
    get("/snapshots", 0);
    assert_eq!(get("/volumes?partial=true", 0).headers["x-atoll-unreachable-regions"], stopped);
}

/// Returns the node indices of the cluster group's voters, in ascending order.
fn cluster_voters(world: &World) -> [usize; 3] {
    let status = world.get(0, "/cluster").expect(200).json();
    let groups = status["groups"].as_array().unwrap();
    let group = groups.iter().find(|group| group["name"] == "cluster").unwrap();
    let mut voters = [0_usize, 1, 2].map(|position| {
        let id = group["voters"][position].as_str().expect("four nodes have three voters");
        world.cluster.node_by_id(id).unwrap().0
    });
    voters.sort_unstable();
    voters
}
