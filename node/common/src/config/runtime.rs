//! Settings for the sandbox runtime and image sources.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use atoll_api::isolation::Isolation;
use atoll_images::store::Mirrors;
use atoll_reconciler::AfterRestart;
use atoll_runtime::HaltMode;
use atoll_runtime::embedded::gvisor::{GvisorConfig, NetworkMode, installed_runsc};
use atoll_runtime::embedded::vm::{self, VmConfig};
use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::networks;
use crate::account::Account;

/// Settings for running sandboxes. Both `atoll node` and `atoll runner` read them.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RuntimeConfig {
    /// The [runtime](../get-started/concepts.md#runtimes): `embedded`, `gvisor`, `vm` or `docker`.
    pub kind: RuntimeKind,
    /// The image of the default snapshot, which `atoll image make` builds. It must be in `seeds`, or in Docker Engine
    /// for the Docker runtime.
    pub image: String,
    /// The runner's Unix socket. Default: `runner.sock` in `state_dir`.
    pub socket: Option<PathBuf>,
    /// The runner's directory, owned by root and outside `data_dir`. Default: `<data_dir>.runner`.
    pub state_dir: Option<PathBuf>,
    /// The directory for unpacked layers, which runners on one host can share. Default: `layers` in `state_dir`.
    pub layers_dir: Option<PathBuf>,
    /// OCI layout directories with additional images, readable by the node's user.
    pub seeds: Vec<PathBuf>,
    /// Host names of registries and Dockerfile `ADD` sources that may have private addresses, or `*` for all. Any user
    /// who can name an image can make the node send requests to them.
    pub private_registries: BTreeSet<String>,
    /// Private networks in which bucket volumes may have their endpoint. Any user who can create a volume can make the
    /// node send requests there.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub private_buckets: Vec<String>,
    /// Mirrors and credentials, by registry host.
    pub registries: BTreeMap<String, RegistryConfig>,
    /// Budget of the image blob store, in GiB. Near it, unused images that can be pulled or built again are deleted, least recently used first;
    /// images in use are kept even above it. Default: a quarter of the disk that holds `data_dir`.
    pub store_budget_gib: Option<u32>,
    /// The user that `atoll node` runs as: a name, or a numeric id that needs no account. A node started by root switches to this user, and the
    /// runner accepts only this user and root. Default: root, for evaluation only.
    pub node_user: Option<Account>,
    /// IPv4 network of the sandboxes. It must not be in use on this host, and every node on one host needs its own.
    pub network: String,
    /// IPv4 networks that no sandbox can reach. `"private"` means 10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16 and
    /// 100.64.0.0/10. Default: `["private"]`, but `[]` in `atoll dev` and in clusters that were created without this
    /// default. Not enforced on Docker.
    pub denied_networks: Option<Vec<String>>,
    /// Exceptions from `denied_networks`, such as a package mirror.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allowed_networks: Vec<String>,
    /// Budget of unpacked layers, in GiB. Above it, layers that no sandbox uses and that were idle for 3 minutes are deleted, least recently
    /// used first. Default: a fifth of the disk that holds `layers_dir`.
    pub layers_budget_gib: Option<u32>,
    /// Whether to store equal files of images once, and to start sandboxes before their image has arrived from other nodes. Needs Linux 6.8 and
    /// FUSE. If false, new layers are unpacked. Default: true.
    pub lazy_images: Option<bool>,
    /// How many seconds a process waits for a file of a lazily loaded image before it gets an I/O error. Each 4 MiB of the file adds a second.
    /// Default: 60.
    pub image_read_timeout_s: Option<u32>,
    /// How many seconds a pulled image must be unused before this node deletes its compressed layers, and how often the node checks.
    /// Two other nodes of the region must have them. Values below 60 are for tests. Default: 3600.
    pub blob_prune_interval_s: Option<u32>,
    /// Budget of the build cache in GiB, including `RUN --mount=type=cache`. Above it, the least recently used entries
    /// are deleted.
    pub builds_budget_gib: u32,
    /// The path of gVisor's `runsc`. Default: the
    /// [included one](../operate/gvisor.md#use-your-own-runsc), or else one in `PATH`.
    pub runsc: Option<PathBuf>,
    /// The CPU features that sandboxes on gVisor see, so that their memory can move between
    /// [different CPU models](../operate/gvisor.md#different-cpu-models). Default: all features of the host.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub gvisor_cpu_features: Vec<String>,
    /// The [network stack](../operate/gvisor.md#network-stack) of sandboxes on gVisor: `"netstack"` for gVisor's own, or `"host"` for
    /// the host kernel's, which isolates less. Default: `"netstack"`, unless `runsc` is too old.
    pub gvisor_network: Option<NetworkMode>,
    /// Maximum number of gVisor instances that wait on [standby](../operate/gvisor.md#standby-instances) for new sandboxes. 0 disables them.
    /// Default: 4.
    pub gvisor_standby: Option<u8>,
    /// The directory with QEMU and the guest's kernel, for the [isolation level](../operate/isolation.md#virtual-machines) `vm`.
    /// Default: `/usr/local/lib/atoll/vm` or `/usr/lib/atoll/vm`, if it exists.
    pub vm_components: Option<PathBuf>,
    /// Runs virtual machines by software emulation instead of KVM. Emulation is slow, and is not a security boundary.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub vm_insecure_emulation_for_tests: bool,
    /// First host user id given to sandboxes, each of which gets 65536. Every node on one host needs its own range of
    /// `65536 × (capacity.sandboxes_max + capacity.concurrent_builds + 1)` ids.
    pub uid_base: u32,
    /// Maximum number of processes and threads of one sandbox.
    pub pids_max: u32,
    /// How many MiB a sandbox may read, and how many it may write, per second on its disk and on each of its volumes. Needs cgroup v2. See
    /// [Bandwidth limits](../operate/overload.md#bandwidth-limits). Default: no limit.
    pub disk_mib_per_s: Option<u32>,
    /// How many megabits a sandbox may send, and how many it may receive, per second over its network interface. Default: no limit.
    pub network_mbit_per_s: Option<u32>,
    /// Whether sandboxes on the shared kernel may create user namespaces, as `bwrap` and `unshare` do. This exposes mount and network
    /// configuration code that has had many privilege escalation bugs. Sandboxes on gVisor can always create them.
    pub user_namespaces: bool,
    /// Whether to set each sandbox's CPU affinity to as many CPUs as it has, so that programs size their thread pools correctly. If false, a
    /// sandbox sees all CPUs of the host and can use any idle one immediately. Applies to the embedded runtime. On gVisor, only sandboxes
    /// with one CPU are pinned, which makes their system calls cheaper.
    pub pin_cpus: bool,
    /// Number of prepared slots of the embedded runtime (namespaces, cgroup, network, empty disk). A burst of up to this many creates is as
    /// fast as a single one. Each takes about 1 MB of memory.
    pub parked: usize,
    /// What happens to running sandboxes that are still on the machine when it reboots. `"start"` resumes saved processes and restarts
    /// the other sandboxes, `"auto"` restarts only those with services or an entrypoint, and `"stop"` leaves all of them stopped.
    pub after_restart: AfterRestart,
    /// How many seconds a [shutdown](failures.md#shutdowns) of the machine may take to move and save its sandboxes, from 15 to 240. It
    /// must be less than the time after which your provider cuts the power. Default: 110.
    pub shutdown_timeout_s: Option<u32>,
}

/// One table for each registry, named by its host as it appears in image names: `docker.io`, `registry.example:5000`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct RegistryConfig {
    /// Base URLs of mirrors, tried in this order before the registry itself. A path is put in front of repository names. Private addresses
    /// are allowed.
    pub mirrors: Vec<String>,
    /// Use the mirrors only, never the registry itself.
    pub mirrors_only: bool,
    /// The user name for this registry or mirror, unless an organization has its own credentials.
    pub username: Option<String>,
    /// A file with the password, readable only by the node's user.
    pub password_file: Option<PathBuf>,
}

impl RegistryConfig {
    pub fn mirrors(&self) -> Result<Mirrors> {
        let endpoints = self.mirrors.iter().map(|mirror| Ok(mirror.parse()?)).collect::<Result<Vec<_>>>()?;
        ensure!(!self.mirrors_only || !endpoints.is_empty(), "mirrors_only needs mirrors");
        Ok(Mirrors { endpoints, only: self.mirrors_only })
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum RuntimeKind {
    /// Namespaces, overlayfs and cgroups, without a container engine. Needs Linux 5.19.
    #[default]
    Embedded,
    /// The embedded runtime with a user-space kernel for each sandbox. Needs `runsc`.
    Gvisor,
    /// The embedded runtime with a virtual machine for each sandbox. Experimental. Needs KVM and the package `atoll-vm`.
    Vm,
    /// Containers in this host's Docker Engine.
    Docker,
}

impl std::fmt::Display for RuntimeKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            RuntimeKind::Embedded => "embedded",
            RuntimeKind::Gvisor => "gvisor",
            RuntimeKind::Vm => "vm",
            RuntimeKind::Docker => "docker",
        })
    }
}

impl Default for RuntimeConfig {
    fn default() -> Self {
        RuntimeConfig {
            kind: RuntimeKind::default(),
            image: default_image(),
            socket: None,
            state_dir: None,
            layers_dir: None,
            seeds: layouts(Path::new(CACHE_DIR)),
            private_registries: BTreeSet::new(),
            private_buckets: Vec::new(),
            registries: BTreeMap::new(),
            store_budget_gib: None,
            node_user: None,
            network: "10.88.0.0/16".into(),
            denied_networks: None,
            allowed_networks: Vec::new(),
            layers_budget_gib: None,
            lazy_images: None,
            image_read_timeout_s: None,
            blob_prune_interval_s: None,
            builds_budget_gib: 20,
            runsc: None,
            gvisor_cpu_features: Vec::new(),
            gvisor_network: None,
            gvisor_standby: None,
            vm_components: None,
            vm_insecure_emulation_for_tests: false,
            uid_base: UID_BASE,
            pids_max: 2048,
            disk_mib_per_s: None,
            network_mbit_per_s: None,
            user_namespaces: false,
            pin_cpus: true,
            parked: 16,
            after_restart: AfterRestart::default(),
            shutdown_timeout_s: None,
        }
    }
}

impl RuntimeConfig {
    pub fn halt_mode(&self) -> HaltMode {
        match self.after_restart {
            AfterRestart::Auto | AfterRestart::Start => HaltMode::Suspend,
            AfterRestart::Stop => HaltMode::Stop,
        }
    }

    pub fn shutdown_timeout(&self) -> std::time::Duration {
        // Compute Engine cuts the power after 120 seconds.
        const DEFAULT_S: u32 = 110;
        std::time::Duration::from_secs(self.shutdown_timeout_s.unwrap_or(DEFAULT_S).into())
    }

    pub fn has_lazy_images(&self) -> bool {
        self.kind != RuntimeKind::Docker && self.lazy_images.unwrap_or(true)
    }

    pub fn image_read_timeout(&self) -> std::time::Duration {
        const DEFAULT_S: u32 = 60;
        std::time::Duration::from_secs(self.image_read_timeout_s.unwrap_or(DEFAULT_S).into())
    }

    pub fn blob_prune_interval(&self) -> std::time::Duration {
        const DEFAULT_S: u32 = 3600;
        std::time::Duration::from_secs(self.blob_prune_interval_s.unwrap_or(DEFAULT_S).into())
    }

    pub fn disk_bytes_per_s(&self) -> Result<Option<NonZeroU64>> {
        self.bytes_per_s("runtime.disk_mib_per_s", self.disk_mib_per_s, 1 << 20)
    }

    pub fn network_bytes_per_s(&self) -> Result<Option<NonZeroU64>> {
        self.bytes_per_s("runtime.network_mbit_per_s", self.network_mbit_per_s, 1_000_000 / 8)
    }

    fn bytes_per_s(&self, setting: &str, rate: Option<u32>, unit_bytes: u64) -> Result<Option<NonZeroU64>> {
        let Some(rate) = rate else { return Ok(None) };
        ensure!(rate > 0, "{setting} must be at least 1; remove the setting for no limit");
        ensure!(
            self.kind != RuntimeKind::Docker,
            "the Docker runtime cannot enforce {setting}; remove the setting"
        );
        Ok(NonZeroU64::new(u64::from(rate) * unit_bytes))
    }

    pub fn bucket_networks(&self) -> Result<Vec<IpNet>> {
        networks("runtime.private_buckets", &self.private_buckets)
    }

    /// Returns the gVisor configuration, or `None` if gVisor is unavailable on this node.
    pub fn gvisor(&self) -> Option<GvisorConfig> {
        const DEFAULT_STANDBY: u8 = 4;
        let always = match self.kind {
            RuntimeKind::Docker | RuntimeKind::Vm => return None,
            RuntimeKind::Embedded => false,
            RuntimeKind::Gvisor => true,
        };
        let runsc = self.runsc.clone().or_else(installed_runsc);
        // If gVisor is required, fall back to the default path so that the missing binary is reported.
        let runsc = runsc.or_else(|| always.then(|| "/usr/lib/atoll/gvisor/runsc".into()))?;
        Some(GvisorConfig {
            runsc,
            always,
            cpu_features: self.gvisor_cpu_features.clone(),
            network: self.gvisor_network,
            standby: self.gvisor_standby.unwrap_or(DEFAULT_STANDBY).into(),
        })
    }

    /// Returns the configuration of virtual machines, or `None` if their components are not installed on this node.
    pub fn vm(&self) -> Option<VmConfig> {
        let always = match self.kind {
            RuntimeKind::Docker => return None,
            RuntimeKind::Embedded | RuntimeKind::Gvisor => false,
            RuntimeKind::Vm => true,
        };
        let components = self.vm_components.clone().or_else(vm::installed_components);
        // If virtual machines are required, fall back to the default path so that the missing files are reported.
        let components = components.or_else(|| always.then(|| vm::PACKAGE_DIR.into()))?;
        Some(VmConfig { components, always, emulated: self.vm_insecure_emulation_for_tests })
    }

    /// Returns the level at which this node runs sandboxes that ask for a weaker one.
    pub fn min_isolation(&self) -> Isolation {
        match self.kind {
            RuntimeKind::Embedded | RuntimeKind::Docker => Isolation::SharedKernel,
            RuntimeKind::Gvisor => Isolation::Gvisor,
            RuntimeKind::Vm => Isolation::Vm,
        }
    }

    /// Returns the levels at which this node can start sandboxes, weakest first.
    pub fn installed_levels(&self) -> Vec<Isolation> {
        let is_installed = |level: &Isolation| match level {
            Isolation::SharedKernel => true,
            Isolation::Gvisor => self.gvisor().is_some(),
            Isolation::Vm => self.vm().is_some(),
        };
        Isolation::ALL
            .into_iter()
            .filter(|level| *level >= self.min_isolation())
            .filter(is_installed)
            .collect()
    }

    /// Returns the strongest isolation that sandboxes on this node can ask for, apart from [`Isolation::Vm`].
    pub fn isolation(&self) -> Isolation {
        match self.gvisor().is_some() {
            true => Isolation::Gvisor,
            false => Isolation::SharedKernel,
        }
    }
}

/// Above the UID ranges of local users, directory services and other container engines.
pub const UID_BASE: u32 = 1 << 28;

/// The cache directory of `deploy/base/build.sh`, unless `ATOLL_CACHE_DIR` overrides it.
pub const CACHE_DIR: &str = "/var/cache/atoll";

/// Returns the path of the base snapshot's OCI layout in `cache_dir`.
pub fn base_layout(cache_dir: &Path) -> PathBuf {
    cache_dir.join("base/atoll-base.oci")
}

/// Returns the OCI layout paths of all snapshots from `deploy/base/build.sh`, whether or not they have been
/// built.
pub fn layouts(cache_dir: &Path) -> Vec<PathBuf> {
    let extra = EXTRA_SNAPSHOTS.map(|name| cache_dir.join("base").join(format!("{name}.oci")));
    std::iter::once(base_layout(cache_dir)).chain(extra).collect()
}

/// The name of the default snapshot, unless the configuration changes it.
pub const BASE_SNAPSHOT: &str = "atoll-base";

/// The names of the snapshots and images for computer use, Docker in a sandbox and E2B's templates, and of
/// all built-in snapshots on Debian 13.
pub const EXTRA_SNAPSHOTS: [&str; 11] = [
    "atoll-desktop",
    "atoll-docker",
    "atoll-e2b",
    "atoll-e2b-desktop",
    "atoll-e2b-interpreter",
    "atoll-base-debian13",
    "atoll-desktop-debian13",
    "atoll-docker-debian13",
    "atoll-e2b-debian13",
    "atoll-e2b-desktop-debian13",
    "atoll-e2b-interpreter-debian13",
];

pub fn default_image() -> String {
    "atoll-base:latest".into()
}
