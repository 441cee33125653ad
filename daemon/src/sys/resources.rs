//! The CPUs and memory that the runtime has allocated to the sandbox.

use super::small_file::{field, read_small};

/// Set only in the daemon's environment, and not passed to user processes.
const CPUS_VARIABLE: &str = "ATOLL_CPUS";
pub const MEMORY_VARIABLE: &str = "ATOLL_MEMORY_BYTES";
pub const LIMIT_VARIABLES: [&str; 2] = [CPUS_VARIABLE, MEMORY_VARIABLE];

/// Returns the number of CPUs that the runtime has allocated to the sandbox.
pub fn cpus() -> Option<u64> {
    virtual_cpus().or_else(|| env_limit(CPUS_VARIABLE))
}

/// Returns the bytes of memory that the runtime has allocated to the sandbox.
pub fn memory_limit() -> Option<u64> {
    let initial = env_limit(MEMORY_VARIABLE)?;
    if has_virtual_proc() {
        Some(field(&read_small("/proc/meminfo")?, "MemTotal:")? * 1024)
    } else {
        Some(initial)
    }
}

/// Returns whether the runtime has replaced the files that describe the machine. Those files track resizes,
/// while the environment has only the initial limits.
pub fn has_virtual_proc() -> bool {
    // Avoid comparing with `sysinfo`, which iterates over every disk of the host.
    rustix::fs::statfs("/proc/meminfo").is_ok_and(|found| found.f_type != rustix::fs::PROC_SUPER_MAGIC)
}

fn virtual_cpus() -> Option<u64> {
    if !has_virtual_proc() {
        return None;
    }
    let last = read_small("/sys/devices/system/cpu/online")?
        .trim()
        .rsplit(['-', ','])
        .next()?
        .parse::<u64>()
        .ok()?;
    Some(last + 1)
}

pub fn env_limit(variable: &str) -> Option<u64> {
    std::env::var(variable).ok()?.parse().ok().filter(|limit| *limit > 0)
}
