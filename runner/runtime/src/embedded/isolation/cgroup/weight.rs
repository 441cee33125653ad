//! CPU and I/O weights, which decide how siblings share a CPU or a disk that they compete for.

use std::io;
use std::path::Path;

use super::{Cgroup, Cgroups, Version, write};

/// The I/O weight of all sandboxes together. The default is 100.
const ALL_SANDBOXES_IO_WEIGHT: u32 = 25;
/// The weights of the `io.cost` controller and of the BFQ scheduler.
const IO_WEIGHT_FILES: [&str; 2] = ["io.weight", "io.bfq.weight"];

/// A weight on the scale of cgroup v2: from 1 to 10,000, with a default of 100.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuWeight(u32);

impl CpuWeight {
    /// The weight of one organization. It is the highest, so that it can be divided among many sandboxes.
    pub const FULL: CpuWeight = CpuWeight(10_000);
    /// The weight of all sandboxes together, against the default of the node and the runner. Under systemd, the units'
    /// weights have this ratio instead.
    pub(super) const ALL_SANDBOXES: CpuWeight = CpuWeight(25);

    /// Rounds down, so that the parts add up to at most this weight unless they have the minimum of 1.
    pub fn divided_by(self, count: f64) -> CpuWeight {
        CpuWeight(((f64::from(self.0) / count).floor() as u32).clamp(1, self.0))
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

impl Cgroups {
    /// Gives all sandboxes a lower I/O weight than the node and the runner, if the `io` controller is enabled for
    /// them. With cgroup v1, sandboxes are in no `blkio` group of their own.
    pub(super) fn lower_io_weight(&self) {
        let dir = &self.hierarchies.memory;
        for file in IO_WEIGHT_FILES.into_iter().filter(|file| dir.join(file).exists()) {
            if let Err(error) = write(dir, file, &ALL_SANDBOXES_IO_WEIGHT) {
                tracing::warn!(%error, "cannot lower the I/O weight of sandboxes");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::super::hierarchy::Hierarchies;
    use super::*;

    #[test]
    fn more_sandboxes_do_not_win_a_larger_share() {
        for count in 1..=CpuWeight::FULL.0 {
            let total = CpuWeight::FULL.divided_by(f64::from(count)).0 * count;
            assert!((5_001..=10_000).contains(&total), "{count} parts add up to {total}");
        }
    }

    #[test]
    fn only_the_io_weights_that_the_kernel_offers_are_lowered() {
        for offered in [&[][..], &["io.bfq.weight"][..], &IO_WEIGHT_FILES[..]] {
            let root = tempfile::tempdir().unwrap();
            let dir = || root.path().to_owned();
            for file in offered {
                fs::write(dir().join(file), "default 100\n").unwrap();
            }
            let hierarchies =
                Hierarchies { version: Version::V2, memory: dir(), cpu: dir(), pids: dir(), freezer: dir() };

            Cgroups { hierarchies }.lower_io_weight();

            for file in IO_WEIGHT_FILES {
                let weight = fs::read_to_string(dir().join(file)).ok();
                assert_eq!(weight.as_deref(), offered.contains(&file).then_some("25"), "{file}");
            }
        }
    }
}
