//! The duration of each step of a sandbox start.

use std::collections::VecDeque;
use std::sync::{Mutex, PoisonError};

use serde::Serialize;

const KEPT: usize = 4096;

/// One start, in microseconds. The time for a parked init was spent in advance, unless none was ready.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub struct StartTimings {
    /// Making the sandbox's folder and disk, before the start. 0 if an earlier process made them.
    pub create_us: u64,
    /// Getting an init.
    pub claim_us: u64,
    /// Making that init, in four steps: namespaces; control groups; /proc, /sys and /dev; network.
    pub clone_us: u64,
    pub cgroup_us: u64,
    pub furnish_us: u64,
    pub network_us: u64,
    /// Setting what the sandbox may reach.
    pub egress_us: u64,
    /// Setting its resource limits.
    pub limit_us: u64,
    /// Mounting its disk, and writing its /etc there.
    pub disk_us: u64,
    /// Stacking layers and disk.
    pub mount_us: u64,
    /// Moving the init into its root, until it has exec'ed the daemon.
    pub exec_us: u64,
    /// From the claim to the exec. The daemon's hello comes later.
    pub total_us: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Timings {
    last: Mutex<VecDeque<StartTimings>>,
}

impl Timings {
    pub(crate) fn note(&self, timings: StartTimings) {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        if last.len() == KEPT {
            last.pop_front();
        }
        last.push_back(timings);
    }

    pub(crate) fn all(&self) -> Vec<StartTimings> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner).iter().copied().collect()
    }
}
