//! Stops all processes while the OOM killer works, if they keep allocating beyond the memory limit.
//!
//! gVisor cannot throttle allocations, and has neither priorities nor a cgroup freezer. Choosing a victim takes several
//! system calls per process, whereas one call stops them all.

use rustix::process::{Pid, Signal};

use super::memory_usage;

/// The growth that shows that processes are still allocating.
pub const GROWTH_BYTES: u64 = 32 << 20;

/// Continues the processes when it is dropped.
pub struct Brake {
    engage_at_bytes: u64,
    is_engaged: bool,
}

impl Brake {
    /// `previous_bytes` is the last known usage. If that is above the limit and constant, commands can still run and
    /// free memory.
    pub fn new(limit: u64, previous_bytes: u64) -> Brake {
        Brake { engage_at_bytes: limit.max(previous_bytes + GROWTH_BYTES), is_engaged: false }
    }

    /// Stops all processes if necessary. Returns [`memory_usage::sandbox_bytes`].
    pub fn check(&mut self, threshold: u64) -> u64 {
        let used = memory_usage::sandbox_bytes(threshold);
        if used >= self.engage_at_bytes {
            signal_all(Signal::STOP);
            // The daemon may start more processes.
            (self.engage_at_bytes, self.is_engaged) = (used + GROWTH_BYTES, true);
        }
        used
    }
}

impl Drop for Brake {
    fn drop(&mut self) {
        if !self.is_engaged {
            return;
        }
        signal_all(Signal::CONT);
    }
}

/// Signals every process except the daemon, as `kill(-1, signal)` does.
fn signal_all(signal: Signal) {
    let _ = rustix::process::kill_process_group(Pid::INIT, signal);
}
