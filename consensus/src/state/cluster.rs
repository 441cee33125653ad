//! The `cluster` group: who belongs to the cluster and what all regions share.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, OrganizationId, RegionName, RegionOrdinal, SandboxId, UserId, WarmPoolId};
use atoll_api::permissions::{MemberRole, Permissions};
use atoll_api::sandbox::Resources;
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::outbox::Outbox;
use super::region::{DefaultQuota, QuotaChange};

mod apply;
mod buckets;
mod domains;
mod invitations;
mod keys;
mod members;
mod names;
mod organizations;
mod public_certificate;
mod query;
mod registries;
mod restore;
mod secrets;
mod snapshots;
mod trust;
mod warm_pools;
mod webhooks;

#[cfg(test)]
mod tests;

use apply::ApplyResult;
pub use apply::JOIN_TOKEN_REMEMBERED_MS;
pub use buckets::{BUCKETS_PER_ORGANIZATION_MAX, BucketRecord};
pub use domains::{DomainCommand, DomainRecord, is_within};
pub use invitations::{InvitationRecord, Joining};
pub use keys::KEYS_PER_ORGANIZATION_MAX;
pub use members::{BUILT_IN_ROLES, BuiltInRole, MemberRecord, RoleRecord, UserRecord, built_in_role};
pub use names::NameReservation;
pub use organizations::{Collector, ORGANIZATIONS_MAX, OrganizationChange, OrganizationSettings, Suspension};
pub use public_certificate::{AcmeAccountRecord, AcmeCommand, PublicCertificateRecord};
pub use registries::{REGISTRIES_PER_ORGANIZATION_MAX, RegistryRecord};
pub use secrets::{SECRETS_PER_ORGANIZATION_MAX, SecretRecord};
pub use snapshots::{
    Activation, Listing, OwnSnapshots, SNAPSHOTS_PER_ORGANIZATION_MAX, SnapshotKey, SnapshotMemory,
    SnapshotRecord, SnapshotReport, SnapshotSource, SnapshotState, UNLISTED_PER_ORGANIZATION_MAX,
    USE_RESOLUTION_MS,
};
pub use trust::{CaChange, NodeCas, Resealed, Sealed};
pub use warm_pools::{WARM_PER_ORGANIZATION_MAX, WARM_PER_POOL_MAX, WARM_PER_REGION_MAX, WarmPoolRecord};
pub use webhooks::{
    ReplacedSecret, WEBHOOKS_PER_ORGANIZATION_MAX, WebhookChange, WebhookCommand, WebhookRecord,
};

/// A replica of the cluster's state. Same commands in the same order give equal values, byte for byte.
/// Only [`ClusterState::apply`] changes it; the fields are public to be read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    pub identity: Option<ClusterIdentity>,
    pub regions: BTreeMap<RegionName, RegionRecord>,
    /// The other regions of the backup that this cluster was restored from. Their ordinals stay reserved, because sandbox
    /// ids contain them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unrestored_regions: BTreeMap<RegionName, RegionOrdinal>,
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Nodes that were removed: their certificates are refused for ever.
    pub removed_nodes: BTreeMap<NodeId, u64>,
    pub join_tokens: BTreeMap<TokenHash, JoinTokenRecord>,
    pub organizations: BTreeMap<OrganizationId, OrganizationRecord>,
    /// Kept for ever, as a region may see long after that one of its sandboxes is nobody's any more.
    #[serde(default)]
    pub deleted_organizations: BTreeMap<OrganizationId, u64>,
    pub api_keys: BTreeMap<TokenHash, ApiKeyRecord>,
    /// Everybody's, by name.
    pub snapshots: BTreeMap<String, SnapshotRecord>,
    #[serde(default)]
    pub warm_pools: BTreeMap<WarmPoolId, WarmPoolRecord>,
    /// Those of organizations.
    #[serde(default)]
    pub own_snapshots: BTreeMap<OrganizationId, OwnSnapshots>,
    #[serde(default)]
    pub registries: BTreeMap<uuid::Uuid, RegistryRecord>,
    #[serde(default)]
    pub secrets: BTreeMap<uuid::Uuid, SecretRecord>,
    #[serde(default)]
    pub buckets: BTreeMap<SandboxId, BucketRecord>,
    /// Sealed. Set before the first secret.
    #[serde(default)]
    pub authority_seed: Option<Vec<u8>>,
    /// See [`ClusterCommand::HoldVersion`].
    #[serde(default)]
    pub held_version: Option<u32>,
    /// What has taken the place of the cluster's secret, each sealed with the one before.
    #[serde(default)]
    pub new_secrets: Vec<Vec<u8>>,
    #[serde(default)]
    pub ca_change: Option<CaChange>,
    /// Of the CA that signs.
    #[serde(default)]
    pub ca_number: u32,
    #[serde(default)]
    pub users: BTreeMap<UserId, UserRecord>,
    #[serde(default)]
    pub members: BTreeMap<OrganizationId, BTreeMap<UserId, MemberRecord>>,
    /// Those that organizations have made.
    #[serde(default)]
    pub roles: BTreeMap<uuid::Uuid, RoleRecord>,
    /// Those that nobody has answered.
    #[serde(default)]
    pub invitations: BTreeMap<uuid::Uuid, InvitationRecord>,
    #[serde(default)]
    pub webhooks: BTreeMap<uuid::Uuid, WebhookRecord>,
    /// Of what happens to snapshots.
    #[serde(default)]
    pub outbox: Outbox,
    /// What organizations may use in each region where they have no quota of their own. The regions' leaders tell them.
    #[serde(default)]
    pub default_quota: DefaultQuota,
    #[serde(default)]
    pub acme_account: Option<AcmeAccountRecord>,
    #[serde(default)]
    pub public_certificate: Option<PublicCertificateRecord>,
    /// What nodes show the authority for each name of the last order (TLS-ALPN-01): the digest of its key authorization.
    #[serde(default)]
    pub acme_proofs: BTreeMap<String, [u8; 32]>,
    /// By their host names.
    #[serde(default)]
    pub domains: BTreeMap<String, DomainRecord>,
    /// Of sandboxes that are being created.
    #[serde(default)]
    pub reserved_names: BTreeMap<uuid::Uuid, NameReservation>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub cluster_id: uuid::Uuid,
    pub ca_certificate_pem: String,
    /// Sealed with the cluster secret, which is in no log.
    pub sealed_ca_key: Vec<u8>,
    pub sealed_ssh_host_key: Vec<u8>,
    /// Whether new nodes close private networks to their sandboxes by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub denies_private_networks: bool,
    pub created_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionRecord {
    pub ordinal: RegionOrdinal,
    /// The one node that may initialize the region's Raft group.
    pub founder: NodeId,
    pub created_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    pub name: String,
    pub region: RegionName,
    #[serde(default)]
    pub zone: Option<String>,
    pub addresses: NodeAddresses,
    pub capacity: NodeCapacity,
    /// Newest command version that this node understands.
    pub command_version: u32,
    pub joined_at_ms: u64,
    /// Takes no new sandboxes. The leader of its region carries that out there.
    #[serde(default)]
    pub cordoned: bool,
    #[serde(default)]
    pub cas: NodeCas,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// `host:port`, UDP.
    pub mesh: String,
    /// Base URLs as clients see them.
    pub http: String,
    #[serde(default)]
    pub https: Option<String>,
    /// `host:port`.
    pub ssh: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapacity {
    /// What may be promised to sandboxes, already multiplied by the node's overcommit.
    pub total: Resources,
    pub sandboxes_max: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    pub uses_left: u32,
    pub expires_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrganizationRecord {
    pub name: String,
    pub created_by: UserId,
    pub created_at_ms: u64,
    /// Where a sandbox is created that names no region. `None`: in that of the node that is asked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_region: Option<RegionName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspension: Option<Suspension>,
    /// For how long its creates wait for room that do not say. `None`: not at all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_queue_minutes: Option<u32>,
    #[serde(default, skip_serializing_if = "OrganizationSettings::is_default")]
    pub settings: OrganizationSettings,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ApiKeyRecord {
    pub name: String,
    pub organization_id: OrganizationId,
    pub user_id: UserId,
    /// First and last three characters, for display.
    pub hint: String,
    pub may_administer: bool,
    pub created_at_ms: u64,
    #[serde(default)]
    pub expires_at_ms: Option<u64>,
    /// Administering is not among them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Permissions,
    /// To the minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_at_ms: Option<u64>,
}

/// Decisions about the cluster. Variants and fields are only ever added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Once, on the first node. Rejected when the identity is set to another value.
    Found {
        identity: ClusterIdentity,
    },
    /// Said again, it does not give used uses back. Forgets tokens that expired long ago.
    CreateJoinToken {
        token_hash: TokenHash,
        uses: u32,
        expires_at_ms: u64,
        now_ms: u64,
    },
    /// Takes one use of the token (`None` only for the founding node, so only while there is no node) and admits the
    /// node. Idempotent by node id: a member takes no second use, and its record stays (see `UpdateNode`).
    /// A region that does not exist yet is created, founded by this node.
    AdmitNode {
        token_hash: Option<TokenHash>,
        node_id: NodeId,
        node: NodeRecord,
        now_ms: u64,
    },
    /// A node says where it is now and what it can hold (at every start).
    UpdateNode {
        node_id: NodeId,
        addresses: NodeAddresses,
        capacity: NodeCapacity,
        command_version: u32,
    },
    RemoveNode {
        node_id: NodeId,
        now_ms: u64,
    },
    /// Whether the node takes new sandboxes. Those that it has stay and can be started again.
    CordonNode {
        node_id: NodeId,
        cordoned: bool,
    },
    /// Nothing newer than this is used, even when all nodes know more, so that nodes can go back to the release that knows no more.
    /// `None` ends that.
    HoldVersion {
        command_version: Option<u32>,
    },
    /// Everything that is sealed comes with it, sealed anew. `secret` itself is sealed with the one before.
    ReplaceSecret {
        secret: Vec<u8>,
        resealed: Vec<Resealed>,
    },
    ReplaceSshHostKey {
        before: Vec<u8>,
        after: Vec<u8>,
    },
    /// Begins to replace the CA. The rest follows from what the nodes report. `before` is the sealed key of the one that signs now: if
    /// that was sealed anew meanwhile, nobody could open this one.
    IntroduceCa {
        certificate_pem: String,
        before: Vec<u8>,
        sealed_key: Vec<u8>,
    },
    /// Which CAs a node works with now.
    NoteCas {
        node_id: NodeId,
        cas: NodeCas,
    },
    /// Proposed only if every node supports it.
    ChangeDefaultQuota {
        change: QuotaChange,
    },
    PutOrganization {
        organization_id: OrganizationId,
        organization: OrganizationRecord,
    },
    /// Rejected (NotFound) unless the organization is there. Forgets keys that expired before this one was made.
    PutApiKey {
        key_hash: TokenHash,
        key: ApiKeyRecord,
    },
    /// Rejected if the user has another key of this name.
    CreateApiKey {
        key_hash: TokenHash,
        key: ApiKeyRecord,
    },
    /// Applied also when there is none.
    DeleteApiKey {
        key_hash: TokenHash,
    },
    /// Like `DeleteApiKey`, but not the last one that may administer the cluster for ever.
    RemoveApiKey {
        key_hash: TokenHash,
    },
    /// When keys were last used, as a node has seen it. Only in logs of versions 13 to 16.
    NoteKeyUses {
        used: BTreeMap<TokenHash, u64>,
    },
    /// One that is everybody's. Replaces the one with this name.
    PutSnapshot {
        name: String,
        snapshot: SnapshotRecord,
    },
    /// Everybody's. Applied also when there is none.
    DeleteSnapshot {
        name: String,
    },
    /// Rejected when the organization has one for this snapshot and region, and when together they would be too many.
    /// Applied again when it is there as it was asked for.
    CreateWarmPool {
        pool_id: WarmPoolId,
        pool: WarmPoolRecord,
    },
    /// 0 drains it.
    ResizeWarmPool {
        pool_id: WarmPoolId,
        size: u32,
        now_ms: u64,
    },
    /// Applied also when there is none.
    DeleteWarmPool {
        pool_id: WarmPoolId,
    },
    /// What keeps the pool from being full, as its region's leader sees it. Applied also when there is no such pool.
    NoteWarmPool {
        pool_id: WarmPoolId,
        error_reason: Option<String>,
    },
    /// One of an organization, mostly still to be made ready. Rejected when the name is taken by another one.
    CreateSnapshot {
        name: String,
        snapshot: Box<SnapshotRecord>,
    },
    /// A node begins to make it ready. Only the next attempt, and only of one that is not ready.
    ClaimSnapshot {
        key: SnapshotKey,
        attempt: u64,
        node_id: NodeId,
        now_ms: u64,
    },
    /// The end of the newest attempt; of any other it is rejected.
    ReportSnapshot {
        key: SnapshotKey,
        attempt: u64,
        report: SnapshotReport,
        now_ms: u64,
    },
    /// One whose attempt failed is to be tried again.
    RetrySnapshot {
        key: SnapshotKey,
        attempt: u64,
        now_ms: u64,
    },
    /// Only of one that is ready.
    ActivateSnapshot {
        key: SnapshotKey,
        activation: Activation,
        now_ms: u64,
    },
    /// It was used.
    TouchSnapshot {
        key: SnapshotKey,
        now_ms: u64,
    },
    /// Applied also when there is none. Sandboxes that were made of it stay.
    RemoveSnapshot {
        key: SnapshotKey,
        /// For webhooks. Nodes of earlier releases drop it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        now_ms: Option<u64>,
    },
    PutRegistry {
        registry_id: uuid::Uuid,
        registry: RegistryRecord,
    },
    DeleteRegistry {
        registry_id: uuid::Uuid,
        organization_id: OrganizationId,
    },
    /// `before` is what it must replace.
    PutAuthoritySeed {
        before: Option<Vec<u8>>,
        after: Vec<u8>,
    },
    /// `before` is the sealed key of the one that it replaces; `None`: it is new.
    PutSecret {
        secret_id: uuid::Uuid,
        before: Option<Vec<u8>>,
        secret: Box<SecretRecord>,
    },
    /// Sandboxes that have it lose its variable.
    DeleteSecret {
        secret_id: uuid::Uuid,
        organization_id: OrganizationId,
    },
    /// Rejected when another one has its name.
    PutBucket {
        bucket_id: SandboxId,
        bucket: Box<BucketRecord>,
    },
    /// Sandboxes that mount it cannot start any more.
    DeleteBucket {
        bucket_id: SandboxId,
        organization_id: OrganizationId,
        /// For webhooks.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        now_ms: Option<u64>,
    },
    /// Rejected when another one has its name.
    CreateOrganization {
        organization_id: OrganizationId,
        organization: OrganizationRecord,
    },
    /// With everything that it has. Rejected if nobody could administer the cluster then.
    DeleteOrganization {
        organization_id: OrganizationId,
        now_ms: u64,
    },
    ReviseOrganization {
        organization_id: OrganizationId,
        change: OrganizationChange,
    },
    /// The first time, with an organization of their own. Later only name and address are new.
    LogIn {
        user_id: UserId,
        user: Box<UserRecord>,
        organization: Box<OrganizationRecord>,
    },
    /// Rejected if nobody could let others in then.
    SetMemberAccess {
        organization_id: OrganizationId,
        user_id: UserId,
        role: MemberRole,
        role_ids: BTreeSet<uuid::Uuid>,
        now_ms: u64,
    },
    /// With their keys. Rejected if nobody could let others in then, or administer the cluster.
    RemoveMember {
        organization_id: OrganizationId,
        user_id: UserId,
        now_ms: u64,
    },
    /// Rejected when another one has its name.
    PutRole {
        role_id: uuid::Uuid,
        role: Box<RoleRecord>,
    },
    /// Whoever has it loses what it let them do.
    DeleteRole {
        role_id: uuid::Uuid,
        organization_id: OrganizationId,
    },
    /// Rejected when another one is for the same address.
    PutInvitation {
        invitation_id: uuid::Uuid,
        invitation: Box<InvitationRecord>,
        /// Otherwise rejected if it has been answered meanwhile.
        is_new: bool,
    },
    AcceptInvitation {
        invitation_id: uuid::Uuid,
        joining: Box<Joining>,
        now_ms: u64,
    },
    /// Nobody will take it. Applied also when there is none.
    EndInvitation {
        invitation_id: uuid::Uuid,
    },
    /// Proposed only if every node supports it.
    Webhook(WebhookCommand),
    /// Proposed only if every node supports it.
    Acme(Box<AcmeCommand>),
    /// Proposed only if every node supports it.
    Domain(Box<DomainCommand>),
    /// Rejected while the name is reserved for another region. Proposed only if every node supports it.
    ReserveName {
        id: uuid::Uuid,
        reservation: NameReservation,
        now_ms: u64,
    },
    /// Applied also when there is none.
    ReleaseName {
        id: uuid::Uuid,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterOutcome {
    Applied,
    Rejected(ClusterRejection),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ClusterRejection {
    #[error("the cluster is already initialized")]
    AlreadyFounded,
    #[error("the join token is unknown")]
    JoinTokenUnknown,
    #[error("the join token has been used up")]
    JoinTokenUsedUp,
    #[error("the join token has expired")]
    JoinTokenExpired,
    #[error("the node was removed from the cluster")]
    NodeRemoved,
    #[error("the node is not a member")]
    NodeUnknown,
    #[error("a node named {0} already exists")]
    NodeNameTaken(String),
    #[error("the cluster has reached its limit of {0} regions")]
    TooManyRegions(u16),
    #[error("not found")]
    NotFound,
    #[error("a key named {0} already exists")]
    KeyNameTaken(String),
    #[error("the organization already has {0} keys: delete some first")]
    TooManyKeys(u64),
    #[error("this is the only administrator key that never expires; create another one first")]
    LastAdministrator,
    #[error("the value was changed concurrently")]
    SealedChanged,
    #[error("a CA rotation is already in progress")]
    CaIsBeingReplaced,
    /// A node that is a member asks to join another region: it must leave first.
    #[error("the node is a member in region {0}")]
    NodeInRegion(RegionName),
    #[error("there is no region {0}")]
    RegionUnknown(RegionName),
    /// The one that there is can be given another size.
    #[error("a warm pool of this snapshot already exists in this region: {0}")]
    WarmPoolExists(WarmPoolId),
    #[error("{0}")]
    TooManyWarm(String),
    #[error("a snapshot named {0} already exists")]
    SnapshotNameTaken(String),
    /// Not a state in which that can be done.
    #[error("the snapshot is {0}")]
    SnapshotIs(String),
    #[error("attempt {current} is the newest")]
    StaleAttempt { current: u64 },
    #[error("the organization already has {0} snapshots: delete some first")]
    TooManySnapshots(u64),
    #[error("the organization already has {0} registries: delete some first")]
    TooManyRegistries(u64),
    #[error("a secret named {0} already exists")]
    SecretNameTaken(String),
    #[error("the organization already has {0} secrets: delete some first")]
    TooManySecrets(u64),
    #[error("a volume named {0} already exists")]
    BucketNameTaken(String),
    #[error("the organization already has {0} buckets: delete some first")]
    TooManyBuckets(u64),
    #[error("an organization named {0} already exists")]
    OrganizationNameTaken(String),
    #[error("the cluster already has {0} organizations: delete some first")]
    TooManyOrganizations(u64),
    #[error("the user is not a member of the organization")]
    NotMember,
    #[error("you are already a member of the organization")]
    MemberAlready,
    #[error("the organization needs an owner; make another member an owner first")]
    LastOwner,
    #[error("there is no role {0}")]
    RoleUnknown(uuid::Uuid),
    #[error("a role named {0} already exists")]
    RoleNameTaken(String),
    #[error("the organization already has {0} roles: delete some first")]
    TooManyRoles(u64),
    #[error("{0} is already invited; cancel that invitation first")]
    InvitedAlready(String),
    #[error("{0} invitations are already pending; cancel some first")]
    TooManyInvitations(u64),
    #[error("the organization already has {0} members")]
    TooManyMembers(u64),
    #[error("the cluster already has {0} users")]
    TooManyUsers(u64),
    #[error("the organization already has {0} webhook endpoints: delete some first")]
    TooManyWebhooks(u64),
    #[error("a sandbox of this name is being created in region {0}")]
    NameReserved(RegionName),
    #[error(
        "the organization may not use the domain {0}; an administrator can grant it with `atoll organization domains`"
    )]
    DomainNotGiven(String),
    #[error("another organization uses {0}")]
    DomainTaken(String),
    #[error("the organization already has {0} domains: delete some first")]
    TooManyDomains(u64),
}
