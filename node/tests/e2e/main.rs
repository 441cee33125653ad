//! End-to-end tests on real clusters with real sandboxes.
//!
//! Most tests share a cluster of four nodes in two regions, one for each suite and runtime
//! (`shared_cluster.rs`). The others start their own cluster. `deploy/test.sh` runs the tests with the same
//! path prefix in one process.

mod api;
mod audits;
mod auto_stop;
mod bad_input;
mod bucket;
mod buckets;
mod builds;
mod catalogue;
mod certificate;
mod checkpoints;
mod cli;
mod commands;
mod coverage;
mod data_path;
mod default_snapshot;
mod disks;
mod docker_inside;
mod domains;
mod durability;
mod e2b;
mod editors;
mod egress;
mod events;
mod frameworks;
mod integrations;
mod internet;
mod isolation;
mod lazy_images;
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
mod providers;
mod queue;
mod quorum;
mod registry;
mod resources;
mod restarts;
mod sdk;
mod secrets;
mod services;
mod shared_cluster;
mod ssh_certificates;
mod telemetry;
mod termination;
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
type TestCase = (&'static str, fn(&World));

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
        certificate::tests(),
        cli::tests(),
        queue::tests(),
        quorum::tests(),
        auto_stop::tests(),
        durability::tests(),
        e2b::own_cluster::tests(),
        traces::tests(),
        upgrade::tests(),
        bucket::tests(),
        internet::tests(Suite::Default, secrets::TESTS),
        internet::tests(Suite::Gvisor, secrets::GVISOR_TESTS),
        internet::tests(Suite::Default, egress::TESTS),
        internet::tests(Suite::Gvisor, egress::GVISOR_TESTS),
        internet::tests(Suite::DockerInside, docker_inside::TESTS),
        lazy_images::tests(),
        logins::tests(),
        providers::tests(),
        manual::tests(),
        webhooks::tests(),
        moves::tests(),
        restarts::tests(),
        services::tests(),
        frameworks::tests(),
        integrations::tests(),
    ];
    let sequential = Arguments { test_threads: Some(1), ..arguments };
    has_failed |=
        libtest_mimic::run(&sequential, with_own_cluster.into_iter().flatten().collect()).has_failed();
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

fn catch_panic(body: impl FnOnce()) -> Result<(), Failed> {
    std::panic::catch_unwind(std::panic::AssertUnwindSafe(body)).map_err(|panic| {
        let message = panic.downcast_ref::<String>().map(String::as_str);
        Failed::from(message.or(panic.downcast_ref::<&str>().copied()).unwrap_or("panicked").to_owned())
    })
}
