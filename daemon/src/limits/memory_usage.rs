//! Measures the memory that a sandbox and its processes use on gVisor.

use atoll_api::daemon::GVISOR_PROC_DIR;
use rustix::process::Pid;

use crate::state_dir::MEMORY_DIR;
use crate::sys::small_file::{field, read_small};

/// Returns the bytes in use, only as precisely as a comparison with `threshold` needs. Shared pages count once. Freed
/// pages count until gVisor has returned them to the host.
pub fn sandbox_bytes(threshold: u64) -> u64 {
    let total = total_bytes();
    if total < threshold {
        return total;
    }
    // `AnonPages` is no substitute for this difference, because it can lag by hundreds of milliseconds.
    let meminfo = read_small(format!("{GVISOR_PROC_DIR}/meminfo")).unwrap_or_default();
    let Some(mapped_kib) = field(&meminfo, "Mapped:") else { return 0 };
    // A file may be mapped or unmapped during the read.
    total.min(total_bytes()).saturating_sub(mapped_kib * 1024)
}

/// Includes mapped files, which the host can reclaim.
fn total_bytes() -> u64 {
    let system = rustix::system::sysinfo();
    system.totalram.saturating_sub(system.freeram) * u64::from(system.mem_unit)
}

/// Returns a process's resident anonymous memory, or an upper bound if the daemon may not inspect its mappings.
/// Copy-on-write pages count in full for every fork.
pub fn process_bytes(pid: Pid) -> u64 {
    let path = |name| format!("/proc/{}/{name}", pid.as_raw_nonzero());
    let kib = match std::fs::read_to_string(path("smaps")) {
        Ok(mappings) => mappings.lines().filter_map(|line| field(line, "Anonymous:")).sum(),
        Err(_) => {
            let status = read_small(path("status")).unwrap_or_default();
            field(&status, "VmRSS:").min(field(&status, "VmData:")).unwrap_or(0)
        }
    };
    kib * 1024
}

/// Returns the size of the files in `/dev/shm`.
pub fn shared_memory_bytes() -> u64 {
    rustix::fs::statvfs(MEMORY_DIR).map_or(0, |shm| (shm.f_blocks - shm.f_bfree) * shm.f_frsize)
}
