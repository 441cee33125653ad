//! A sandbox's spec, lifecycle phases and resources.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::architecture::Architecture;
use crate::buckets::BucketMount;
use crate::egress::EgressPolicy;
use crate::ids::{Generation, ImageRef, NodeId, SandboxId};
use crate::isolation::Isolation;
use crate::secrets::AttachedSecrets;
use crate::services::DeclaredServices;

/// The maximum number of forks in one request.
pub const FORK_BATCH_MAX: u32 = 100;

/// The prefix of the sandbox record that stores a volume. Sandbox names cannot contain a slash, so prefixed names
/// never collide with them.
pub const VOLUME_PREFIX: &str = "volume/";

/// Returns the user-visible name of a volume, given its record's name.
pub fn strip_volume_prefix(name: &str) -> &str {
    name.strip_prefix(VOLUME_PREFIX).unwrap_or(name)
}

/// Everything needed to recreate the sandbox on another node. Only `egress`, `resources`, `secrets` and
/// `services` can change after creation. The owner derives a [`crate::runner::RunnerSpec`] from it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// Name of the snapshot in the catalogue, as the user gave it.
    pub snapshot: String,
    /// The image that the runtime starts. For Docker, a reference to an image that exists on the node.
    pub image: ImageRef,
    /// The account that user commands run as.
    pub user: String,
    pub env: BTreeMap<String, String>,
    /// The image's own long-running command; empty means none.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    pub resources: Resources,
    #[serde(default)]
    pub egress: Egress,
    /// Whether `sudo` works in the sandbox, which requires leaving `no_new_privs` unset.
    #[serde(default = "yes")]
    pub allow_sudo: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    #[serde(default, rename = "volumes", skip_serializing_if = "RecordKind::is_plain_sandbox")]
    pub kind: RecordKind,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<BucketMount>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_versions: Vec<VersionMount>,
    #[serde(default, skip_serializing_if = "AttachedSecrets::is_empty")]
    pub secrets: AttachedSecrets,
    #[serde(default, skip_serializing_if = "DeclaredServices::is_unused")]
    pub services: DeclaredServices,
    /// The minimum isolation level.
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub isolation: Isolation,
    /// Whether Docker runs in the sandbox, on gVisor's kernel and network stack.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
    /// The architecture that the image or the user requires. If `None`, the sandbox may start on any node, and then
    /// keeps that node's architecture.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<Architecture>,
}

impl SandboxSpec {
    /// Returns a spec that uses no optional feature. Its snapshot is named after the image.
    pub fn new(image: &str, user: &str, resources: Resources) -> SandboxSpec {
        SandboxSpec {
            snapshot: image.to_owned(),
            image: image.into(),
            user: user.to_owned(),
            env: BTreeMap::new(),
            entrypoint: Vec::new(),
            resources,
            egress: Egress::default(),
            allow_sudo: true,
            link: None,
            kind: RecordKind::default(),
            buckets: Vec::new(),
            volume_versions: Vec::new(),
            secrets: AttachedSecrets::default(),
            services: DeclaredServices::default(),
            isolation: Isolation::default(),
            docker: false,
            architecture: None,
        }
    }

    /// Returns the mounts of volumes, buckets and volume versions.
    pub fn all_mounts(&self) -> impl Iterator<Item = &VolumeMount> {
        let buckets = self.buckets.iter().map(|bucket| &bucket.mount);
        let versions = self.volume_versions.iter().map(|version| &version.mount);
        self.kind.mounts().iter().chain(buckets).chain(versions)
    }

    /// Returns whether the sandbox has secrets or an egress policy, which the Docker runtime does not support.
    pub fn needs_egress_control(&self) -> bool {
        !self.secrets.is_empty() || self.egress.has_policy()
    }
}

/// Whether a spec describes a sandbox or a volume. Both have a disk, which is placed, saved and moved in the same way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredKind", into = "StoredKind")]
pub enum RecordKind {
    Sandbox {
        /// The mounted volumes, which are all on the sandbox's node.
        volumes: Vec<VolumeMount>,
    },
    /// A disk that sandboxes mount. It accepts no connections.
    Volume,
}

impl Default for RecordKind {
    fn default() -> RecordKind {
        RecordKind::Sandbox { volumes: Vec::new() }
    }
}

impl RecordKind {
    /// Returns whether this is a sandbox that mounts no volume.
    pub fn is_plain_sandbox(&self) -> bool {
        *self == RecordKind::default()
    }

    pub fn is_volume(&self) -> bool {
        *self == RecordKind::Volume
    }

    pub fn mounts(&self) -> &[VolumeMount] {
        match self {
            RecordKind::Sandbox { volumes } => volumes,
            RecordKind::Volume => &[],
        }
    }
}

#[derive(Serialize, Deserialize)]
enum StoredKind {
    None,
    Mounted(Vec<VolumeMount>),
    Itself,
}

impl From<StoredKind> for RecordKind {
    fn from(stored: StoredKind) -> RecordKind {
        match stored {
            StoredKind::None => RecordKind::default(),
            StoredKind::Mounted(volumes) => RecordKind::Sandbox { volumes },
            StoredKind::Itself => RecordKind::Volume,
        }
    }
}

impl From<RecordKind> for StoredKind {
    fn from(kind: RecordKind) -> StoredKind {
        match kind {
            RecordKind::Sandbox { volumes } if volumes.is_empty() => StoredKind::None,
            RecordKind::Sandbox { volumes } => StoredKind::Mounted(volumes),
            RecordKind::Volume => StoredKind::Itself,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMount {
    pub volume: SandboxId,
    pub name: String,
    /// The mount point in the sandbox: an absolute path without `.` or `..` components.
    pub path: String,
    /// The subdirectory to mount: a relative path without `.` or `..` components. Empty for the whole volume.
    pub sub_path: String,
    #[serde(default)]
    pub read_only: bool,
}

/// A read-only mount of a volume as it was when the sandbox was created. It does not tie the sandbox to the volume's
/// node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionMount {
    pub mount: VolumeMount,
    /// A restore point of the volume. It is empty in a create command, for which the region pins the newest one.
    pub image: ImageRef,
}

pub(crate) fn yes() -> bool {
    true
}

/// Membership in another sandbox's private network. All members reach each other by ID and name, regardless
/// of their [`Egress`] rules.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The sandbox that owns the network. It cannot itself have a link.
    pub to: SandboxId,
    pub to_name: String,
    /// The name of the sandbox that has this link.
    pub name: String,
}

/// A sandbox's outbound network rules. The default allows everything except the host, its network and other
/// sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Egress {
    /// Blocks all traffic, overriding the allow lists.
    #[serde(default)]
    pub block_all: bool,
    /// Allowed IPv4 networks, such as `10.1.0.0/16`. If either list has an entry, all other destinations are
    /// blocked.
    #[serde(default)]
    pub cidrs: Vec<String>,
    /// Allowed host names, such as `example.org`, or `*.example.org` for subdomains.
    #[serde(default)]
    pub domains: Vec<String>,
    /// This and the next field keep the lists verbatim, for display only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cidrs_as_given: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains_as_given: Option<String>,
    /// The HTTP proxy URL passed to programs. It may contain a password.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Applies in addition to the allow lists. Set only if all nodes support egress policies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub policy: Option<Box<EgressPolicy>>,
}

impl Egress {
    pub fn has_policy(&self) -> bool {
        self.policy.is_some()
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Resources {
    /// Whole CPUs.
    pub cpu: u32,
    pub memory_gib: u32,
    pub disk_gib: u32,
}

impl Resources {
    pub fn plus(self, other: Resources) -> Resources {
        Resources {
            cpu: self.cpu.saturating_add(other.cpu),
            memory_gib: self.memory_gib.saturating_add(other.memory_gib),
            disk_gib: self.disk_gib.saturating_add(other.disk_gib),
        }
    }
}

/// A sandbox's owner node and the generation of that assignment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Placement {
    pub node_id: NodeId,
    pub generation: Generation,
}

/// The state that the user requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Desired {
    Running,
    Stopped,
    Deleted,
    /// All processes are frozen, and memory is preserved.
    Paused,
    /// The sandbox has no owner, and its disk exists only as an image.
    Archived,
}

/// The lifecycle phase that the owner last reported.
///
/// ```text
/// Pending ─▶ Starting ─hello─▶ Running ─▶ Stopping ─▶ Stopped ─▶ Starting …
///                └───────timeout────▶ Failed ◀──exit──┘      any ─▶ (record removed)
///
/// Running ─▶ Pausing ─▶ Paused ─▶ Resuming ─▶ Running      Paused ─▶ Stopping …
/// Stopped ─▶ Archiving ─▶ Archived ─▶ Pending …
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    Pending,
    Starting,
    Running,
    Stopping,
    Stopped,
    Failed {
        reason: String,
    },
    /// The owner is down and no other node has taken over.
    Lost,
    Pausing,
    Paused,
    Resuming,
    /// The disk is being saved as an image.
    Archiving,
    /// The sandbox has no owner.
    Archived,
}
