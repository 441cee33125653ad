//! Detection of gVisor, and calls that are only appropriate there.

use std::sync::LazyLock;

use rustix::thread::{CpuSet, sched_setaffinity};

/// The fixed build date that gVisor reports.
const KERNEL_VERSION: &std::ffi::CStr = c"#1 SMP Sun Jan 10 15:06:54 PST 2016";

pub fn is_gvisor() -> bool {
    static IS_GVISOR: LazyLock<bool> = LazyLock::new(|| {
        let kernel = rustix::system::uname();
        kernel.release().to_bytes().ends_with(b"gvisor") || kernel.version() == KERNEL_VERSION
    });
    *IS_GVISOR
}

/// Sets the CPU count that `sched_getaffinity` reports to the calling thread and its future children. gVisor's
/// CPUs are virtual, so this does not pin them to CPUs of the host.
pub fn set_cpu_count(count: u64) {
    let mut cpus = CpuSet::new();
    (0..CpuSet::MAX_CPU.min(count as usize)).for_each(|cpu| cpus.set(cpu));
    if let Err(error) = sched_setaffinity(None, &cpus) {
        tracing::debug!(%error, "cannot set the CPU affinity");
    }
}
