//! The state of a `region/<r>` Raft group: the region's sandboxes, who owns each, and the health of its nodes.

use std::collections::BTreeMap;

use atoll_api::architecture::Architecture;
use atoll_api::ids::{ClaimId, Generation, NodeId, OrganizationId, RegionOrdinal, SandboxId, WarmPoolId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::Resources;
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::outbox::Outbox;

mod apply;
mod command;
mod durability;
mod index;
mod inheritance;
mod invariants;
mod migrate;
mod query;
mod record;
mod restore;
mod sandbox;
mod scheduling;
mod selection;
mod storage;
mod timeline;
mod usage;
mod zero_as_none;

#[cfg(test)]
pub(crate) mod tests;

pub use atoll_api::access::Issuer;
pub use command::{FencePromise, Intervals, LeaseTerms, NewSandbox, RegionCommand};
pub use durability::{
    BackupGap, LiveNodes, Loss, PendingSave, Protection, RemovalLock, RemovalRisk, RestorePointState,
    SaveNeed, SaveProgress,
};
pub use index::NodeUsage;
pub use inheritance::Successor;
pub use query::{Cursor, Page, SandboxFilter, is_claimable_as};
pub use record::{Access, Failover, Origin, Resize, RestorePointFailure, SandboxRecord, Storage};
pub use sandbox::build::BuildOutcome;
pub use sandbox::idle_policy::{IdleAction, IdleChange, IdlePolicy};
pub use sandbox::lifecycle::{PUBLIC_PORTS_MAX, RETRY_WINDOW_MS};
pub use sandbox::reserved_names::ReservedNames;
pub use sandbox::stage::{ActiveOperation, Stage, StartKind};
pub use sandbox::termination::TerminationLog;
pub use sandbox::timeout::{Timeout, TimeoutAction, TimeoutChange};
pub use sandbox::tokens::{CONCURRENT_SSH_TOKENS_MAX, PREVIEW_TOKENS_PER_SANDBOX_MAX};
pub use scheduling::link::LINKED_MAX;
pub use scheduling::moves::Move;
pub use scheduling::queue::{TIMED_OUT_MAX, WAITING_MAX, Waiting};
pub use selection::Selection;
pub use storage::bucket::{BUCKET_LAG_MS_MAX, BucketCopy, BucketIndex, BucketIndexEntry, BucketUpdate};
pub use storage::capture::{
    CAPTURES_MAX, CaptureKind, CaptureOutcome, CapturePurpose, Disk, ForkSource, MemoryOutcome, MemoryPolicy,
    SavedDisk, SnapshotTaken,
};
pub use storage::fork_batch::ForkBatch;
pub use storage::history::{History, HistoryCommand, HistoryEntry, Rollback};
pub use storage::history_size::RetainedLayer;
pub use storage::superseded::{SUPERSEDED_RETENTION_DAYS, SupersededDisk, SupersededOutcome};
pub use storage::suspension::Suspension;
pub use storage::volumes::{VOLUMES_MAX, VolumeAffinity, summarize_names};
pub use timeline::{EventKind, TimelineEntry, Timelines};
pub use usage::footprint::Footprint;
pub use usage::itemized::{DELETED_RETENTION_DAYS, Item, Itemized, Span};
pub use usage::meter::{Meter, ResourceTime};
pub use usage::quota::{DefaultQuota, Quota, QuotaChange};

/// One replica of a region's state. The same commands in the same order give equal states, byte for byte.
/// Only [`RegionState::apply`] changes it; the fields are public for reading.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredRegion")]
pub struct RegionState {
    /// Set by `BootstrapRegion`. Sandbox IDs from other regions are rejected.
    pub ordinal: Option<RegionOrdinal>,
    pub nodes: BTreeMap<NodeId, RegionNode>,
    pub sandboxes: BTreeMap<SandboxId, SandboxRecord>,
    /// Names are unique within an organization.
    pub names: BTreeMap<OrganizationId, BTreeMap<String, SandboxId>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub reserved_names: BTreeMap<uuid::Uuid, ReservedNames>,
    pub ssh_tokens: BTreeMap<TokenHash, SshTokenRecord>,
    pub preview_tokens: BTreeMap<TokenHash, PreviewTokenRecord>,
    /// IDs of deleted sandboxes that a delayed duplicate `CreateSandbox` must not recreate, with their expiry
    /// in Unix milliseconds.
    pub tombstones: BTreeMap<SandboxId, u64>,
    /// Sandboxes that timed out waiting for capacity.
    pub timed_out: BTreeMap<OrganizationId, BTreeMap<SandboxId, SandboxRecord>>,
    /// Organizations without an entry have the default quota.
    pub quotas: BTreeMap<OrganizationId, Quota>,
    pub default_quota: DefaultQuota,
    /// See [`RegionCommand::RequireRuleSets`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub rule_set_revisions: BTreeMap<OrganizationId, u64>,
    /// See [`RegionCommand::BootstrapRegion`].
    pub metered_since_ms: Option<u64>,
    pub meters: BTreeMap<OrganizationId, Meter>,
    pub itemized: Itemized,
    #[serde(skip_serializing_if = "TerminationLog::is_empty")]
    pub terminations: TerminationLog,
    #[serde(skip_serializing_if = "Timelines::is_disabled")]
    pub timelines: Timelines,
    /// Webhook events for sandboxes and volumes.
    pub outbox: Outbox,
    /// Set by [`RegionCommand::Migrate`].
    format: u32,
    /// Derived from the fields above, so it is never stored.
    #[serde(skip_serializing)]
    index: index::Index,
}

/// [`RegionState`] as it is stored, without the derived index.
#[derive(Deserialize)]
struct StoredRegion {
    ordinal: Option<RegionOrdinal>,
    nodes: BTreeMap<NodeId, RegionNode>,
    sandboxes: BTreeMap<SandboxId, SandboxRecord>,
    names: BTreeMap<OrganizationId, BTreeMap<String, SandboxId>>,
    #[serde(default)]
    reserved_names: BTreeMap<uuid::Uuid, ReservedNames>,
    ssh_tokens: BTreeMap<TokenHash, SshTokenRecord>,
    preview_tokens: BTreeMap<TokenHash, PreviewTokenRecord>,
    #[serde(default)]
    tombstones: BTreeMap<SandboxId, u64>,
    #[serde(default)]
    timed_out: BTreeMap<OrganizationId, BTreeMap<SandboxId, SandboxRecord>>,
    #[serde(default)]
    quotas: BTreeMap<OrganizationId, Quota>,
    #[serde(default)]
    default_quota: DefaultQuota,
    #[serde(default)]
    rule_set_revisions: BTreeMap<OrganizationId, u64>,
    #[serde(default)]
    metered_since_ms: Option<u64>,
    #[serde(default)]
    meters: BTreeMap<OrganizationId, Meter>,
    #[serde(default)]
    itemized: Itemized,
    #[serde(default)]
    terminations: TerminationLog,
    #[serde(default)]
    timelines: Timelines,
    #[serde(default)]
    outbox: Outbox,
    #[serde(default)]
    format: u32,
}

impl From<StoredRegion> for RegionState {
    fn from(stored: StoredRegion) -> Self {
        let StoredRegion {
            ordinal,
            nodes,
            sandboxes,
            names,
            reserved_names,
            ssh_tokens,
            preview_tokens,
            tombstones,
            timed_out,
            quotas,
            default_quota,
            rule_set_revisions,
            metered_since_ms,
            meters,
            itemized,
            terminations,
            timelines,
            outbox,
            format,
        } = stored;
        let index = index::Index::default();
        let mut state = RegionState {
            ordinal,
            nodes,
            sandboxes,
            names,
            reserved_names,
            ssh_tokens,
            preview_tokens,
            tombstones,
            timed_out,
            quotas,
            default_quota,
            rule_set_revisions,
            metered_since_ms,
            meters,
            itemized,
            terminations,
            timelines,
            outbox,
            format,
            index,
        };
        state.index = index::Index::build(&state);
        state
    }
}

/// A node's capacity and health, which placement relies on. Its current load is not here: heartbeats carry it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionNode {
    pub total: Resources,
    pub sandboxes_max: u32,
    pub health: NodeHealth,
    /// When `health` last changed.
    pub changed_at_ms: u64,
    /// Whether the node was `Cordoned` when it was last up.
    #[serde(default)]
    pub cordoned: bool,
    /// See [`FencePromise`].
    #[serde(default)]
    pub fences: bool,
    #[serde(default)]
    pub away_ms: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lease: Option<LeaseTerms>,
    /// Whether the node is permanently gone. See [`RegionCommand::GiveUpNode`].
    #[serde(default)]
    pub is_given_up: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub removal_locks: Vec<RemovalLock>,
    /// The strongest isolation that the node supports, apart from [`Isolation::Vm`].
    #[serde(default)]
    pub isolation: Isolation,
    /// Whether the node supports [`Isolation::Vm`], which does not imply gVisor.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vm: bool,
    /// The level at which the node runs sandboxes that ask for a weaker one.
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub min_isolation: Isolation,
    /// `None` until all nodes support this field. Such a node is assumed to run any sandbox.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub architecture: Option<Architecture>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum NodeHealth {
    Ready,
    /// Accepts no new sandboxes.
    Cordoned,
    /// Declared dead by the region's leader. The node's sandboxes are `Lost` until it reports again or they
    /// are rescheduled. As exceptions, `Pending` and `Failed` sandboxes keep their phase, and `Archiving`
    /// sandboxes whose disk is already captured become `Archived`.
    Down,
}

/// The idempotency key of the request that created a sandbox. The organization cannot reuse the key until the
/// sandbox is deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct IdempotencyKey {
    pub key: TokenHash,
    /// Hash of the request's contents.
    pub content: TokenHash,
}

/// Marks a sandbox that was created for a warm pool. Until it is claimed, it belongs to the pool's
/// organization but is not listed, reserves no name and accepts no connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warm {
    pub pool_id: WarmPoolId,
    /// The create request that claimed it.
    #[serde(default)]
    pub claim_id: Option<ClaimId>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SshTokenRecord {
    pub sandbox_id: SandboxId,
    pub expires_at_ms: u64,
    pub created_at_ms: u64,
    /// `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<Issuer>,
    /// A concurrent token neither replaces another token nor is replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_concurrent: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PreviewTokenRecord {
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub expires_at_ms: u64,
    /// `None` if unknown.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer: Option<Issuer>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum RegionOutcome {
    Applied,
    Rejected(RegionRejection),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RegionRejection {
    #[error("the id belongs to another region")]
    WrongRegion,
    #[error("sandbox not found")]
    NotFound,
    #[error("message not found; it may have expired")]
    MessageUnknown,
    #[error("the webhook queue is full; resend the message when others have been delivered")]
    WebhookQueueFull,
    #[error("a sandbox named {0} already exists")]
    NameTaken(String),
    #[error("at most {0} ports of a sandbox can be public")]
    TooManyPorts(usize),
    #[error("a sandbox can have at most {0} services; delete one first")]
    TooManyServices(usize),
    #[error("sandbox {0} was created with this key already")]
    Repeated(SandboxId),
    /// Another sandbox has this id.
    #[error("the id is taken")]
    IdTaken,
    #[error("the node is not a member of the region")]
    NodeUnknown,
    #[error("the node takes no sandboxes now")]
    NodeNotReady,
    #[error("the node has insufficient capacity")]
    #[serde(rename = "NoRoom")]
    InsufficientCapacity,
    #[error("your organization already has {0} queued sandboxes; try again when some have started")]
    TooManyWaiting(u64),
    #[error("the sandbox is still queued; wait for capacity or delete it")]
    StillWaiting,
    #[error("stale generation; the current one is {current}")]
    StaleGeneration { current: Generation },
    #[error("the report refers to an outdated desired state")]
    StaleReport,
    #[error("the signing key has version {current}")]
    StaleSigningKey { current: u32 },
    #[error("the setting was modified concurrently; read it again")]
    StaleSetting,
    #[error("the sandbox is being deleted")]
    Deleting,
    /// The owner is not down and may have started the sandbox.
    #[error("the sandbox has a live owner")]
    OwnerAlive,
    /// Some phases, such as `Pending` and `Lost`, are only set by the state machine.
    #[error("an owner does not report this phase")]
    NotReportable,
    #[error("{sandboxes} sandboxes are placed on the node")]
    NodeInUse { sandboxes: u64 },
    /// Only a running sandbox can be paused.
    #[error("the sandbox is not running")]
    NotRunning,
    /// The sandbox is between phases.
    #[error("sandbox state change in progress")]
    InTransition,
    /// Only a stopped sandbox can be archived.
    #[error("the sandbox must be stopped first")]
    NotStopped,
    /// The sandbox is deleted when it stops, so there is nothing to archive.
    #[error("an ephemeral sandbox cannot be archived")]
    Ephemeral,
    #[error("the sandbox is archived")]
    Archived,
    #[error("the sandbox is not archived")]
    NotArchived,
    /// The sandbox has failed, or its owner is down.
    #[error("the sandbox has no disk that could be copied now")]
    NoDisk,
    #[error("the sandbox's image was not built; create the sandbox again")]
    NotBuilt,
    #[error("the sandbox is not made from this build")]
    OtherBuild,
    #[error("the sandbox's disk is being copied for {0} others already")]
    TooManyCaptures(u64),
    #[error("the checkpoint no longer exists")]
    CheckpointUnknown,
    #[error("the sandbox already has a checkpoint named {0}; delete it or choose another name")]
    CheckpointNameTaken(String),
    #[error("the sandbox already has {0} manual checkpoints; delete one first")]
    TooManyCheckpoints(usize),
    #[error(
        "the sandbox's checkpoints would take {needed_mib} MiB, above its limit of {limit_mib} MiB; delete manual checkpoints or resize its disk"
    )]
    CheckpointsTooLarge { needed_mib: u64, limit_mib: u64 },
    #[error(
        "the organization's checkpoints in this region would take {needed_mib} MiB, above its limit of {limit_mib} MiB; delete checkpoints, or ask an administrator for a totalDiskQuota above that limit"
    )]
    CheckpointsOverQuota { needed_mib: u64, limit_mib: u64 },
    #[error("linked sandboxes cannot be rolled back; delete the sandboxes that have the link first")]
    RollbackOfLinked,
    #[error("a sandbox can only be linked to one that runs on the same node and is not linked itself")]
    NotLinkable,
    /// A partitioned owner would miss the label change and keep the sandbox running while it fails over.
    #[error("stop the sandbox first: the label atoll/on-partition cannot go back to fence while it runs")]
    #[serde(rename = "RunsAlone")]
    RunningUnfenced,
    #[error("a linked sandbox must be ephemeral: its autoDeleteInterval is 0")]
    #[serde(rename = "LinkedOutlives")]
    LinkedNotEphemeral,
    #[error("{0} sandboxes are linked to that one already")]
    TooManyLinked(u64),
    #[error("there is no volume {0} here")]
    NoVolume(String),
    #[error("{0}: a volume is not ready, or is on another node than the sandbox; try again")]
    VolumeElsewhere(String),
    #[error("a sandbox can have at most 8 volumes, not {0}, and a warm pool member cannot have any")]
    TooManyVolumes(u64),
    #[error("the volume is in use by {0}: delete those sandboxes first")]
    VolumeInUse(String),
    /// Another sandbox or port has this token.
    #[error("the token is taken")]
    TokenTaken,
    #[error("the sandbox already has {0} preview links")]
    TooManyTokens(u64),
    #[error(
        "the sandbox already has {0} concurrent SSH tokens; revoke some with `atoll sandbox ssh-token revoke`"
    )]
    TooManySshTokens(u64),
    /// The sandbox is not a running warm pool member that matches the request.
    #[error("the sandbox cannot be claimed")]
    NotClaimable,
    /// Another create claimed it first.
    #[error("the sandbox was claimed already")]
    Claimed,
    /// A warm pool member can only run or be deleted.
    #[error("the sandbox has not been claimed from its warm pool")]
    Unclaimed,
    #[error(
        "{quota} of your organization is {limit} in this region: {used} are in use, and this needs {more} more. Stop or delete sandboxes, or ask an administrator for more"
    )]
    OverQuota { quota: String, limit: u32, used: u64, more: u64 },
    #[error("{quota} of your organization is {limit} in this region, and this sandbox would have {wanted}")]
    TooLarge { quota: String, limit: u32, wanted: u32 },
    #[error("a disk can only grow: this one has {disk_gib} GiB")]
    DiskShrinks { disk_gib: u32 },
    #[error("stop the sandbox first: its disk can grow only while it is stopped")]
    DiskInUse,
    #[error(
        "stop the sandbox first: while it runs it cannot have less than {cpu} CPUs and {memory_gib} GiB of memory"
    )]
    InUse { cpu: u32, memory_gib: u32 },
}
