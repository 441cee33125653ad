//! The suites of the tests that have a custom harness.
//!
//! These tests need root, so `cargo test` ignores them. `deploy/test.sh SUITE` installs a suite's fixtures and runs its
//! tests, whose paths start with its name, as in `docker::sudo_grants_root`. The default suite's tests have no prefix.
//! A test never passes because a fixture is missing.

use std::time::{Duration, Instant};

use libtest_mimic::{Failed, Trial};

/// A test that takes at least this long prints its duration.
const SLOW: Duration = Duration::from_secs(5);

/// The suites that have tests with a custom harness. `scripts/suites.sh` describes all suites.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Suite {
    Default,
    Acme,
    Clients,
    Desktop,
    Docker,
    DockerInside,
    E2b,
    Faults,
    Fuzz,
    Gvisor,
    Integrations,
    Providers,
    Sdks,
    Slow,
    Toolchains,
    VmIsolation,
}

impl Suite {
    /// Creates a test of this suite.
    pub fn test(self, name: &str, body: impl FnOnce() -> Result<(), Failed> + Send + 'static) -> Trial {
        let name = self.path(name);
        let timed = Trial::test(name.clone(), move || {
            let started = Instant::now();
            let result = body();
            if started.elapsed() >= SLOW {
                eprintln!("slow test: {} s: {name}", started.elapsed().as_secs());
            }
            result
        });
        timed.with_ignored_flag(true)
    }

    /// Returns the full name of this suite's test `name`.
    fn path(self, name: &str) -> String {
        let suite = match self {
            Suite::Default => return name.to_owned(),
            Suite::Acme => "acme",
            Suite::Clients => "clients",
            Suite::Desktop => "desktop",
            Suite::Docker => "docker",
            Suite::DockerInside => "docker_inside",
            Suite::E2b => "e2b",
            Suite::Faults => "faults",
            Suite::Fuzz => "fuzz",
            Suite::Gvisor => "gvisor",
            Suite::Integrations => "integrations",
            Suite::Providers => "providers",
            Suite::Sdks => "sdks",
            Suite::Slow => "slow",
            Suite::Toolchains => "toolchains",
            Suite::VmIsolation => "vm_isolation",
        };
        format!("{suite}::{name}")
    }
}

/// Returns the location of a fixture, which `deploy/test.sh` exports in the environment variable `variable`.
///
/// # Panics
///
/// Panics if the variable is not set.
#[track_caller]
pub fn fixture(variable: &str) -> String {
    match std::env::var(variable) {
        Ok(location) => location,
        Err(error) => {
            panic!("{variable}: {error}; run this test through deploy/test.sh, which installs its fixtures")
        }
    }
}
