//! The restrictions on a sandbox's processes: capabilities, cgroups and seccomp filters.

pub(crate) mod apparmor;
pub(crate) mod capabilities;
pub(crate) mod cgroup;
pub(crate) mod seccomp;

/// Host ids per sandbox. Inside they are 0 to 65535.
pub const IDS_PER_SANDBOX: u32 = 65_536;
