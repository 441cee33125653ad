//! End-to-end tests on real clusters with real sandboxes.
//!
//! Most tests share a cluster of four nodes in two regions, one for each suite and runtime
//! (`shared_cluster.rs`). The others start their own cluster. `deploy/test.sh` runs the tests with the same
//! path prefix in one process.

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
mod durability;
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
mod shared_cluster;
mod ssh_certificates;
mod telemetry;
mod toolbox;
mod traces;
mod upgrade;
mod volumes;
mod warm_pools;
mod webhooks;
mod world;

use std::process::ExitCode;

use atoll_testkit::Suite;
use libtest_mimic::{Arguments, Failed};

use world::World;

/// A test's name and its body, which receives the cluster.
type Rule = (&'static str, fn(&World));

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    rustls::crypto::ring::default_provider()
        .install_default()
        .expect("nothing else has installed a provider");
    let mut has_failed = false;
    for group in shared_cluster::groups() {
        has_failed |= group.run(&arguments).is_err();
    }
    let with_own_cluster = [
        certificate::trials(),
        queue::trials(),
        durability::trials(),
        traces::trials(),
        upgrade::trials(),
        bucket::trials(),
        internet::trials(Suite::Default, secrets::RULES),
        internet::trials(Suite::Gvisor, secrets::ON_GVISOR),
        internet::trials(Suite::DockerInside, docker_inside::RULES),
        logins::trials(),
        manual::trials(),
        webhooks::trials(),
        moves::trials(),
        restarts::trials(),
        frameworks::trials(),
    ];
    let one_by_one = Arguments { test_threads: Some(1), ..arguments };
    has_failed |=
        libtest_mimic::run(&one_by_one, with_own_cluster.into_iter().flatten().collect()).has_failed();
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn caught(body: impl FnOnce()) -> Result<(), Failed> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)).map_err(|panic| {
        let said = panic.downcast_ref::<String>().map(String::as_str);
        Failed::from(said.or(panic.downcast_ref::<&str>().copied()).unwrap_or("panicked").to_owned())
    })
}
