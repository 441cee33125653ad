//! Fault tests with real processes. The nodes of an `atoll dev` cluster are killed and frozen while clients
//! read and write. Each scenario gets its own cluster, whose history and containers are checked at the end.
//!
//! `ATOLL_BINARY` selects the binary under test, and defaults to the one in this test's target directory.
//! `ATOLL_CHAOS_SEED=n` reproduces the choice of nodes, sandboxes and delays, but not the host's scheduling.

mod canaries;
mod disks;
mod drills;
mod load;
mod moves;
mod partitions;
mod regions;
mod scenarios;
mod storm;
mod timers;
mod trust;
mod world;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use atoll_testkit::dev::{DevCluster, NO_LEADER_VARIABLE, Runtime};
use atoll_testkit::{Suite, network};
use libtest_mimic::{Arguments, Failed};

use scenarios::Scenario;
use world::World;

/// Scenarios in the `faults` suite. They are slow, or resemble a simulation or another scenario.
const LONG: &[&str] = &[
    "killed_follower_catches_up_without_disruption",
    "acknowledged_writes_survive_killing_all_nodes",
    "sandbox_keeps_running_during_node_restart",
    "partitioned_node_catches_up_on_activity",
    "join_tokens_survive_cluster_leader_failure",
    "node_resuming_during_failover_runs_no_duplicate",
    "corrupt_disk_replica_is_refetched",
    "concurrent_joins_survive_leader_failure",
    "quorum_loss_fences_sandboxes_unless_opted_out",
    "remote_reads_survive_restarts_of_a_regions_nodes",
    "node_leave_preserves_sandboxes",
    "single_survivor_recovers_all_sandboxes",
    "backup_restores_cluster_and_disks",
    "all_keys_are_replaced_while_sandboxes_run_and_a_stolen_node_stays_out",
    "sandbox_fails_over_once_in_one_way_partition",
    "extra_replicas_survive_two_node_failures",
    "majority_partition_continues_without_duplicates",
    "node_exits_on_full_disk_and_recovers",
    "slow_disks_delay_writes_without_an_election",
    "writes_continue_with_leader_in_one_way_partition",
    "timers_fire_on_time_after_owner_restart",
    "expired_certificate_is_renewed_during_another_fault",
    "concurrent_faults_cause_no_loss_or_duplicates",
];

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Each scenario runs a whole cluster, so running them in parallel would overload the host.
    arguments.test_threads = Some(1);
    atoll_certs::crypto_provider::install();
    let groups = [
        (scenarios::ALL, Environment::Plain),
        (moves::ALL, Environment::Plain),
        (drills::ALL, Environment::Drill),
        (trust::ALL, Environment::Drill),
        (timers::ALL, Environment::Drill),
        (partitions::THREE_NODES, Environment::FaultInjection { nodes: 3 }),
        (partitions::FIVE_NODES, Environment::FaultInjection { nodes: 5 }),
        (moves::FIVE_NODES, Environment::FaultInjection { nodes: 5 }),
        (regions::THREE_REGIONS, Environment::Regions("us,eu,ap")),
        (regions::TWO_REGIONS, Environment::Regions("eu,eu,eu,us")),
        (disks::ALL, Environment::FaultInjection { nodes: 3 }),
        (storm::ALL, Environment::FaultInjection { nodes: 3 }),
    ];
    let tests = groups
        .into_iter()
        .flat_map(|(scenarios, environment)| {
            scenarios.iter().map(move |(name, scenario)| (name, scenario, environment))
        })
        .map(|(name, scenario, environment)| {
            let suite = if LONG.contains(name) { Suite::Faults } else { Suite::Default };
            suite.test(name, move || run(name, *scenario, environment).map_err(Failed::from))
        })
        .collect();
    libtest_mimic::run(&arguments, tests).exit_code()
}

/// The environment in which a scenario runs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Environment {
    Plain,
    /// Like `Plain`, but skips the final checks because the scenario changes the cluster.
    Drill,
    /// Uses a private network, with one node for each entry in the list of regions. Skips the final checks.
    Regions(&'static str),
    /// Uses a private network and disks that support fault injection.
    FaultInjection {
        nodes: usize,
    },
}

/// Runs a scenario. The error is plain text because a backtrace would add nothing.
fn run(name: &str, scenario: Scenario, environment: Environment) -> Result<(), String> {
    let result = match environment {
        Environment::FaultInjection { .. } | Environment::Regions(_) => {
            network::isolated(|| run_scenario(name, scenario, environment))
        }
        Environment::Plain | Environment::Drill => run_scenario(name, scenario, environment),
    };
    result.map_err(|error| format!("{error:#}"))
}

fn run_scenario(name: &str, scenario: Scenario, environment: Environment) -> Result<()> {
    let atoll = binary()?;
    let seed = match std::env::var("ATOLL_CHAOS_SEED") {
        Ok(seed) => seed.parse().context("ATOLL_CHAOS_SEED must be an integer")?,
        Err(_) => rand::random::<u32>().into(),
    };
    let started_at = Instant::now();
    // The scenarios check how quickly nodes reject requests with the production timeout.
    let variables = [(NO_LEADER_VARIABLE, String::new())];
    let cluster = match environment {
        Environment::FaultInjection { nodes } => DevCluster::start_on_faulty_disks(&atoll, nodes, &variables),
        Environment::Regions(regions) => {
            DevCluster::start_with(&atoll, Runtime::Embedded, regions.split(',').count(), regions, &variables)
        }
        Environment::Plain | Environment::Drill => {
            DevCluster::start_with(&atoll, Runtime::Embedded, 3, "eu", &variables)
        }
    };
    let cluster = cluster.context("start the cluster")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let world = World::new(cluster, name, seed)?;
    world
        .log(&format!("the cluster is ready after {:.1} s; seed {seed}", started_at.elapsed().as_secs_f64()));
    let outcome = runtime.block_on(async {
        scenario(world.clone()).await?;
        if matches!(environment, Environment::Drill | Environment::Regions(_)) {
            return Ok(());
        }
        world.log("scenario finished; checking invariants");
        world.check_invariants().await
    });
    world.log(&format!(
        "{} calls in {:.1} s",
        world.history.calls().len(),
        started_at.elapsed().as_secs_f64()
    ));
    outcome.map_err(|error| {
        let repeat = format!(
            "ATOLL_BINARY={} ATOLL_CHAOS_SEED={seed} cargo test -p atoll-chaos-tests --test real -- --include-ignored {name}",
            atoll.display()
        );
        anyhow!("{error:#}\n\n{}\nseed {seed}; repeat with\n  {repeat}", world.cluster.logs())
    })
}

fn binary() -> Result<PathBuf> {
    let from_env = std::env::var_os("ATOLL_BINARY").map(PathBuf::from);
    let default_path = || {
        let this = std::env::current_exe().context("find this test")?;
        let target = this.parent().and_then(Path::parent).context("this test is in target/<profile>/deps")?;
        Ok::<_, anyhow::Error>(target.join("atoll"))
    };
    let atoll = from_env.map_or_else(default_path, Ok)?;
    ensure!(
        atoll.is_file(),
        "{} does not exist: run `cargo build --workspace` first, or set ATOLL_BINARY",
        atoll.display()
    );
    Ok(atoll)
}
