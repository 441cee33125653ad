//! The whole path on a real cluster: four nodes in two regions, real sandboxes, every door. All trials of one runtime share a cluster,
//! and each runtime gets the same trials but for those that name what only one can do. What a runtime has hardly a part in is tried on Docker with
//! `deploy/test.sh --all` only, and so is everything where all sandboxes have a kernel of their own.

mod api;
mod audits;
mod bad_input;
mod bucket;
mod buckets;
mod builds;
mod catalogue;
mod certificate;
mod cli;
mod coverage;
mod disks;
mod docker_inside;
mod domains;
mod doors;
mod editors;
mod events;
mod frameworks;
mod internet;
mod isolation;
mod links;
mod lists;
mod logins;
mod manual;
mod membership;
mod monitoring;
mod moves;
mod names;
mod organizations;
mod processes;
mod queue;
mod registry;
mod resources;
mod restarts;
mod sdk;
mod secrets;
mod ssh_certificates;
mod telemetry;
mod toolbox;
mod traces;
mod upgrade;
mod volumes;
mod warm_pools;
mod webhooks;
mod world;

use std::path::Path;
use std::process::{Command, ExitCode};
use std::sync::{Arc, Mutex, PoisonError};

use atoll_testkit::all_are_wanted;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::{Arguments, Failed, Trial};

use world::World;

/// A trial: its name is the rule, its body gets the cluster.
type Rule = (&'static str, fn(&World));

fn rules(runtime: Runtime) -> Vec<Rule> {
    let both = [
        api::RULES,
        catalogue::RULES,
        disks::RULES,
        doors::RULES,
        isolation::RULES,
        processes::RULES,
        resources::RULES,
        sdk::RULES,
        toolbox::RULES,
    ]
    .concat();
    match runtime {
        // Docker's engine does not tell what a step of a build has changed. And what a browser shows, it shows of any runtime.
        Runtime::Embedded => [
            &both[..],
            OF_ANY_RUNTIME.concat().as_slice(),
            bad_input::RULES,
            buckets::RULES,
            builds::RULES,
            cli::RULES,
            coverage::RULES,
            domains::RULES,
            isolation::KERNELS,
            catalogue::BUILT,
            links::RULES,
            manual::RULES,
            monitoring::RULES,
            names::RULES,
            ssh_certificates::RULES,
            telemetry::RULES,
            volumes::RULES,
            sdk::VOLUMES,
            sdk::SECRETS,
            sdk::SNAPSHOTS,
            sdk::SECOND,
            sdk::AGENTS,
        ]
        .concat(),
        Runtime::Gvisor => {
            let mut rules = [&both[..], builds::RULES, links::RULES, volumes::RULES].concat();
            rules.retain(|(name, _)| !NOT_ON_GVISOR.contains(name));
            rules
        }
        Runtime::Docker => [
            &both[..],
            isolation::ON_DOCKER,
            links::ON_DOCKER,
            volumes::ON_DOCKER,
            buckets::ON_DOCKER,
            secrets::ON_DOCKER,
        ]
        .concat(),
    }
}

const NOT_ON_GVISOR: [&str; 4] = [
    // Of Linux, for programs that talk to it.
    "a_sandbox_has_few_capabilities_and_a_seccomp_filter",
    // The sandbox ends.
    "a_fork_bomb_and_a_memory_bomb_stay_inside",
    // But for the web terminal, which cannot see there who connects.
    "every_operation_of_the_toolbox_is_served_as_documented",
    // It looks for the step among the host's processes.
    "a_build_that_nobody_waits_for_is_given_up_and_begins_again_when_asked_for",
];

/// They take long, and the embedded runtime has them each time.
const LONG_ON_DOCKER: [&str; 4] = [
    "a_sandbox_ends_when_its_time_is_over_whatever_it_does",
    "every_method_of_a_sandbox_itself_works_from_every_python_sdk",
    "every_method_of_a_sandbox_itself_works_from_the_npm_sdk",
    "every_operation_of_the_toolbox_is_served_as_documented",
];

/// What the nodes and the daemon do by themselves, whoever makes the sandboxes.
const OF_ANY_RUNTIME: [&[Rule]; 8] = [
    events::RULES,
    lists::RULES,
    membership::RULES,
    organizations::RULES,
    registry::RULES,
    sdk::METHODS,
    toolbox::OLD_PATH,
    warm_pools::RULES,
];

/// Those that only hold while no other trial changes the host's network, as one does that starts a cluster of its own: Chromium gives up
/// whatever it is loading then. And those that add, cordon or kill a part of a node.
fn rules_alone(runtime: Runtime) -> Vec<Rule> {
    match runtime {
        Runtime::Embedded => [sdk::BROWSER, processes::ALONE, volumes::ALONE, membership::ALONE].concat(),
        Runtime::Gvisor | Runtime::Docker => processes::ALONE.to_vec(),
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    rustls::crypto::ring::default_provider()
        .install_default()
        .expect("nothing else has installed a provider");
    // One after the other: two clusters at once would make each other slow.
    let ended = [Runtime::Embedded, Runtime::Gvisor, Runtime::Docker].map(|runtime| {
        if runtime == Runtime::Docker && !docker_answers() {
            return true;
        }
        play(&arguments, runtime)
    });
    // These start clusters of their own. The first two mostly wait for their time.
    let waiting = certificate::trials().into_iter().chain(queue::trials()).collect();
    let has_waited_well = !libtest_mimic::run(&arguments, waiting).has_failed();
    let one_by_one = Arguments { test_threads: Some(1), ..arguments };
    let well = [
        traces::trials(),
        upgrades(),
        bucket::trials(),
        internet::trials("secrets", secrets::RULES),
        internet::trials("docker_inside", docker_inside::RULES),
        logins::trials(),
        manual::trials(),
        webhooks::trials(),
        moves::trials(),
        restarts::trials(),
        frameworks::trials(),
    ]
    .map(|trials| !libtest_mimic::run(&one_by_one, trials).has_failed());
    let all_are_well = has_waited_well && ended.iter().chain(&well).all(|well| *well);
    if all_are_well { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}

/// Whether all went well.
fn play(arguments: &Arguments, runtime: Runtime) -> bool {
    let cluster = Arc::new(Cluster { runtime, world: Mutex::default() });
    let run = |arguments: &Arguments, trials: Vec<Trial>| libtest_mimic::run(arguments, trials).has_failed();
    let trials = |rules: &[Rule]| rules.iter().map(|rule| trial(*rule, cluster.clone())).collect::<Vec<_>>();
    let is_long = |(name, _): &Rule| match runtime {
        Runtime::Embedded => false,
        Runtime::Gvisor => true,
        Runtime::Docker => LONG_ON_DOCKER.contains(name),
    };
    let mut together: Vec<_> = rules(runtime)
        .iter()
        .map(|rule| trial(*rule, cluster.clone()).with_ignored_flag(is_long(rule) && !all_are_wanted()))
        .collect();
    if runtime == Runtime::Docker {
        let long = trials(&OF_ANY_RUNTIME.concat()).into_iter();
        together.extend(long.map(|trial| trial.with_ignored_flag(!all_are_wanted())));
    }
    let one_by_one = Arguments { test_threads: Some(1), ..arguments.clone() };
    let is_left_out = runtime == Runtime::Gvisor && !all_are_wanted();
    let mut alone: Vec<_> =
        trials(&rules_alone(runtime)).into_iter().map(|trial| trial.with_ignored_flag(is_left_out)).collect();
    if runtime == Runtime::Embedded {
        alone.extend(
            trials(&[editors::RULES, audits::RULES].concat())
                .into_iter()
                .map(|trial| trial.with_ignored_flag(!all_are_wanted())),
        );
    }
    let has_failed = run(arguments, together) | run(&one_by_one, alone);
    let started = cluster.world.lock().unwrap_or_else(PoisonError::into_inner).take();
    if let (Some(Ok(world)), true) = (&started, has_failed) {
        eprintln!("{}", world.cluster.logs());
    }
    // The last reference stops the cluster and removes what it made.
    drop(started);
    !has_failed
}

/// Only with `--ignored`: building the earlier release takes as long as building this one.
fn upgrades() -> Vec<Trial> {
    let trial = |name: &str, test: fn(&std::ffi::OsStr)| {
        let trial = Trial::test(format!("upgrade::{name}"), move || {
            let released = std::env::var_os(upgrade::RELEASED).ok_or("run it by scripts/upgrade.sh")?;
            caught(|| test(&released))
        });
        trial.with_ignored_flag(true)
    };
    vec![
        trial("a_cluster_of_an_earlier_release_is_upgraded_node_by_node", upgrade::node_by_node),
        trial("nodes_of_both_releases_join_each_others_clusters", upgrade::joined_by_the_other),
    ]
}

/// Started by the first trial that needs it.
struct Cluster {
    runtime: Runtime,
    world: Mutex<Option<Result<Arc<World>, String>>>,
}

impl Cluster {
    fn world(&self) -> Result<Arc<World>, String> {
        let mut world = self.world.lock().unwrap_or_else(PoisonError::into_inner);
        let start = || {
            let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
            let started = DevCluster::start(atoll, self.runtime, 4, "eu,eu,eu,us");
            started.map(|cluster| Arc::new(World::new(cluster))).map_err(|error| format!("{error:#}"))
        };
        world.get_or_insert_with(start).clone()
    }
}

fn trial((name, rule): Rule, cluster: Arc<Cluster>) -> Trial {
    Trial::test(format!("{}::{name}", cluster.runtime.name()), move || {
        let world = cluster.world()?;
        caught(|| rule(&world))
    })
}

fn caught(body: impl FnOnce()) -> Result<(), Failed> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)).map_err(|panic| {
        let said = panic.downcast_ref::<String>().map(String::as_str);
        Failed::from(said.or(panic.downcast_ref::<&str>().copied()).unwrap_or("panicked").to_owned())
    })
}

/// Missing, it is said loudly, and is a failure where everything is required.
fn docker_answers() -> bool {
    let answers = Command::new("docker").arg("info").output().is_ok_and(|output| output.status.success());
    if !answers {
        assert!(std::env::var_os("ATOLL_TESTS_REQUIRE_ALL").is_none(), "Docker does not answer");
        eprintln!("SKIPPED: the trials on Docker, which does not answer");
    }
    answers
}
