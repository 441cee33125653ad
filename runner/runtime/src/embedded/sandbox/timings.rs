//! The duration of each step of a sandbox start.

use std::collections::VecDeque;
use std::time::Instant;

use parking_lot::Mutex;
use serde::Serialize;

const HISTORY_MAX: usize = 4096;

/// Step durations of one start, in microseconds. The init is created in advance unless the pool was empty.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct StartTimings {
    /// Creating the sandbox's directory and disk, before the start. 0 if a previous process created them.
    pub create_us: u64,
    /// Claiming an init.
    pub claim_us: u64,
    /// Creating the init, in four steps: namespaces, cgroups, pseudo file systems and network.
    pub clone_us: u64,
    pub cgroup_us: u64,
    #[serde(rename = "furnish_us")]
    pub pseudo_fs_us: u64,
    pub network_us: u64,
    /// Applying the egress policy.
    pub egress_us: u64,
    /// Setting the sandbox's resource limits.
    pub limit_us: u64,
    /// Mounting the sandbox's disk and writing its /etc files.
    pub disk_us: u64,
    /// Mounting the overlay.
    pub mount_us: u64,
    /// Switching the init's root and executing the daemon.
    pub exec_us: u64,
    /// From the claim to the exec. The daemon's hello comes later.
    pub total_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Timings {
    recent: Mutex<VecDeque<StartTimings>>,
}

impl Timings {
    pub(crate) fn record(&self, timings: StartTimings) {
        let mut recent = self.recent.lock();
        if recent.len() == HISTORY_MAX {
            recent.pop_front();
        }
        recent.push_back(timings);
    }

    pub(crate) fn all(&self) -> Vec<StartTimings> {
        self.recent.lock().iter().copied().collect()
    }
}

pub(crate) fn micros(started: Instant) -> u64 {
    u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX)
}
