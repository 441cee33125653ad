//! The traffic of a cluster that has no clients.

use std::path::Path;
use std::time::Duration;

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::Trial;

use crate::catch_panic;

/// Each node has more peers in the other region than connections that it keeps without using them.
const NODES: usize = 10;
/// The connections of the joins close within this time.
const SETTLE_TIME: Duration = Duration::from_secs(35);
/// Two intervals of each node's check for its own removal.
const OBSERVATION_TIME: Duration = Duration::from_secs(20);

pub fn tests() -> Vec<Trial> {
    let name = "idle::nodes_do_not_dial_each_peer_in_turn";
    vec![Suite::Faults.test(name, || catch_panic(nodes_do_not_dial_each_peer_in_turn))]
}

/// An unused connection to a distant peer stays open for 30 minutes, so each node would keep one to every peer.
fn nodes_do_not_dial_each_peer_in_turn() {
    let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
    let cluster = DevCluster::start(atoll, Runtime::Embedded, NODES, "eu,us").expect("the cluster starts");
    let dials = || -> usize {
        let log = |node| std::fs::read_to_string(cluster.node(node).data_dir.join("node.log"));
        (0..NODES).map(|node| log(node).expect("the log exists").matches("dial: connected").count()).sum()
    };
    std::thread::sleep(SETTLE_TIME);
    let before = dials();

    std::thread::sleep(OBSERVATION_TIME);

    let opened = dials() - before;
    assert!(before >= NODES, "the logs report only {before} connections");
    assert!(opened < NODES, "the idle nodes opened {opened} connections");
}
