//! Limits the rate at which a cgroup reads and writes block devices. Requires cgroup v2, because v1 cannot attribute
//! the writeback of cached pages to a cgroup.

use std::fs;
use std::io;

use super::{Cgroup, Cgroups, Version, write};

const LIMITS: &str = "io.max";

impl Cgroups {
    /// Enables the controller that [`Cgroup::limit_device`] needs.
    pub fn enable_disk_limits(&self) -> io::Result<()> {
        let node = &self.hierarchies.memory;
        if self.hierarchies.version == Version::V1 {
            return Err(io::Error::other("this host has cgroup v1, and disk limits need cgroup v2"));
        }
        for dir in node.parent().into_iter().chain([node.as_path()]) {
            write(dir, "cgroup.subtree_control", &"+io")?;
        }
        self.lower_io_weight();
        match node.join(LIMITS).exists() {
            true => Ok(()),
            false => Err(io::Error::other("this kernel was built without CONFIG_BLK_DEV_THROTTLING")),
        }
    }
}

impl Cgroup {
    /// Limits reads and writes separately.
    pub fn limit_device(&self, device: u64, bytes_per_s: u64) -> io::Result<()> {
        let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
        write(&self.memory, LIMITS, &format!("{major}:{minor} rbps={bytes_per_s} wbps={bytes_per_s}"))
    }

    /// Removes all limits, and returns them as the kernel lists them. A process that waits for throttled
    /// I/O can be neither frozen nor killed.
    pub fn lift_disk_limits(&self) -> String {
        let limits = fs::read_to_string(self.memory.join(LIMITS)).unwrap_or_default();
        for (device, _) in limits.lines().filter_map(|line| line.split_once(' ')) {
            // The device or the cgroup may be gone.
            let _ = write(&self.memory, LIMITS, &format!("{device} rbps=max wbps=max"));
        }
        limits
    }

    pub(super) fn restore_disk_limits(&self, limits: &str) -> io::Result<()> {
        limits.lines().try_for_each(|line| write(&self.memory, LIMITS, &line))
    }
}
