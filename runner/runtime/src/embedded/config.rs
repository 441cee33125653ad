//! The settings of the embedded runtime.

use std::ffi::OsString;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::time::Duration;

use atoll_api::ids::NodeId;
use bytes::Bytes;
use ipnet::IpNet;

use super::gvisor::GvisorConfig;
use super::network::NetworkConfig;
use super::storage::gate::GateConfig;
use super::vm::VmConfig;

#[derive(Debug, Clone)]
pub struct EmbeddedConfig {
    pub node_id: NodeId,
    /// Absolute path of a directory on ext4, xfs or btrfs that is exclusive to this runtime.
    pub state_dir: PathBuf,
    /// Directory of unpacked layers. Runtimes on the same host may share it.
    pub layers_dir: PathBuf,
    /// `None` disables indexed layers.
    pub gate: Option<GateConfig>,
    /// The command that runs [`super::spawn::zygote::run`]. `state_dir` is appended as its last argument.
    pub zygote: Vec<OsString>,
    /// The command that runs [`super::buckets::run`] with any appended arguments. Only the program path may
    /// contain spaces or quotes.
    pub bucket_client: Vec<OsString>,
    /// Private networks in which bucket services are allowed.
    pub bucket_networks: Vec<IpNet>,
    /// The static binary that runs inside every sandbox as its first process.
    pub daemon_binary: Bytes,
    /// The cgroup v2 group below which the sandboxes' groups are created. See [`super::isolation::cgroup::Cgroups::open`].
    pub cgroup_parent: Option<PathBuf>,
    /// The first host id for sandboxes. Slot `n` owns the 65536 ids from `uid_base + n * 65536` on.
    pub uid_base: u32,
    pub network: NetworkConfig,
    /// Maximum sandboxes that run at once, parked inits included.
    pub slots_max: u16,
    /// Maximum processes and threads per sandbox.
    pub pids_max: u32,
    /// The rate at which a sandbox may read, and at which it may write, each of its disks.
    pub disk_bytes_per_s: Option<NonZeroU64>,
    /// Whether sandboxes on the shared kernel may create user namespaces.
    pub user_namespaces: bool,
    /// Whether a sandbox's CPU affinity matches its number of CPUs.
    pub pin_cpus: bool,
    /// Forces the layer mounting method for kernels before 6.15.
    pub attach_layers: bool,
    /// How many inits, and how many disks, are kept ready for the next sandboxes.
    pub parked: usize,
    /// `None` disables gVisor.
    pub gvisor: Option<GvisorConfig>,
    /// `None` disables virtual machines.
    pub vm: Option<VmConfig>,
    /// Size above which unused layers are evicted, least recently used first.
    pub layers_budget_bytes: u64,
    /// A sandbox's page cache is dropped, and a stopped sandbox's disk is unmounted,
    /// after it has been idle for one to two times this duration.
    pub idle_after: Duration,
}
