//! Deterministic simulation tests. Several nodes run consensus in one process, with a simulated network,
//! simulated disks and virtual time. Clients read and write while nodes crash and links fail, and their
//! history is then checked.
//!
//! `ATOLL_SIM_SEED=n` runs a single seed. `ATOLL_SIM_SEEDS=n` runs seeds 0 to n − 1 of every scenario.

mod clients;
mod history;
mod linear;
mod ownership;
mod partitions;
mod scenarios;

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use atoll_consensus::simulation::Simulation;

use history::History;
use scenarios::Scenario;

/// Default number of seeds. The nightly run uses more.
const SEEDS: u64 = 1;

/// Runs a scenario with one seed, checks the history and returns it.
fn run(scenario: Scenario, seed: u64) -> History {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .start_paused(true)
        .build()
        .expect("build a current-thread runtime");
    let history = runtime.block_on(scenarios::run(scenario, seed));
    linear::check_history(&history, Simulation::ordinal());
    history
}

fn check(scenario: Scenario, test: &str) {
    let number = |name: &str| std::env::var(name).ok().and_then(|text| text.parse::<u64>().ok());
    let seeds = match number("ATOLL_SIM_SEED") {
        Some(seed) => seed..seed + 1,
        None => 0..number("ATOLL_SIM_SEEDS").unwrap_or(SEEDS),
    };
    for seed in seeds {
        let run = catch_unwind(AssertUnwindSafe(|| run(scenario, seed)));
        match run {
            Ok(history) => assert!(history.completed_calls() > 100, "seed {seed}: too few calls completed"),
            Err(cause) => {
                eprintln!(
                    "seed {seed} fails; repeat it with\n  ATOLL_SIM_SEED={seed} cargo test -p atoll-chaos-tests --test sim -- --exact {test} --nocapture"
                );
                resume_unwind(cause);
            }
        }
    }
}

#[test]
fn leader_crash_preserves_acknowledged_writes() {
    check(Scenario::LeaderCrash, "leader_crash_preserves_acknowledged_writes");
}

#[test]
fn follower_crash_causes_no_disruption() {
    check(Scenario::FollowerCrash, "follower_crash_causes_no_disruption");
}

#[test]
fn minority_partition_cannot_commit() {
    check(Scenario::MinorityPartition, "minority_partition_cannot_commit");
}

#[test]
fn leader_is_replaced_in_bridge_partition() {
    check(Scenario::BridgePartition, "leader_is_replaced_in_bridge_partition");
}

#[test]
fn one_way_partitions_preserve_writes() {
    check(Scenario::OneWayPartition, "one_way_partitions_preserve_writes");
}

#[test]
fn lossy_links_preserve_writes() {
    check(Scenario::LossyLinks, "lossy_links_preserve_writes");
}

#[test]
fn power_loss_preserves_acknowledged_writes() {
    check(Scenario::PowerLoss, "power_loss_preserves_acknowledged_writes");
}

#[test]
fn crash_during_snapshot_installation_preserves_writes() {
    check(Scenario::SnapshotCrash, "crash_during_snapshot_installation_preserves_writes");
}

#[test]
fn simulation_is_deterministic_per_seed() {
    // This scenario uses the most randomness, because any packet may be dropped or delayed.
    let run_seed = |seed| run(Scenario::LossyLinks, seed);
    let (first, again, other) = (run_seed(11), run_seed(11), run_seed(12));

    let differing = first.lines.lines().zip(again.lines.lines()).find(|(one, other)| one != other);
    assert_eq!(differing, None);
    assert_eq!(first.lines.as_bytes(), again.lines.as_bytes());
    assert_ne!(first.lines.as_bytes(), other.lines.as_bytes());
}
