//! Parameters and results of operations.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::architecture::Architecture;
use atoll_api::buckets::{BucketMount, Endpoint};
use atoll_api::idle::AwakeReason;
use atoll_api::ids::{
    ImageRef, NodeId, OrganizationId, RegionName, SandboxId, SnapshotId, UserId, WarmPoolId,
};
use atoll_api::isolation::Isolation;
use atoll_api::permissions::{MemberRole, Permission};
use atoll_api::sandbox::{Egress, Resources};
use atoll_api::secrets::{AttachedSecrets, HeaderRule};
use atoll_api::webhooks::MessageId;
use atoll_api_rest::BuildProgress;
use atoll_consensus::group::GroupStatus;
use atoll_consensus::state::cluster::{
    ApiKeyRecord, BucketRecord, NodeRecord, SnapshotSource, WarmPoolRecord, WebhookRecord,
};
use atoll_consensus::state::outbox::Message;
pub use atoll_consensus::state::region::QuotaChange;
use atoll_consensus::state::region::{
    IdempotencyKey, IdleChange, NodeHealth, NodeUsage, Quota, ResourceTime, SandboxRecord, Span, Timeout,
};
use serde::{Deserialize, Serialize};

use crate::SandboxReference;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CreateSandbox {
    pub name: Option<String>,
    /// If `None`, the default snapshot is used.
    pub snapshot: Option<String>,
    /// Takes precedence over the label that selects an architecture.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<Architecture>,
    /// An alternative to `snapshot`.
    #[serde(default)]
    pub build: Option<BuildSpec>,
    pub user: Option<String>,
    pub env: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// See [`SandboxRecord::pinned_labels`].
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub pinned_labels: BTreeSet<String>,
    pub public: bool,
    #[serde(default)]
    pub egress: Egress,
    /// Whether even an empty `egress` replaces the snapshot's network settings. API v1 and E2B never set this, because
    /// their clients send "do not block" by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub replaces_egress: bool,
    /// If `None`, the organization's default region is used, or else that of the receiving node.
    pub target: Option<RegionName>,
    pub cpu: Option<u32>,
    pub memory_gib: Option<u32>,
    pub disk_gib: Option<u32>,
    pub auto_stop_minutes: Option<u32>,
    #[serde(default)]
    pub auto_pause_minutes: Option<u32>,
    pub auto_archive_minutes: Option<u32>,
    pub auto_delete_minutes: Option<i32>,
    /// Whether auto-stop deletes the sandbox.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub deletes_when_idle: bool,
    /// Deletes the sandbox this long after creation, even if it is in use.
    #[serde(default)]
    pub ttl_minutes: Option<u32>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Timeout>,
    /// Whether the request came through E2B's API, which marks the sandbox's ID.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_e2b: bool,
    /// How long to wait for capacity. If `None`, the organization's default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub queue_minutes: Option<u32>,
    /// Places the new sandbox on the same node as this one. Requires `auto_delete_minutes` to be 0.
    #[serde(default)]
    pub linked_to: Option<SandboxReference>,
    /// Volumes to mount. The sandbox is placed on the node of the live ones.
    #[serde(default)]
    pub volumes: Vec<MountSpec>,
    /// The requested volumes that resolved to buckets.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub buckets: Vec<BucketMount>,
    #[serde(default)]
    pub secrets: AttachedSecrets<String>,
    /// The receiving node encrypts these rules into `secrets`.
    #[serde(skip)]
    pub header_rules: Vec<HeaderRule>,
    /// Idempotency key. If an earlier request with this key created a sandbox, that sandbox is returned.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<IdempotencyKey>,
    /// Resumes from the snapshot's memory image, if it has one and a node in the region supports that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not", rename = "goes_on")]
    pub resume_memory: bool,
    /// Places the sandbox on this node. Administrators only.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_id: Option<NodeId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MountSpec {
    pub volume: SandboxReference,
    /// See [`atoll_api::sandbox::VolumeMount`].
    pub path: String,
    pub sub_path: String,
    #[serde(default)]
    pub read_only: bool,
    /// Mounts the volume's current version instead of the live volume. See [`atoll_api::sandbox::VersionMount`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_version: bool,
}

/// A bucket of an S3-compatible service, to be mounted like a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketSpec {
    /// The volume name that sandboxes use.
    pub name: String,
    /// If `None`, AWS S3 is used.
    pub endpoint: Option<Endpoint>,
    pub region: Option<String>,
    pub bucket: String,
    /// Key prefix, with no leading or trailing slash.
    pub prefix: String,
    pub read_only: bool,
    pub keys: BucketKeys,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BucketKeys {
    Given {
        access_key_id: String,
        secret_access_key: Password,
    },
    /// Names of organization secrets whose current values are the keys.
    OfSecrets {
        access_key_id: String,
        secret_access_key: String,
    },
}

/// An image to build from a Dockerfile.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildSpec {
    pub dockerfile: String,
    /// Hashes by which the SDK names the uploaded build contexts.
    pub context_hashes: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewSnapshot {
    pub name: String,
    pub source: SnapshotSource,
    /// If empty, the image's entrypoint is used.
    pub entrypoint: Vec<String>,
    pub cpu: Option<u32>,
    pub memory_gib: Option<u32>,
    pub disk_gib: Option<u32>,
    /// If `None`, the snapshot is available in all regions.
    pub region: Option<RegionName>,
    #[serde(default)]
    pub isolation: Isolation,
    /// The tags of a build of an E2B template, if its name does not imply them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tags: Option<Vec<String>>,
}

impl NewSnapshot {
    /// Creates an unnamed snapshot request with default settings.
    pub fn new(source: SnapshotSource) -> NewSnapshot {
        NewSnapshot {
            name: String::new(),
            source,
            entrypoint: Vec::new(),
            cpu: None,
            memory_gib: None,
            disk_gib: None,
            region: None,
            isolation: Isolation::default(),
            tags: None,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistrySpec {
    pub name: String,
    pub url: String,
    /// The registry's host as it appears in image names.
    pub host: String,
    pub username: String,
    /// If `None`, the password is unchanged.
    pub password: Option<Password>,
    /// If `None`, the project is unchanged.
    pub project: Option<String>,
}

/// The fields of a secret. `None` keeps the current value on update, and selects the default on creation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretSpec {
    pub value: Option<Password>,
    pub description: Option<String>,
    /// An empty list allows any host. By default, only header rules can use the secret.
    pub hosts: Option<Vec<String>>,
    pub everywhere: Option<bool>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<BTreeMap<String, String>>,
}

/// Redacted in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Password(pub String);

impl std::fmt::Debug for Password {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Password(…)")
    }
}

/// A new interval in minutes: idle time before a stop or pause, stopped time before an archive or delete.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum IntervalChange {
    Stop(u32),
    Pause(u32),
    Archive(u32),
    Delete(i32),
    /// Changes the stop, pause and delete intervals together.
    Idle(IdleChange),
}

/// A token that grants access to a sandbox port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewAccess {
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub token: String,
}

/// A token that expires and is part of the preview's host name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedPreview {
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub token: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshAccess {
    pub id: uuid::Uuid,
    pub sandbox_id: SandboxId,
    pub token: String,
    pub created_at_ms: u64,
    pub expires_at_ms: u64,
    #[serde(default)]
    pub is_concurrent: bool,
}

/// The sandbox that an SSH token grants access to, if any.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshValidity {
    pub sandbox_id: Option<SandboxId>,
}

/// The raw response from the sandbox's daemon, usually JSON. `None` if the sandbox is not running.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Metrics(pub Option<String>);

impl Metrics {
    /// The names of metrics in the API, and the daemon's names for them.
    pub const NAMES: [(&str, &str); 7] = [
        ("daytona.sandbox.cpu.utilization", "cpuUsedPct"),
        ("daytona.sandbox.cpu.limit", "cpuCount"),
        ("daytona.sandbox.memory.usage", "memUsed"),
        ("daytona.sandbox.memory.limit", "memTotal"),
        ("daytona.sandbox.memory.cache", "memCache"),
        ("daytona.sandbox.filesystem.usage", "diskUsed"),
        ("daytona.sandbox.filesystem.total", "diskTotal"),
    ];
}

/// A join token for new nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IssuedJoinToken {
    pub token: String,
    pub expires_at_ms: u64,
}

/// A short-lived API key to push images with.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PushGrant {
    pub secret: String,
    pub expires_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmPools {
    pub pools: Vec<WarmPoolView>,
    pub unreachable_regions: Vec<RegionName>,
}

/// A warm pool, with the resources and user of its members and how many of them are ready.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarmPoolView {
    pub pool_id: WarmPoolId,
    pub record: WarmPoolRecord,
    /// All 0, and `user` empty, if the snapshot no longer exists.
    pub resources: Resources,
    pub user: String,
    pub current_size: u32,
}

/// A sandbox as its region knows it. After a delete, `record.desired` is `Deleted`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxView {
    pub sandbox_id: SandboxId,
    pub region: RegionName,
    pub record: SandboxRecord,
    pub last_activity_at_ms: u64,
    /// Set while a sandbox with the label `atoll/pause-after-idle` runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub awake_reason: Option<AwakeReason>,
    /// Set if the sandbox was created from a Dockerfile.
    #[serde(default)]
    pub build: Option<BuildView>,
    /// See [`atoll_consensus::state::region::RegionState::is_failing_over`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_failing_over: bool,
    /// See [`atoll_consensus::state::region::RegionState::volumes_without_locks`]. Set only by creates and forks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volumes_without_locks: Vec<String>,
    /// Describes the files that have not reached their buckets. Set only by stops and deletes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pending_uploads: Option<String>,
}

/// A volume: its backing sandbox, and its disk usage if its node reported it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeView {
    pub disk: SandboxView,
    pub used_bytes: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketView {
    pub bucket_id: SandboxId,
    pub record: BucketRecord,
}

/// A volume backed by either a disk or a bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "few values exist at a time")]
pub enum AnyVolume {
    Disk(VolumeView),
    Bucket(BucketView),
}

/// An organization's buckets, and its volumes in the regions that responded.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeList {
    pub volumes: Vec<AnyVolume>,
    pub unreachable_regions: Vec<RegionName>,
}

/// A build, as recorded in the catalogue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildView {
    pub snapshot_id: SnapshotId,
    pub dockerfile: String,
    pub context_hashes: Vec<String>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    /// Empty until it is built.
    pub image: ImageRef,
    pub progress: BuildProgress,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxPage {
    pub items: Vec<SandboxView>,
    pub next_cursor: Option<String>,
    /// Regions that did not respond. The REST API lists them in a header.
    pub unreachable_regions: Vec<RegionName>,
    /// Total number of sandboxes across all pages. Set only for numbered pages.
    #[serde(default)]
    pub total: Option<u64>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterView {
    pub cluster_id: uuid::Uuid,
    /// The differences between the nodes' settings. Only administrators see them.
    #[serde(default)]
    pub setting_warnings: Vec<atoll_api_rest::ClusterWarning>,
    pub nodes: Vec<NodeView>,
    pub groups: Vec<GroupStatusView>,
    /// See [`atoll_consensus::state::cluster::ClusterState::command_version`].
    pub command_version: u32,
    pub is_held: bool,
    /// The nodes that a CA rotation is waiting for. Empty if no rotation is in progress.
    #[serde(default)]
    pub ca_awaits: Vec<NodeId>,
    #[serde(default)]
    pub certificate_warnings: Vec<atoll_api_rest::ClusterWarning>,
    #[serde(default)]
    pub backups: Option<atoll_api_rest::BackupHealth>,
    #[serde(default)]
    pub latencies: Vec<atoll_api_rest::RegionLatency>,
    #[serde(default)]
    pub broken_links: Vec<atoll_api_rest::BrokenLink>,
    #[serde(default)]
    pub default_isolation: Isolation,
    /// The weakest level of new sandboxes, if it is below the default.
    #[serde(default)]
    pub min_isolation: Option<Isolation>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewApiKey {
    /// Shown once.
    pub secret: Password,
    pub record: ApiKeyRecord,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberView {
    pub user_id: UserId,
    pub organization_id: OrganizationId,
    pub name: String,
    /// Empty if unknown.
    pub email: String,
    pub role: MemberRole,
    pub roles: Vec<RoleView>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoleView {
    pub role_id: uuid::Uuid,
    pub name: String,
    pub description: String,
    pub permissions: BTreeSet<Permission>,
    /// Built-in roles exist in every organization and are immutable.
    pub is_built_in: bool,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InvitationView {
    pub invitation_id: uuid::Uuid,
    pub organization_id: OrganizationId,
    pub organization_name: String,
    pub email: String,
    pub invited_by: String,
    pub role: MemberRole,
    pub roles: Vec<RoleView>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    pub expires_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invited {
    pub invitation: InvitationView,
    /// The link for accepting the invitation. Shown once.
    pub link: Password,
    /// Whether the link was also sent by e-mail.
    pub is_mailed: bool,
}

/// The result of accepting an invitation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    pub organization_id: OrganizationId,
    pub organization_name: String,
    /// The member's first API key for the organization, or `None` if they are logged in. Shown once.
    pub key: Option<Password>,
}

/// An organization's usage and quota in one region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionUsage {
    pub region: RegionName,
    pub quota: Quota,
    pub used: NodeUsage,
    pub volumes: u32,
    /// Usage by day, keyed by days since the Unix epoch.
    pub days: BTreeMap<u64, ResourceTime>,
}

/// Resource usage of sandboxes and volumes over a time range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ItemizedUse {
    /// Number of sandboxes and volumes with any usage.
    pub count: u64,
    pub total: Option<Span>,
    /// The largest consumers, in descending order.
    #[serde(rename = "most")]
    pub top: Vec<(SandboxId, Span)>,
}

/// Maximum number of sandboxes listed in one response. The totals include the rest.
const MAX_LISTED_SANDBOXES: usize = 10_000;

impl ItemizedUse {
    pub fn new(sandboxes: Vec<(SandboxId, Span)>) -> ItemizedUse {
        let count = sandboxes.len() as u64;
        let total = sandboxes.iter().map(|(_, span)| *span).reduce(Span::plus);
        let mut all = ItemizedUse { count, total, top: sandboxes };
        all.sort_and_truncate();
        all
    }

    pub fn extend(&mut self, other: ItemizedUse) {
        self.count += other.count;
        self.total = self.total.into_iter().chain(other.total).reduce(Span::plus);
        self.top.extend(other.top);
        self.sort_and_truncate();
    }

    fn sort_and_truncate(&mut self) {
        self.top.sort_by_key(|(sandbox_id, span)| (std::cmp::Reverse(span.used), *sandbox_id));
        self.top.truncate(MAX_LISTED_SANDBOXES);
    }
}

/// A cluster credential that can be rotated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationTarget {
    Secret,
    Ca,
    SshHostKey,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeView {
    pub node_id: NodeId,
    pub record: NodeRecord,
    /// Health as reported by the node's region, or `None` if the region did not respond.
    pub health: Option<NodeHealth>,
    pub sandboxes: u32,
    /// `None` if the node's region did not report it.
    #[serde(default)]
    pub volumes: Option<u32>,
    /// The strongest isolation level that the node supports apart from `vm`, or `None` if its region did not report it.
    #[serde(default)]
    pub isolation: Option<Isolation>,
    /// Whether the node supports [`Isolation::Vm`].
    #[serde(default)]
    pub vm: bool,
    /// `None` if the node's region did not report it.
    #[serde(default)]
    pub load: Option<atoll_api_rest::NodeLoad>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatusView {
    pub name: String,
    pub leader: Option<NodeId>,
    pub term: u64,
    pub voters: Vec<NodeId>,
    pub learners: Vec<NodeId>,
    pub last_applied: Option<u64>,
}

impl From<GroupStatus> for GroupStatusView {
    fn from(status: GroupStatus) -> Self {
        let GroupStatus { name, leader, term, voters, learners, last_applied } = status;
        GroupStatusView { name, leader, term, voters, learners, last_applied }
    }
}

/// A newly created webhook endpoint and its signing secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewWebhook {
    pub webhook_id: uuid::Uuid,
    pub record: WebhookRecord,
    pub secret: Password,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndpointSecret {
    pub secret: Password,
    /// When the previous secret stops signing messages.
    pub previous_until_ms: Option<u64>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MessageFilter {
    All,
    /// Messages with a failed delivery that will not be retried.
    GivenUp,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessagePage {
    /// Sorted newest first.
    pub messages: Vec<(MessageId, Message)>,
    pub dropped: u64,
    pub unreachable_regions: Vec<RegionName>,
}

/// One step of draining a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainStep {
    /// `None` if nothing is left to move.
    pub moved: Option<MovedSandbox>,
    /// Running or paused sandboxes and volumes that can still be moved.
    pub left: u32,
    /// How many of `left` are volumes.
    #[serde(default)]
    pub volumes_left: u32,
    /// Running sandboxes that cannot be moved, excluding volumes and warm pool members.
    pub staying: u32,
    /// Up to 100 active sandboxes and volumes that cannot be moved, each described with its name and the reason.
    #[serde(default)]
    pub unmovable: Vec<String>,
    /// Up to 100 sandboxes that will move without their processes, each described with its name and the reason.
    #[serde(default)]
    pub restarting: Vec<String>,
    /// Sandboxes, running or not, that have no up-to-date replica on another node.
    #[serde(default)]
    pub only_here: u32,
    /// The names of up to 100 of those sandboxes.
    #[serde(default)]
    pub only_here_names: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedSandbox {
    pub sandbox_id: SandboxId,
    pub name: String,
    pub to: NodeId,
    pub interruption_ms: u64,
    /// The moved sandboxes that have unexpectedly lost their processes, each described with its name and the reason.
    #[serde(default)]
    pub restarted: Vec<String>,
}
