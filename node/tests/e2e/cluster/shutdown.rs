//! Shuts a node down within its time limit, although the other nodes accept no sandbox.

use std::process::Command;
use std::time::{Duration, Instant};

use atoll_testkit::Suite;
use atoll_testkit::dev::{process_has_exited, signal};
use libtest_mimic::Trial;
use serde_json::json;

use crate::catch_panic;
use crate::storage::durability::cluster::{Cluster, TIMEOUT};

const ATOLL: &str = env!("CARGO_BIN_EXE_atoll");
const LIMIT_S: u32 = 24;

pub fn tests() -> Vec<Trial> {
    let name = "shutdown::hung_moves_leave_time_to_save_the_remaining_sandboxes";
    vec![Suite::Faults.test(name, || catch_panic(hung_moves))]
}

fn hung_moves() {
    let mut cluster = Cluster::start_on_gvisor(3);
    let config = cluster.world.cluster.node(2).restart_command.last().unwrap().clone();
    let mut settings: toml::Table = std::fs::read_to_string(&config).unwrap().parse().unwrap();
    settings["runtime"].as_table_mut().unwrap().insert("shutdown_timeout_s".into(), LIMIT_S.into());
    std::fs::write(&config, settings.to_string()).unwrap();
    cluster.wait_for_voters();
    let node = cluster.kill("n3");
    cluster.world.cluster.kill_runner(2).unwrap();
    cluster.world.cluster.restart_runner(2).unwrap();
    cluster.restart(node);
    let dev = &cluster.world.cluster;
    let id = cluster.create(json!({ "nodeId": dev.node(2).id }));
    cluster.exec(&id, "echo kept >file; sleep 999 >/dev/null 2>&1 &");
    assert!(
        Command::new(ATOLL)
            .args(["node", "prepare-shutdown", "--config", &config])
            .status()
            .unwrap()
            .success()
    );
    let [first, second, runner] = [0, 1, 2].map(|node| dev.runner_pid(node).unwrap());
    let signal_targets = |name: &str| [first, second].into_iter().for_each(|pid| signal(pid, name).unwrap());

    signal_targets("STOP");
    let started = Instant::now();
    let halted = catch_panic(|| {
        for pid in [dev.pid(2), runner] {
            signal(pid, "TERM").unwrap();
            cluster.world.eventually(TIMEOUT, || (process_has_exited(pid), ()));
        }
    });
    let elapsed = started.elapsed();
    signal_targets("CONT");

    halted.unwrap();
    assert!(elapsed < Duration::from_secs(LIMIT_S.into()), "{elapsed:?}");
    let log = std::fs::read_to_string(dev.node(2).data_dir.join("node.log")).unwrap();
    assert!(log.contains("not every sandbox has moved"), "{log}");
    dev.restart_runner(2).unwrap();
    dev.restart(2).unwrap();
    cluster.wait_for_voters();
    cluster.wait_for(&id, "started");
    assert_eq!(cluster.exec(&id, "cat file; pgrep -cx sleep"), "kept\n1\n");
}
