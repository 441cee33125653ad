//! The memory and CPUs that a sandbox gets for the resources in its spec.

use atoll_api::runner::RunnerSpec;

const GIB: u64 = 1 << 30;

pub(crate) fn memory_bytes(spec: &RunnerSpec) -> u64 {
    u64::from(spec.resources.memory_gib.max(1)) * GIB
}

pub(crate) fn cpus(spec: &RunnerSpec, host_cpus: u32) -> u32 {
    // The node may overcommit CPUs.
    spec.resources.cpu.clamp(1, host_cpus)
}
