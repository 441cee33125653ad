//! The real tier: three processes of `atoll dev` with real sandboxes, that are killed and frozen while clients write and
//! read. Each scenario has a cluster of its own; at its end the history is judged, and so are the containers.
//!
//! `ATOLL_BINARY` is the program under test; without it, the one beside this test. `ATOLL_CHAOS_SEED=n` makes the same
//! choices again: which nodes, which sandboxes, which moments. What the machine does meanwhile is its own affair.

mod disks;
mod drills;
mod links;
mod load;
mod moves;
mod scenarios;
mod storm;
mod timers;
mod trust;
mod witnesses;
mod world;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Instant;

use anyhow::{Context, Result, anyhow, ensure};
use atoll_testkit::dev::{DevCluster, Runtime};
use atoll_testkit::{Suite, network};
use libtest_mimic::{Arguments, Failed};

use scenarios::Scenario;
use world::World;

/// The suite `faults`: these scenarios take long, or the simulation covers them as well.
const LONG: &[&str] = &[
    "a_killed_follower_disturbs_nobody_and_catches_up",
    "tokens_are_made_when_the_leader_of_the_cluster_is_killed",
    "a_node_that_wakes_while_others_decide_runs_only_what_is_its_own",
    "a_damaged_copy_of_a_disk_is_fetched_anew",
    "three_nodes_join_at_once_while_the_leader_dies",
    "without_a_quorum_only_who_wants_to_runs_on",
    "a_node_that_leaves_loses_nothing",
    "one_node_of_three_goes_on_with_the_sandboxes_of_all",
    "a_backup_brings_a_lost_cluster_back_with_its_files",
    "all_keys_are_replaced_while_sandboxes_run_and_a_stolen_node_stays_out",
    "a_sandbox_moves_once_when_its_node_hears_nobody_or_is_heard_by_nobody",
    "a_disk_with_more_copies_outlives_its_node_and_another_one",
    "the_larger_of_two_halves_goes_on_and_nothing_runs_in_both",
    "a_node_with_a_full_disk_says_so_and_works_again_when_there_is_room",
    "writes_go_on_when_the_leaders_disk_is_slow",
    "writes_go_on_when_the_leader_hears_nobody_or_is_heard_by_nobody",
    "timers_keep_their_time_when_the_owner_restarts",
    "an_expired_certificate_is_renewed_through_another_fault",
    "two_faults_at_a_time_lose_nothing_and_start_nothing_twice",
];

fn main() -> ExitCode {
    let mut arguments = Arguments::from_args();
    // Each scenario has three nodes and its sandboxes; two at once would measure the machine.
    arguments.test_threads = Some(1);
    rustls::crypto::ring::default_provider()
        .install_default()
        .expect("nothing else has installed a provider");
    let stages = [
        (scenarios::ALL, Stage::Plain),
        (moves::ALL, Stage::Plain),
        (drills::ALL, Stage::Drill),
        (trust::ALL, Stage::Drill),
        (timers::ALL, Stage::Drill),
        (links::OF_THREE, Stage::Breakable { nodes: 3 }),
        (links::OF_FIVE, Stage::Breakable { nodes: 5 }),
        (moves::OF_FIVE, Stage::Breakable { nodes: 5 }),
        (disks::ALL, Stage::Breakable { nodes: 3 }),
        (storm::ALL, Stage::Breakable { nodes: 3 }),
    ];
    let trials = stages
        .into_iter()
        .flat_map(|(scenarios, stage)| scenarios.iter().map(move |(name, scenario)| (name, scenario, stage)))
        .map(|(name, scenario, stage)| {
            let suite = if LONG.contains(name) { Suite::Faults } else { Suite::Default };
            suite.test(name, move || run(name, *scenario, stage).map_err(Failed::from))
        })
        .collect();
    libtest_mimic::run(&arguments, trials).exit_code()
}

/// Where a scenario is played.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Stage {
    Plain,
    /// The same, but what it leaves is another cluster, and not judged.
    Drill,
    /// In a network of its own, on disks of its own, all of which can be broken.
    Breakable {
        nodes: usize,
    },
}

/// The error says all that is known, as text: a stack adds nothing to it.
fn run(name: &str, scenario: Scenario, stage: Stage) -> Result<(), String> {
    let played = match stage {
        Stage::Breakable { .. } => network::apart(|| attempt(name, scenario, stage)),
        Stage::Plain | Stage::Drill => attempt(name, scenario, stage),
    };
    played.map_err(|error| format!("{error:#}"))
}

fn attempt(name: &str, scenario: Scenario, stage: Stage) -> Result<()> {
    let atoll = binary()?;
    let seed = match std::env::var("ATOLL_CHAOS_SEED") {
        Ok(seed) => seed.parse().context("ATOLL_CHAOS_SEED is a whole number")?,
        Err(_) => rand::random::<u32>().into(),
    };
    let began = Instant::now();
    let cluster = match stage {
        Stage::Breakable { nodes } => DevCluster::start_on_faulty_disks(&atoll, nodes),
        Stage::Plain | Stage::Drill => DevCluster::start(&atoll, Runtime::Embedded, 3, "eu"),
    };
    let cluster = cluster.context("start the cluster")?;
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build()?;
    let world = World::new(cluster, name, seed)?;
    world.say(&format!("the cluster serves after {:.1} s; seed {seed}", began.elapsed().as_secs_f64()));
    let outcome = runtime.block_on(async {
        scenario(world.clone()).await?;
        if stage == Stage::Drill {
            return Ok(());
        }
        world.say("played; now it is judged");
        world.is_whole().await
    });
    world.say(&format!("{} calls in {:.1} s", world.history.calls().len(), began.elapsed().as_secs_f64()));
    outcome.map_err(|error| {
        let repeat = format!(
            "ATOLL_BINARY={} ATOLL_CHAOS_SEED={seed} cargo test -p atoll-chaos-tests --test real -- --include-ignored {name}",
            atoll.display()
        );
        anyhow!("{error:#}\n\n{}\nseed {seed}; repeat with\n  {repeat}", world.cluster.logs())
    })
}

fn binary() -> Result<PathBuf> {
    let given = std::env::var_os("ATOLL_BINARY").map(PathBuf::from);
    let beside = || {
        let this = std::env::current_exe().context("find this test")?;
        let target = this.parent().and_then(Path::parent).context("this test is in target/<profile>/deps")?;
        Ok::<_, anyhow::Error>(target.join("atoll"))
    };
    let atoll = given.map_or_else(beside, Ok)?;
    ensure!(
        atoll.is_file(),
        "there is no {}: run `cargo build --workspace` first, or name the program by ATOLL_BINARY",
        atoll.display()
    );
    Ok(atoll)
}
