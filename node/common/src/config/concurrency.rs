//! How much work a node does at once.

use anyhow::{Result, ensure};

use super::Config;
use super::capacity::Capacity;

const OPERATIONS_MAX: u32 = 1024;
const SAVES_MAX: u32 = 256;
/// Each build needs a slot, and 1,000 sandboxes leave only 24 in a block of user IDs.
const BUILDS_MAX: u32 = 16;
/// Requested and periodic saves both count as operations, and must leave capacity for starts and stops.
const OPERATIONS_PER_SAVE: u32 = 4;

/// The `concurrent_*` settings of [`Capacity`], with their defaults applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Concurrency {
    pub operations: u32,
    pub saves: u32,
    pub builds: u32,
}

impl Concurrency {
    fn new(capacity: &Capacity, cpus: u32) -> Concurrency {
        let saves = capacity.concurrent_saves.unwrap_or((cpus / 4).clamp(2, 32));
        let operations = cpus.clamp(16, 128).max(saves.saturating_mul(OPERATIONS_PER_SAVE));
        Concurrency {
            operations: capacity.concurrent_operations.unwrap_or(operations),
            saves,
            builds: capacity.concurrent_builds.unwrap_or((cpus / 8).clamp(2, BUILDS_MAX)),
        }
    }

    pub(super) fn check(self) -> Result<()> {
        for (name, value, max) in [
            ("saves", self.saves, SAVES_MAX),
            ("operations", self.operations, OPERATIONS_MAX),
            ("builds", self.builds, BUILDS_MAX),
        ] {
            ensure!((1..=max).contains(&value), "capacity.concurrent_{name} must be between 1 and {max}");
        }
        Ok(())
    }
}

impl Config {
    pub fn concurrency(&self) -> Concurrency {
        Concurrency::new(
            &self.capacity,
            std::thread::available_parallelism().map_or(1, |cpus| cpus.get() as u32),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn concurrency(settings: &str, cpus: u32) -> Concurrency {
        Concurrency::new(&toml::from_str(settings).unwrap(), cpus)
    }

    #[test]
    fn defaults_grow_with_the_cpus_and_settings_override_them() {
        for (settings, cpus, [operations, saves, builds]) in [
            ("", 2, [16, 2, 2]),
            ("", 32, [32, 8, 4]),
            ("", 192, [128, 32, 16]),
            ("concurrent_saves = 10", 2, [40, 10, 2]),
            ("concurrent_operations = 8\nconcurrent_builds = 1", 2, [8, 2, 1]),
        ] {
            assert_eq!(concurrency(settings, cpus), Concurrency { operations, saves, builds });
            concurrency(settings, cpus).check().unwrap();
        }
    }

    #[test]
    fn a_limit_out_of_range_is_named() {
        for name in ["concurrent_operations", "concurrent_saves", "concurrent_builds"] {
            for value in [0, u32::MAX] {
                let error = concurrency(&format!("{name} = {value}"), 2).check().unwrap_err();
                assert!(error.to_string().contains(name), "{error}");
            }
        }
    }
}
