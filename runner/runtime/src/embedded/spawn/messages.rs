//! Messages between the runner, its zygote and parked inits.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::launch::Launch;
use crate::embedded::isolation::seccomp::Profile;

/// Runner → zygote: create an init. The zygote responds to each request with a [`Parked`], in order. The
/// attached descriptors are for joining the slot's cgroups.
#[derive(Debug, Serialize, Deserialize)]
pub struct Park {
    pub slot: u16,
    /// The host's id for root in the sandbox. The following 65535 ids belong to the sandbox too.
    pub uid_base: u32,
    /// Maximum System V shared memory of the whole sandbox, in pages.
    pub shared_memory_pages: u64,
    /// If true (cgroup v2), the first descriptor is the cgroup directory to clone into. Otherwise (v1), all
    /// descriptors are `tasks` files that the init writes to.
    pub born_in_cgroup: bool,
}

/// Zygote → runner. If `outcome` is `Ok`, it comes with the init's pidfd and the runner's end of its control socket.
#[derive(Debug, Serialize, Deserialize)]
pub struct Parked {
    pub slot: u16,
    /// The init's PID, or an error message.
    pub outcome: Result<i32, String>,
    /// Microseconds that the clone took.
    pub clone_us: u64,
}

/// Zygote → init: the id maps are written.
#[derive(Debug, Serialize, Deserialize)]
pub struct IdsMapped {}

/// Init → runner: the namespaces are set up, so the network can be attached and the init be claimed.
#[derive(Debug, Serialize, Deserialize)]
pub struct InitReady {
    pub outcome: Result<(), String>,
    /// Microseconds that each step took.
    pub cgroup_us: u64,
    #[serde(rename = "furnish_us")]
    pub pseudo_fs_us: u64,
}

/// Runner → init: start this sandbox. The attached descriptors are, in order:
///
/// 1. The root mount.
/// 2. A detached read-only mount of the daemon's directory.
/// 3. A detached mount with `hosts`, `hostname`, `resolv.conf` and the machine files.
/// 4. Standard error.
/// 5. The daemon's configuration.
/// 6. The hello socket.
/// 7. A detached mount for each of `volumes`.
/// 8. The mounts that `launch` needs, such as the kernel's binaries.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct StartRequest {
    pub hostname: String,
    /// Each has the form `NAME=value`.
    pub env: Vec<String>,
    pub program: PathBuf,
    /// Starts with the program's own name, as `argv` does.
    pub arguments: Vec<String>,
    /// The image's working directory. Ignored if it does not exist.
    pub work_dir: Option<String>,
    pub no_new_privileges: bool,
    pub seccomp: Profile,
    /// Size of `/dev/shm`.
    pub shared_memory_bytes: u64,
    /// Where each volume is mounted: absolute paths.
    pub volumes: Vec<String>,
    /// What to execute. [`Launch::Gvisor`] ignores `env`, `program`, `arguments` and `work_dir`.
    #[serde(rename = "kernel")]
    pub launch: Launch,
}

/// Init → runner, only after a failure. On success the exec closes the socket.
#[derive(Debug, Serialize, Deserialize)]
pub struct Failed {
    /// Whether the image is at fault, and not the host.
    pub image: bool,
    pub reason: String,
}
