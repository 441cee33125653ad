//! The tests that share a cluster, grouped by suite and runtime.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use atoll_testkit::Suite;
use atoll_testkit::dev::{DevCluster, Runtime, relaxed_timing};
use libtest_mimic::{Arguments, Trial};

use crate::auth::{organizations, ssh_certificates};
use crate::clients::{cli, e2b, editors, manual, sdk};
use crate::cluster::{credentials, membership, processes};
use crate::harness::world::World;
use crate::images::{builds, catalogue, default_snapshot, dockerfiles, registry};
use crate::network::{audits, data_path, domains, links, protocols, secrets};
use crate::observability::{events, monitoring, telemetry};
use crate::rest::{api, bad_input, coverage, lists, names, regions, warnings};
use crate::sandboxes::{
    commands, default_isolation, isolation, moves, ordinary_tasks, resources, resumed_memory, services,
    settings, termination, toolbox, warm_pools,
};
use crate::storage::{buckets, checkpoints, databases, disks, volumes};
use crate::{TestCase, catch_panic};

/// The tests that run on one cluster.
pub struct Group {
    suite: Suite,
    runtime: Runtime,
    concurrent: Vec<TestCase>,
    /// These run last, one at a time. They add, cordon or kill part of a node, or they use Chromium, which aborts
    /// its requests whenever the host's network changes.
    exclusive: Vec<TestCase>,
}

/// At least one test of a group has failed.
pub struct GroupFailed;

pub fn groups() -> Vec<Group> {
    let embedded = |suite, concurrent: &[&[TestCase]], exclusive: &[&[TestCase]]| Group {
        suite,
        runtime: Runtime::Embedded,
        concurrent: concurrent.concat(),
        exclusive: exclusive.concat(),
    };
    // The suite `gvisor_parity` runs the other tests on gVisor.
    let on_gvisor = [commands::GVISOR_TESTS, sdk::SLOW_COMMANDS, ordinary_tasks::GVISOR_TESTS].concat();
    vec![
        Group {
            suite: Suite::Default,
            runtime: Runtime::Gvisor,
            concurrent: [
                &ON_GVISOR.concat(),
                default_isolation::GVISOR_TESTS,
                dockerfiles::GVISOR_TESTS,
                ordinary_tasks::VOLUME_TESTS,
            ]
            .concat(),
            exclusive: [moves::EXCLUSIVE_TESTS, resumed_memory::EXCLUSIVE_TESTS, services::NODE_LOSS_TESTS]
                .concat(),
        },
        embedded(Suite::Slow, ON_GVISOR, &[]),
        embedded(
            Suite::Default,
            ON_SHARED_KERNEL,
            &[
                sdk::BROWSER,
                sdk::DASHBOARD,
                processes::EXCLUSIVE_TESTS,
                volumes::EXCLUSIVE_TESTS,
                membership::EXCLUSIVE_TESTS,
            ],
        ),
        embedded(
            Suite::Sdks,
            &[
                sdk::TESTS,
                sdk::METHODS,
                sdk::OLDER,
                sdk::VOLUMES,
                sdk::SECRETS,
                sdk::SNAPSHOTS,
                sdk::API_V2,
                sdk::NPM_API_V2,
                builds::TESTS,
            ],
            &[],
        ),
        embedded(Suite::Desktop, &[toolbox::TESTS, sdk::METHODS, sdk::API_V2], &[sdk::BROWSER]),
        Group {
            suite: Suite::Desktop,
            runtime: Runtime::Gvisor,
            concurrent: toolbox::TESTS.to_vec(),
            exclusive: [sdk::BROWSER, e2b::DESKTOP_TESTS, manual::DESKTOP_TESTS].concat(),
        },
        embedded(Suite::Faults, &[checkpoints::SLOW_TESTS], &[]),
        embedded(Suite::E2b, &[e2b::SDK_TESTS], &[]),
        Group {
            suite: Suite::E2b,
            runtime: Runtime::Gvisor,
            concurrent: e2b::FEATURE_TESTS.to_vec(),
            exclusive: Vec::new(),
        },
        embedded(Suite::Fuzz, &[bad_input::TESTS], &[]),
        embedded(
            Suite::Clients,
            &[sdk::INSPECTOR],
            &[editors::TESTS, audits::TESTS, sdk::DASHBOARD_EXTENDED],
        ),
        embedded(Suite::Gvisor, &[isolation::MIXED_ISOLATION_TESTS, ordinary_tasks::TESTS], &[]),
        Group {
            suite: Suite::Gvisor,
            runtime: Runtime::Gvisor,
            concurrent: on_gvisor,
            exclusive: Vec::new(),
        },
        Group {
            suite: Suite::Docker,
            runtime: Runtime::Docker,
            concurrent: ON_DOCKER.concat(),
            exclusive: processes::EXCLUSIVE_TESTS.to_vec(),
        },
    ]
}

/// New tests belong here, because installed clusters use gVisor. The suite `slow` repeats them on the shared kernel.
const ON_GVISOR: &[&[TestCase]] = &[
    buckets::GVISOR_TESTS,
    checkpoints::TESTS,
    cli::first_steps::TESTS,
    commands::TESTS,
    credentials::TESTS,
    data_path::TESTS,
    databases::TESTS,
    disks::CHECKPOINT_TESTS,
    disks::TESTS,
    dockerfiles::TESTS,
    e2b::TESTS,
    e2b::images::TESTS,
    links::TESTS,
    organizations::revocation::TESTS,
    protocols::TESTS,
    regions::TESTS,
    sdk::COMMANDS,
    sdk::FILES,
    sdk::RECENT_FEATURES,
    services::EMBEDDED_TESTS,
    services::TESTS,
    settings::TESTS,
    toolbox::TESTS,
    volumes::TESTS,
];

/// Each entry needs a reason not to be in [`ON_GVISOR`]. The suite `gvisor_parity` repeats these on gVisor.
const ON_SHARED_KERNEL: &[&[TestCase]] = &[
    // These check the host kernel's limits, priorities and capabilities.
    builds::TESTS,
    commands::SHARED_KERNEL_TESTS,
    default_snapshot::TESTS,
    isolation::TESTS,
    resources::TESTS,
    termination::TESTS,
    // These compare both levels, so their nodes must not enforce gVisor.
    isolation::MEMORY_TESTS,
    // These check clients, whose routes the tests on gVisor also call.
    cli::TESTS,
    manual::TESTS,
    sdk::AGENTS,
    sdk::API_V2,
    sdk::ATOLL_PACKAGES,
    sdk::METHODS,
    sdk::SECRETS,
    sdk::SNAPSHOTS,
    sdk::TESTS,
    sdk::VOLUMES,
    toolbox::LEGACY_PATH_TESTS,
    // These check the node and the runner, and hardly use the many sandboxes that they create.
    api::TESTS,
    bad_input::TESTS,
    buckets::TESTS,
    catalogue::BUILD_TESTS,
    catalogue::TESTS,
    coverage::TESTS,
    domains::TESTS,
    events::TESTS,
    lists::TESTS,
    membership::EMBEDDED_TESTS,
    membership::TESTS,
    monitoring::TESTS,
    names::TESTS,
    organizations::TESTS,
    organizations::VOLUME_TESTS,
    processes::TESTS,
    registry::TESTS,
    ssh_certificates::TESTS,
    telemetry::TESTS,
    warm_pools::TESTS,
    warnings::TESTS,
];

const ON_DOCKER: &[&[TestCase]] = &[
    api::TESTS,
    buckets::DOCKER_TESTS,
    catalogue::TESTS,
    checkpoints::TESTS,
    data_path::TESTS,
    disks::TESTS,
    events::TESTS,
    isolation::DOCKER_TESTS,
    isolation::TESTS,
    links::DOCKER_TESTS,
    lists::TESTS,
    membership::TESTS,
    organizations::TESTS,
    processes::TESTS,
    registry::TESTS,
    resources::TESTS,
    sdk::METHODS,
    sdk::OLDER,
    sdk::TESTS,
    secrets::DOCKER_TESTS,
    services::TESTS,
    toolbox::LEGACY_PATH_TESTS,
    toolbox::TESTS,
    volumes::DOCKER_TESTS,
    warm_pools::TESTS,
];

/// The cluster, or the reason why it did not start. The first test that runs starts it.
type LazyWorld = OnceLock<Result<World, String>>;

impl Group {
    /// Runs the tests that `arguments` select, then stops the cluster.
    pub fn run(self, arguments: &Arguments) -> Result<(), GroupFailed> {
        let world = Arc::new(LazyWorld::new());
        let sequential = Arguments { test_threads: Some(1), ..arguments.clone() };
        let mut has_failed = false;
        for (cases, arguments) in [(&self.concurrent, arguments), (&self.exclusive, &sequential)] {
            let tests: Vec<Trial> = cases.iter().map(|case| self.test(*case, world.clone())).collect();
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

    fn test(&self, (name, test_fn): TestCase, world: Arc<LazyWorld>) -> Trial {
        let Group { suite, runtime, .. } = *self;
        let name = match (runtime, suite) {
            (Runtime::Embedded, _) => format!("embedded::{name}"),
            // These suites already have their runtime's name.
            (_, Suite::Docker | Suite::Gvisor) => name.to_owned(),
            _ => format!("on_{}::{name}", runtime.name()),
        };
        suite.test(&name, move || {
            let world = world.get_or_init(|| {
                let atoll = Path::new(env!("CARGO_BIN_EXE_atoll"));
                let cluster = DevCluster::start_with(atoll, runtime, 4, "eu,eu,eu,us", &relaxed_timing());
                Ok(World::for_suite(cluster.map_err(|error| format!("{error:#}"))?, suite))
            });
            let world = world.as_ref()?;
            catch_panic(|| test_fn(world))
        })
    }
}
