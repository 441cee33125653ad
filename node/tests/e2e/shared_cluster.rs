//! The tests that share a cluster, grouped by suite and runtime.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime};
use libtest_mimic::{Arguments, Trial};

use crate::world::World;
use crate::*;

/// The tests that run on one cluster.
pub struct Group {
    suite: Suite,
    runtime: Runtime,
    concurrent: Vec<Rule>,
    /// These run last, one at a time. They add, cordon or kill part of a node, or they use Chromium, which aborts
    /// its requests whenever the host's network changes.
    exclusive: Vec<Rule>,
}

/// At least one test of a group has failed.
pub struct GroupFailed;

pub fn groups() -> Vec<Group> {
    let embedded = |suite, concurrent: &[&[Rule]], exclusive: &[&[Rule]]| Group {
        suite,
        runtime: Runtime::Embedded,
        concurrent: concurrent.concat(),
        exclusive: exclusive.concat(),
    };
    let mut on_gvisor =
        [&ON_EVERY_RUNTIME[..], &[builds::RULES, links::RULES, volumes::RULES]].concat().concat();
    on_gvisor.retain(|(name, _)| !NOT_ON_GVISOR.contains(name));
    let on_docker = [&ON_EVERY_RUNTIME[..], &OF_ANY_RUNTIME, &ONLY_ON_DOCKER].concat().concat();
    let exclusive = processes::ALONE.to_vec();
    vec![
        embedded(
            Suite::Default,
            &[&ON_EVERY_RUNTIME[..], &OF_ANY_RUNTIME, &ONLY_ON_EMBEDDED].concat(),
            &[sdk::BROWSER, sdk::DASHBOARD, processes::ALONE, volumes::ALONE, membership::ALONE],
        ),
        embedded(
            Suite::Sdks,
            &[
                sdk::RULES,
                sdk::METHODS,
                sdk::OLDER,
                sdk::VOLUMES,
                sdk::SECRETS,
                sdk::SNAPSHOTS,
                sdk::SECOND,
                builds::RULES,
            ],
            &[],
        ),
        embedded(Suite::Desktop, &[toolbox::RULES, sdk::METHODS, sdk::SECOND], &[sdk::BROWSER]),
        embedded(Suite::Fuzz, &[bad_input::RULES], &[]),
        embedded(Suite::Clients, &[sdk::INSPECTOR], &[editors::RULES, audits::RULES]),
        embedded(Suite::Gvisor, &[isolation::KERNELS], &[]),
        Group {
            suite: Suite::Gvisor,
            runtime: Runtime::Gvisor,
            concurrent: on_gvisor,
            exclusive: exclusive.clone(),
        },
        Group { suite: Suite::Docker, runtime: Runtime::Docker, concurrent: on_docker, exclusive },
    ]
}

const ON_EVERY_RUNTIME: [&[Rule]; 9] = [
    api::RULES,
    catalogue::RULES,
    disks::RULES,
    doors::RULES,
    isolation::RULES,
    processes::RULES,
    resources::RULES,
    sdk::RULES,
    toolbox::RULES,
];

/// Behaviour of the nodes and the daemon that does not depend on the runtime.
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

/// Features that the Docker runtime lacks, and clients that cannot tell the runtimes apart.
const ONLY_ON_EMBEDDED: [&[Rule]; 20] = [
    bad_input::RULES,
    buckets::RULES,
    builds::RULES,
    cli::RULES,
    coverage::RULES,
    domains::RULES,
    catalogue::BUILT,
    links::RULES,
    manual::RULES,
    membership::EMBEDDED,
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
];

const ONLY_ON_DOCKER: [&[Rule]; 6] = [
    isolation::ON_DOCKER,
    links::ON_DOCKER,
    volumes::ON_DOCKER,
    buckets::ON_DOCKER,
    secrets::ON_DOCKER,
    sdk::OLDER,
];

const NOT_ON_GVISOR: [&str; 4] = [
    // Applies only to programs that use the host kernel directly.
    "a_sandbox_has_few_capabilities_and_a_seccomp_filter",
    // Resource exhaustion terminates a gVisor sandbox.
    "process_and_memory_exhaustion_are_contained",
    // Everything works except the web terminal, which cannot identify its peer under gVisor.
    "every_operation_of_the_toolbox_is_served_as_documented",
    // The test looks for the build step among the host's processes.
    "abandoned_build_is_cancelled_and_can_be_restarted",
];

/// The cluster, or the reason why it did not start. The first test that runs starts it.
type LazyWorld = OnceLock<Result<World, String>>;

impl Group {
    /// Runs the tests that `arguments` select, then stops the cluster.
    pub fn run(self, arguments: &Arguments) -> Result<(), GroupFailed> {
        let world = Arc::new(LazyWorld::new());
        let one_by_one = Arguments { test_threads: Some(1), ..arguments.clone() };
        let mut has_failed = false;
        for (rules, arguments) in [(&self.concurrent, arguments), (&self.exclusive, &one_by_one)] {
            let tests: Vec<Trial> = rules.iter().map(|rule| self.test(*rule, world.clone())).collect();
            if tests.iter().any(|test| !arguments.is_filtered_out(test)) {
                has_failed |= libtest_mimic::run(arguments, tests).has_failed();
            }
        }
        if !has_failed {
            return Ok(());
        }
        if let Some(Ok(world)) = world.get() {
            eprintln!("{}", world.cluster.logs());
        }
        Err(GroupFailed)
    }

    fn test(&self, (name, rule): Rule, world: Arc<LazyWorld>) -> Trial {
        let Group { suite, runtime, .. } = *self;
        // The suites `docker` and `gvisor` already have their runtime's name.
        let name = if runtime == Runtime::Embedded { format!("embedded::{name}") } else { name.to_owned() };
        suite.test(&name, move || {
            let world = world.get_or_init(|| {
                let cluster =
                    DevCluster::start(Path::new(env!("CARGO_BIN_EXE_atoll")), runtime, 4, "eu,eu,eu,us");
                Ok(World::for_suite(cluster.map_err(|error| format!("{error:#}"))?, suite))
            });
            let world = world.as_ref()?;
            caught(|| rule(world))
        })
    }
}
