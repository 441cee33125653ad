//! What a sandbox is, apart from where it runs: its specification, the phases of its life, its resources.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::buckets::BucketMount;
use crate::ids::{Generation, NodeId, SandboxId};
use crate::isolation::Isolation;

/// Everything needed to make the sandbox again on another node. Immutable after create but for `egress`, `resources` and
/// `secrets`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxSpec {
    /// Name of the snapshot in the catalogue, as the user gave it.
    pub snapshot: String,
    /// What the runtime starts: for docker an image reference that exists on the node.
    pub image: String,
    /// The account that user commands run as.
    pub user: String,
    pub env: BTreeMap<String, String>,
    /// The image's own long-running command; empty means none.
    #[serde(default)]
    pub entrypoint: Vec<String>,
    pub resources: Resources,
    #[serde(default)]
    pub egress: Egress,
    /// `sudo` works inside, so no_new_privs is not set.
    #[serde(default = "yes")]
    pub allow_sudo: bool,
    /// Only where every node knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub link: Option<Link>,
    /// Only where every node knows it.
    #[serde(default, skip_serializing_if = "Volumes::is_none")]
    pub volumes: Volumes,
    /// Only where every node knows it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<BucketMount>,
    /// The ids of secrets, by the variables whose values stand for them. Only where every node knows it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub secrets: BTreeMap<String, Uuid>,
    /// The least that its node must give it. Only where every node knows it.
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub isolation: Isolation,
    /// Docker runs inside, on a kernel and a network stack of its own. Only where every node knows it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub docker: bool,
}

/// What a sandbox has to do with volumes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Volumes {
    #[default]
    None,
    /// All of them are on its node.
    Mounted(Vec<VolumeMount>),
    /// It is a volume: a disk whose files other sandboxes mount, and that nobody connects to.
    Itself,
}

impl Volumes {
    pub fn is_none(&self) -> bool {
        *self == Volumes::None
    }

    pub fn mounted(&self) -> &[VolumeMount] {
        match self {
            Volumes::Mounted(volumes) => volumes,
            Volumes::None | Volumes::Itself => &[],
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeMount {
    pub volume: SandboxId,
    pub name: String,
    /// Where the sandbox sees it: absolute, without `.` and `..`.
    pub path: String,
    /// The part of the volume that is mounted, in the same form but relative; empty: all of it.
    pub sub_path: String,
    #[serde(default)]
    pub read_only: bool,
}

fn yes() -> bool {
    true
}

/// The sandbox has a part in another one's private network, as has every other that is linked to that one. They reach each other
/// by id and by name, whatever their [`Egress`] says.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// Never itself linked.
    pub to: SandboxId,
    pub to_name: String,
    /// Of the sandbox whose link this is.
    pub name: String,
}

/// Whom a sandbox may reach outside. The default is everybody but the host, its network and other sandboxes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Egress {
    /// Nobody, whatever the lists say.
    #[serde(default)]
    pub block_all: bool,
    /// IPv4 networks (`10.1.0.0/16`); with any entry in either list, nobody else.
    #[serde(default)]
    pub cidrs: Vec<String>,
    /// Host names (`example.org`, `*.example.org` for everything below it).
    #[serde(default)]
    pub domains: Vec<String>,
    /// Both lists as their user wrote them, to be shown; nothing is enforced by them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cidrs_as_given: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub domains_as_given: Option<String>,
    /// Where programs are told to send their web requests; it may hold a password. Only where every node knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
    /// Only what the owner tells its runner has it, and no record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub interception: Option<Interception>,
}

/// Connections that the sandbox's node carries, to put in secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Interception {
    /// TCP, beyond the node's host.
    pub ports: Vec<u16>,
    /// The certificate of the authority that the node opens them with. The sandbox's programs have to trust it.
    pub authority_pem: String,
}

impl Egress {
    pub fn intercepted_ports(&self) -> &[u16] {
        self.interception.as_ref().map_or(&[], |interception| &interception.ports)
    }

    pub fn authority_pem(&self) -> Option<&str> {
        self.interception.as_ref().map(|interception| interception.authority_pem.as_str())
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

/// Who runs the sandbox, and for how many-th time it was decided.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Placement {
    pub node_id: NodeId,
    pub generation: Generation,
}

/// What the user wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Desired {
    Running,
    Stopped,
    Deleted,
    /// No process of it runs; what is in memory stays there.
    Paused,
    /// No node runs it or holds its disk; what was on the disk is a checkpoint.
    Archived,
}

/// What the owner last reported.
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
    /// The owner is down and nobody has taken over.
    Lost,
    Pausing,
    Paused,
    Resuming,
    /// Its disk is becoming a checkpoint.
    Archiving,
    /// Nobody owns it.
    Archived,
}
