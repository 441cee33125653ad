//! Runs all host threads of a gVisor sandbox with one CPU on the same host CPU.
//!
//! Each system call and page fault passes control from one host thread to another and back. Across CPUs, that needs
//! wakeups and polling, which count against the sandbox's CPU quota.
//!
//! The threads also get the `SCHED_BATCH` policy, so that a woken thread does not preempt its waker. gVisor's stub
//! would otherwise spin until the end of its time slice, waiting for the thread that it has preempted. On several
//! CPUs, that policy makes threads wait behind other processes, so larger sandboxes are left alone.

use std::collections::BTreeSet;
use std::io;

use rustix::process::Pid;
use rustix::thread::{CpuSet, sched_setaffinity};

use super::plan::Cpus;
use super::{CpuAllocator, affinity};
use crate::embedded::sandbox::live::Live;
use crate::embedded::sandbox::{Sandbox, size};
use crate::embedded::sys;

/// A thread that is created during a pass may inherit the old settings, so the threads are listed again.
const PASSES_MAX: usize = 4;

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
        // A previous runner may have pinned the sandbox.
        match affinity(live.run.pid) {
            Ok(current) if current == all => Ok(()),
            _ => schedule_threads(&live, libc::SCHED_OTHER, &all),
        }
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
