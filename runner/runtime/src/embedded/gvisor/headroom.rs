//! The limits of the host's cgroup for a sandbox on gVisor.
//!
//! gVisor does not survive reaching them, so the sandbox's own limits are enforced inside it: the process limit by
//! `RLIMIT_NPROC`, and the memory limit by the daemon's OOM killer. The cgroup's limits are higher, and remain
//! the host's protection against a sandbox that evades them.

use crate::embedded::isolation::cgroup::Limits;

/// Roughly what one CPU can allocate before the daemon has stopped the sandbox's processes.
const OVERSHOOT_BYTES_PER_CPU: u64 = 256 << 20;
/// The host memory for one process that the daemon cannot see: kernel stacks, page tables and gVisor's heap. gVisor
/// keeps it for reuse after the process has exited.
const OVERHEAD_BYTES_PER_PROCESS: u64 = 256 << 10;
/// A process needs two host tasks, and `RLIMIT_NPROC` applies to root and the sandbox's user separately.
const HOST_TASKS_PER_PROCESS: u32 = 4;
/// The threads of `runsc`, the gVisor kernel and the gofer.
const OWN_HOST_TASKS: u32 = 512;
/// The highest value that `pids.max` accepts.
const HOST_TASKS_MAX: u32 = 4 << 20;

pub(crate) fn cgroup_limits(limits: Limits) -> Limits {
    let overshoot = (u64::from(limits.cpus) * OVERSHOOT_BYTES_PER_CPU).min(limits.memory_bytes);
    let overhead = u64::from(limits.pids) * OVERHEAD_BYTES_PER_PROCESS;
    let tasks = limits.pids.saturating_mul(HOST_TASKS_PER_PROCESS).saturating_add(OWN_HOST_TASKS);
    Limits {
        // A high `pids_max` must not lift the memory limit.
        memory_bytes: limits.memory_bytes + overshoot + overhead.min(limits.memory_bytes),
        cpus: limits.cpus,
        pids: tasks.min(HOST_TASKS_MAX),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headroom_grows_with_cpus_and_processes_but_is_bounded() {
        let of = |cpus, pids| cgroup_limits(Limits { memory_bytes: 1 << 30, cpus, pids });

        assert_eq!(of(1, 2048), Limits { memory_bytes: 1792 << 20, cpus: 1, pids: 8704 });
        assert_eq!(of(2, 256), Limits { memory_bytes: 1600 << 20, cpus: 2, pids: 1536 });
        assert_eq!(of(64, u32::MAX), Limits { memory_bytes: 3 << 30, cpus: 64, pids: HOST_TASKS_MAX });
    }
}
