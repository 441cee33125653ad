//! Explains failures that the sandbox's memory, process and disk limits cause.
//!
//! The kernel reports these only as SIGKILL, EAGAIN and ENOSPC. The explanation is appended to the command's
//! output, where users of unmodified SDKs see it. The kernel's counters cover the whole sandbox, so the output
//! of a successful command is never changed.

mod brake;
mod memory_usage;
pub mod oom_killer;
pub mod task_limit;

use std::io;

use crate::sys::small_file::field;
use crate::sys::{kernel, resources};

const SIGKILL_EXIT_CODE: i32 = 137;
/// File systems reject writes shortly before they run out of blocks.
const FULL_DISK_FREE_BYTES: u64 = 4 * 1024 * 1024;
const FULL_DISK_FREE_INODES: u64 = 8;

/// Paths in the sandbox's cgroup, for cgroup v2 and v1.
type CgroupFile = [&'static str; 2];
const MEMORY_EVENTS: CgroupFile = ["memory.events", "memory/memory.oom_control"];
const MEMORY_MAX: CgroupFile = ["memory.max", "memory/memory.limit_in_bytes"];
const PIDS_EVENTS: CgroupFile = ["pids.events", "pids/pids.events"];
const PIDS_MAX: CgroupFile = ["pids.max", "pids/pids.max"];

/// Detects the limits that the sandbox reaches while a command runs. Start it before the command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitWatch {
    oom_kills: u64,
    failed_forks: u64,
}

impl LimitWatch {
    pub fn start() -> LimitWatch {
        LimitWatch {
            oom_kills: observe_oom_kills(),
            failed_forks: read_cgroup(PIDS_EVENTS, "max ").unwrap_or(0) + task_limit::times_reached(),
        }
    }

    /// Returns the notice for a command that has exited, if it failed and a limit was reached.
    pub fn exit_notice(mut self, exit_code: i32) -> Option<Notice> {
        if exit_code == 0 {
            return None;
        }
        let victim = if exit_code == SIGKILL_EXIT_CODE { "the command" } else { "a process" };
        self.take_event(victim).or_else(full_disk).map(Notice)
    }

    /// Returns whether a command with this exit code was OOM-killed.
    pub fn is_oom_kill(self, exit_code: i32) -> bool {
        exit_code == SIGKILL_EXIT_CODE && observe_oom_kills() > self.oom_kills
    }

    /// Returns the notice for an OOM kill or failed fork since the last call.
    pub fn take_notice(&mut self) -> Option<Notice> {
        self.take_event("a process").map(Notice)
    }

    fn take_event(&mut self, victim: &str) -> Option<String> {
        let before = std::mem::replace(self, LimitWatch::start());
        if self.oom_kills > before.oom_kills {
            let limit = gibibytes(read_cgroup(MEMORY_MAX, "").or_else(resources::memory_limit)?);
            return Some(format!(
                "{victim} was OOM-killed: the sandbox reached its memory limit of {limit} GiB; use less memory or resize the sandbox"
            ));
        }
        (self.failed_forks > before.failed_forks).then(process_limit)?
    }
}

/// Returns the number of OOM kills so far, and records the new ones as incidents.
pub fn observe_oom_kills() -> u64 {
    let total = read_cgroup(MEMORY_EVENTS, "oom_kill ").unwrap_or(0) + oom_killer::kills();
    crate::incidents::record_oom_kills(total);
    total
}

/// A line to append to a command's output.
pub struct Notice(String);

impl Notice {
    /// Formats the notice as a line of its own, given the last byte of the preceding output.
    pub fn after(&self, last_byte: Option<u8>) -> String {
        let separator = if last_byte.is_some_and(|byte| byte != b'\n') { "\n" } else { "" };
        format!("{separator}atoll: {}\n", self.0)
    }
}

/// Names the process limit if it caused a failure to spawn a process.
pub fn explain_spawn_error(error: io::Error) -> io::Error {
    let reason = (error.kind() == io::ErrorKind::WouldBlock).then(process_limit).flatten();
    reason.map_or(error, |reason| io::Error::new(io::ErrorKind::WouldBlock, reason))
}

fn process_limit() -> Option<String> {
    let limit = if kernel::exposes_host_cgroups() { read_cgroup(PIDS_MAX, "") } else { task_limit::limit() }?;
    Some(format!("the sandbox reached its limit of {limit} processes and threads; stop some processes"))
}

/// Describes the disk limit if the sandbox is at it.
pub fn full_disk() -> Option<String> {
    let disk = rustix::fs::statvfs("/").ok().filter(|disk| disk.f_blocks > 0)?;
    let limit = if disk.f_bavail * disk.f_frsize < FULL_DISK_FREE_BYTES {
        format!("{} GiB", gibibytes(disk.f_blocks * disk.f_frsize))
    } else if disk.f_files > 0 && disk.f_ffree < FULL_DISK_FREE_INODES {
        format!("{} files", disk.f_files)
    } else {
        return None;
    };
    Some(format!("the sandbox reached its disk limit of {limit}; delete files or resize the sandbox"))
}

/// Rounds up, because limits are whole GiB and a file system reports its size without its metadata.
fn gibibytes(bytes: u64) -> u64 {
    bytes.div_ceil(1 << 30)
}

/// Reads the number that follows `key`. The visible cgroup is the sandbox's only if the daemon is PID 1 on the
/// shared kernel.
fn read_cgroup(file: CgroupFile, key: &str) -> Option<u64> {
    if !kernel::exposes_host_cgroups() || !rustix::process::getpid().is_init() {
        return None;
    }
    let text = file.iter().find_map(|name| std::fs::read_to_string(format!("/sys/fs/cgroup/{name}")).ok())?;
    field(&text, key)
}
