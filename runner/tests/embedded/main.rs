//! Tests the embedded runtime with real namespaces, layers, cgroups and the real daemon. Requires root,
//! busybox-static and the daemon binary (from `ATOLL_DAEMON_BINARY` or `cargo build --workspace`).
//!
//! The test binary also acts as the runtime's zygote, so it has a custom `main`.

#[path = "../all/world.rs"]
#[allow(dead_code)]
mod world;

#[path = "../all/seam.rs"]
#[allow(dead_code)]
mod seam;

mod buckets;
mod builds;
mod checkpoints;
mod cpu_shares;
mod exhaustion;
mod gvisor;
mod gvisor_limits;
mod gvisor_performance;
mod host;
mod host_setups;
mod idle;
mod image_fallback;
mod images;
mod isolation;
mod lifecycle;
mod linux;
mod migration;
mod neighbours;
mod netstack;
mod node;
mod refused;
mod runsc_upgrades;
mod slow_writes;
mod standby;
mod suspending;
mod volumes;

use std::path::Path;
use std::process::ExitCode;

use atoll_testkit::Suite;
use libtest_mimic::{Arguments, Failed};

use host::Host;

/// A named test. Each test gets its own node.
type TestCase = (&'static str, fn(&Host));

/// The kernel used by a test's sandboxes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Kernel {
    Shared,
    GvisorOnRequest,
    GvisorAlways,
}

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().collect();
    if let [_, mode, state_dir] = &args[..]
        && mode == host::ZYGOTE_MODE
    {
        return match atoll_runtime::embedded::zygote::run(Path::new(state_dir)) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("zygote: {error}");
                ExitCode::FAILURE
            }
        };
    }
    if args.get(1).is_some_and(|mode| mode == host::BUCKET_MODE) {
        return match atoll_runtime::embedded::buckets::run(&args[2..]) {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                eprintln!("bucket: {error}");
                ExitCode::FAILURE
            }
        };
    }
    if args.get(1).is_some_and(|mode| mode == image_fallback::GATE_MODE) {
        return atoll_runtime::embedded::gate::run().map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    if std::env::var_os("RUST_LOG").is_some() {
        tracing_subscriber::fmt().with_env_filter(tracing_subscriber::EnvFilter::from_default_env()).init();
    }
    let arguments = Arguments::from_args();
    let shared = [
        lifecycle::TESTS,
        checkpoints::TESTS,
        cpu_shares::TESTS,
        slow_writes::TESTS,
        linux::TESTS,
        builds::TESTS,
        isolation::TESTS,
        refused::TESTS,
        volumes::TESTS,
        buckets::TESTS,
        host_setups::TESTS,
        idle::TESTS,
        image_fallback::TESTS,
        images::TESTS,
        migration::TESTS,
        neighbours::TESTS,
        node::TESTS,
        exhaustion::TESTS,
    ]
    .concat();
    let on_gvisor = shared.iter().filter(|(name, _)| !gvisor::SHARED_KERNEL_ONLY.contains(name));
    let on_gvisor = on_gvisor.map(|(name, rule)| ((*name).to_owned(), Kernel::GvisorAlways, *rule));
    let on_request = [
        gvisor::TESTS,
        gvisor_limits::TESTS,
        gvisor_performance::TESTS,
        exhaustion::ON_GVISOR,
        migration::ON_GVISOR,
        suspending::TESTS,
        netstack::TESTS,
        runsc_upgrades::TESTS,
        standby::TESTS,
    ]
    .concat();
    let on_request =
        on_request.iter().map(|(name, rule)| ((*name).to_owned(), Kernel::GvisorOnRequest, *rule));
    let rules = shared.iter().map(|(name, rule)| ((*name).to_owned(), Kernel::Shared, *rule));
    let tests = rules.chain(on_request).chain(on_gvisor).map(|(name, kernel, rule)| {
        let suite = if kernel == Kernel::Shared { Suite::Default } else { Suite::Gvisor };
        suite.test(&name, move || {
            let gvisor =
                (kernel != Kernel::Shared).then(|| gvisor::installed(kernel == Kernel::GvisorAlways));
            let host = Host::new(gvisor);
            let result = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| rule(&host)));
            host.clean_up();
            result.map_err(|panic| {
                let message = panic.downcast_ref::<String>().map(String::as_str);
                Failed::from(
                    message.or(panic.downcast_ref::<&str>().copied()).unwrap_or("panicked").to_owned(),
                )
            })
        })
    });
    libtest_mimic::run(&arguments, tests.collect()).exit_code()
}
