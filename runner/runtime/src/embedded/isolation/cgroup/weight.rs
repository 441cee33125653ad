//! CPU weights, which decide how siblings share a CPU that they compete for.

use std::io;
use std::path::Path;

use super::{Cgroup, Version, write};

/// A weight on the scale of cgroup v2: from 1 to 10,000, with a default of 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuWeight(u32);

impl CpuWeight {
    /// The weight of one organization. It is the highest, so that it can be divided among many sandboxes.
    pub const FULL: CpuWeight = CpuWeight(10_000);
    /// The weight of all sandboxes together, against the default of the node and the runner. Under systemd, the units'
    /// weights have this ratio instead.
    pub(super) const ALL_SANDBOXES: CpuWeight = CpuWeight(25);

    pub fn divided_by(self, count: f64) -> CpuWeight {
        CpuWeight(((f64::from(self.0) / count).round() as u32).clamp(1, self.0))
    }

    pub(super) fn write_to(self, dir: &Path, version: Version) -> io::Result<()> {
        match version {
            Version::V2 => write(dir, "cpu.weight", &self.0),
            Version::V1 => write(dir, "cpu.shares", &(self.0 * 1024 / 100)),
        }
    }
}

impl Cgroup {
    pub fn set_cpu_weight(&self, weight: CpuWeight) -> io::Result<()> {
        weight.write_to(&self.cpu, self.version)
    }
}
