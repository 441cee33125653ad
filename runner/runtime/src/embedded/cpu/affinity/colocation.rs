//! Runs all host threads of a gVisor sandbox with one CPU on the same host CPU.
//!
//! Each system call and page fault passes control from one host thread to another and back. Across CPUs, that needs
//! wakeups and polling, which count against the sandbox's CPU quota.
//!
//! The threads also get the `SCHED_BATCH` policy, so that a woken thread does not preempt its waker. gVisor's stub
//! would otherwise spin until the end of its time slice, waiting for the thread that it has preempted. On several
//! CPUs, that policy makes threads wait behind other processes, so larger sandboxes have it only while they boot.

use std::collections::BTreeSet;
use std::io;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_setaffinity};

use super::CpuAllocator;
use super::plan::Cpus;
use crate::embedded::isolation::cgroup::Cgroup;
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::{Sandbox, size};
use crate::embedded::sys;

/// A thread that is created during a pass may inherit the old settings, so the threads are listed again.
const PASSES_MAX: usize = 4;

/// The fewest CPUs for which gVisor is sized, unless the host has fewer.
const KERNEL_CPUS_MIN: u32 = 4;

/// Prepares the process that will execute `runsc`. gVisor sizes its scheduler, its network queues and `/proc/stat` by the
/// affinity that it boots with. The margin lets a running sandbox grow. A failure affects only the sandbox's speed.
pub(crate) fn prepare_boot(allocator: &CpuAllocator, pid: i32, cgroup: &Cgroup, cpus: u32) {
    allocator.pin(pid, cgroup, cpus.saturating_mul(2).max(KERNEL_CPUS_MIN));
    if let Some(Err(error)) = Pid::from_raw(pid).map(|pid| sys::set_scheduling_policy(pid, libc::SCHED_BATCH))
    {
        tracing::debug!(%error, "cannot set the scheduling policy of a sandbox");
    }
}

/// Pins or releases a sandbox according to its recorded size. Does nothing until the sandbox has booted. A
/// failure affects only the sandbox's speed. Blocking.
pub(crate) fn update(allocator: &CpuAllocator, host_cpus: u32, sandbox: &Sandbox) {
    let Some(live) = sandbox.live() else { return };
    if !live.colocation.has_booted() {
        return;
    }
    let mut is_active = live.colocation.is_active.lock();
    let has_one_cpu = size::cpus(&sandbox.record().spec, host_cpus) == 1;
    let result = if has_one_cpu {
        schedule_threads(&live, libc::SCHED_BATCH, &allocator.allocate(1))
    } else {
        let all: Cpus = allocator.loads.lock().keys().copied().collect();
        schedule_threads(&live, libc::SCHED_OTHER, &all)
    };
    *is_active = has_one_cpu && result.is_ok();
    if let Err(error) = result {
        tracing::debug!(%error, "cannot set the scheduling policy and CPU affinity of a sandbox");
    }
}

fn schedule_threads(live: &Live, policy: libc::c_int, cpus: &Cpus) -> io::Result<()> {
    let mut set = CpuSet::new();
    cpus.iter().for_each(|cpu| set.set(*cpu));
    let mut seen = BTreeSet::new();
    for _ in 0..PASSES_MAX {
        let mut threads = live.cgroup.threads()?;
        threads.retain(|thread| seen.insert(*thread));
        // After an exit, the threads may belong to the next sandbox in the slot.
        if threads.is_empty() || live.has_left_cgroup() {
            break;
        }
        for thread in threads.into_iter().filter_map(Pid::from_raw) {
            // The policy comes first, because it needs CAP_SYS_NICE, and pinning without it would be slower.
            let result = sys::set_scheduling_policy(thread, policy)
                .and_then(|()| sched_setaffinity(Some(thread), &set).map_err(io::Error::from));
            match result {
                // The thread has exited.
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                result => result?,
            }
        }
    }
    Ok(())
}
