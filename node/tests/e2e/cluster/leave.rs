//! `atoll node leave` through the leaving node's own API.

use std::path::Path;
use std::process::Command;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::Trial;

use crate::catch_panic;
use crate::harness::world::World;

/// The leader's response races with its closing of the connection, so one removal would prove little.
const NODES: usize = 12;

pub fn tests() -> Vec<Trial> {
    let name = "leave::node_reports_its_own_removal_as_a_success";
    vec![Suite::Faults.test(name, || catch_panic(nodes_remove_themselves))]
}

fn nodes_remove_themselves() {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let world =
        World::new(DevCluster::start(atoll, Runtime::Embedded, NODES, "eu").expect("the cluster starts"));

    for node in (1..NODES).rev() {
        let output = Command::new(atoll)
            .args(["node", "leave", &world.cluster.node(node).name])
            .args(["--api-url", &world.cluster.api(node), "--api-key", &world.cluster.ready.api_key])
            .output()
            .expect("atoll runs");

        assert!(output.status.success(), "node {node}: {}", String::from_utf8_lossy(&output.stderr));
        let status = world.get(0, "/cluster").expect(200).json();
        assert_eq!(status["nodes"].as_array().map(Vec::len), Some(node), "{status}");
    }
}
