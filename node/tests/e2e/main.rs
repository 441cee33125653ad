//! End-to-end tests on real clusters with real sandboxes.
//!
//! Most tests share a cluster of four nodes in two regions, one for each suite and runtime
//! (`shared_cluster.rs`). The others start their own cluster. `deploy/test.sh` runs the tests with the same
//! path prefix in one process. The suite `gvisor_parity` runs the tests of the embedded runtime again, on gVisor
//! (`atoll_testkit::isolation`).
//!
//! The modules are grouped by subject. A test's name is set where the test is listed, and does not depend on
//! its module.

mod auth;
mod clients;
mod cluster;
mod harness;
mod images;
mod network;
mod observability;
mod rest;
mod sandboxes;
mod shared_cluster;
mod storage;

use std::process::ExitCode;

use atoll_testkit::Suite;
use libtest_mimic::{Arguments, Failed};

use harness::internet;
use harness::world::World;

/// A test's name and its body, which receives the cluster.
type TestCase = (&'static str, fn(&World));

fn main() -> ExitCode {
    let arguments = Arguments::from_args();
    atoll_certs::crypto_provider::install();
    let mut has_failed = false;
    for group in shared_cluster::groups() {
        has_failed |= group.run(&arguments).is_err();
    }
    let with_own_cluster = [
        network::certificate::tests(),
        clients::cli::tests(),
        sandboxes::queue::tests(),
        cluster::idle::tests(),
        cluster::leave::tests(),
        cluster::quorum::tests(),
        cluster::clock_skew::tests(),
        sandboxes::auto_stop::tests(),
        sandboxes::default_isolation::tests(),
        storage::durability::tests(),
        clients::e2b::own_cluster::tests(),
        observability::traces::tests(),
        storage::bucket::tests(),
        storage::buckets::tests(),
        storage::node_disk::tests(),
        storage::backups::tests(),
        internet::tests(Suite::Default, network::secrets::TESTS),
        internet::tests(Suite::Gvisor, network::secrets::GVISOR_TESTS),
        internet::tests(Suite::Default, network::allow_list::TESTS),
        internet::tests(Suite::Slow, network::egress::TESTS),
        internet::tests(Suite::Default, network::egress::GVISOR_TESTS),
        internet::tests(Suite::Default, storage::durability::workspaces::TESTS),
        internet::tests(Suite::DockerInside, sandboxes::docker_inside::TESTS),
        images::lazy_images::tests(),
        images::toolchains::tests(),
        auth::logins::tests(),
        cluster::providers::tests(),
        clients::manual::tests(),
        observability::webhooks::tests(),
        cluster::restarts::tests(),
        cluster::shutdown::tests(),
        cluster::raft_snapshots::tests(),
        sandboxes::services::tests(),
        sandboxes::remote_failover::tests(),
        sandboxes::unresponsive::tests(),
        sandboxes::vm::tests(),
        network::frameworks::tests(),
        clients::integrations::tests(),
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
