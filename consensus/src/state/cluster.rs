//! The state of the `cluster` group: cluster membership and the data shared by all regions.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{NodeId, OrganizationId, RegionName, RegionOrdinal, SandboxId, UserId, WarmPoolId};
use atoll_api::isolation::Isolation;
use atoll_api::permissions::{MemberRole, Permissions};
use atoll_api::sandbox::Resources;
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::change_log::ChangeLog;
use super::outbox::Outbox;
use super::region::{DefaultQuota, QuotaChange};

mod apply;
mod backups;
mod buckets;
mod cluster_domain;
mod domains;
mod invitations;
mod join_tokens;
mod keys;
mod login_links;
mod members;
mod names;
mod organizations;
mod own_snapshots;
mod public_certificate;
mod query;
mod regions;
mod registries;
mod restore;
mod rule_sets;
mod secrets;
mod settings;
mod snapshots;
mod trust;
mod warm_pools;
mod webhooks;

#[cfg(test)]
mod tests;

use apply::ApplyResult;
pub use backups::{BackupCommand, BackupScheduleRecord};
pub use buckets::{BUCKETS_PER_ORGANIZATION_MAX, BucketRecord};
pub use cluster_domain::{ClusterDomainCommand, ClusterDomainRecord, DomainAcme, DomainSettings};
pub use domains::{DomainCommand, DomainRecord, is_within};
pub use invitations::{InvitationRecord, Invitee};
pub use join_tokens::JOIN_TOKEN_RETENTION_MS;
pub use keys::KEYS_PER_ORGANIZATION_MAX;
pub use members::{BUILT_IN_ROLES, BuiltInRole, MemberRecord, RoleRecord, UserRecord, built_in_role};
pub use names::NameReservation;
pub use organizations::{
    Collector, ORGANIZATIONS_MAX, OrganizationChange, OrganizationSettings, Suspension, UnknownOrganization,
};
pub use own_snapshots::OwnSnapshots;
pub use public_certificate::{AcmeAccountRecord, AcmeCommand, PublicCertificateRecord};
pub use registries::{REGISTRIES_PER_ORGANIZATION_MAX, RegistryRecord};
pub use rule_sets::{RULE_SETS_PER_ORGANIZATION_MAX, RuleSetSwap, RuleSetsRecord};
pub use secrets::{SECRETS_PER_ORGANIZATION_MAX, SecretRecord};
pub use settings::{SettingsRecord, SettingsReport};
pub use snapshots::{
    ABANDONED_REASON, Activation, Listing, SNAPSHOTS_PER_ORGANIZATION_MAX, SnapshotFailureCause, SnapshotKey,
    SnapshotMemory, SnapshotRecord, SnapshotReport, SnapshotSource, SnapshotState, TAGS_PER_SNAPSHOT_MAX,
    TagChange, Tags, USE_RESOLUTION_MS,
};
pub use trust::{CaChange, NodeCas, Resealed, Sealed};
pub use warm_pools::{WARM_PER_ORGANIZATION_MAX, WARM_PER_POOL_MAX, WARM_PER_REGION_MAX, WarmPoolRecord};
pub use webhooks::{
    ReplacedSecret, WEBHOOKS_PER_ORGANIZATION_MAX, WebhookChange, WebhookCommand, WebhookRecord,
};

/// A replica of the cluster's state. The same commands in the same order produce byte-identical states. Only
/// [`ClusterState::apply`] changes it; the fields are public for reading.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    pub identity: Option<ClusterIdentity>,
    pub regions: BTreeMap<RegionName, RegionRecord>,
    /// The other regions of the backup that this cluster was restored from. Their ordinals stay reserved, because sandbox
    /// ids contain them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub unrestored_regions: BTreeMap<RegionName, RegionOrdinal>,
    /// The ordinals of removed regions. Clients may still hold ids that contain them, so they are reused last.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub retired_ordinals: BTreeSet<RegionOrdinal>,
    pub nodes: BTreeMap<NodeId, NodeRecord>,
    /// Removed nodes, whose certificates are permanently rejected.
    pub removed_nodes: BTreeMap<NodeId, u64>,
    pub join_tokens: BTreeMap<TokenHash, JoinTokenRecord>,
    pub organizations: BTreeMap<OrganizationId, OrganizationRecord>,
    /// Tombstones of deleted organizations. They are permanent, because a region may find an orphaned sandbox
    /// much later.
    #[serde(default)]
    pub deleted_organizations: BTreeMap<OrganizationId, u64>,
    pub api_keys: BTreeMap<TokenHash, ApiKeyRecord>,
    /// Global snapshots, by name.
    pub snapshots: BTreeMap<String, SnapshotRecord>,
    #[serde(default)]
    pub warm_pools: BTreeMap<WarmPoolId, WarmPoolRecord>,
    /// Snapshots owned by organizations.
    #[serde(default)]
    pub own_snapshots: BTreeMap<OrganizationId, OwnSnapshots>,
    /// The recent changes of global and owned snapshots.
    #[serde(skip)]
    pub snapshot_changes: ChangeLog<SnapshotKey>,
    #[serde(default)]
    pub registries: BTreeMap<uuid::Uuid, RegistryRecord>,
    #[serde(default)]
    pub secrets: BTreeMap<uuid::Uuid, SecretRecord>,
    #[serde(default)]
    pub buckets: BTreeMap<SandboxId, BucketRecord>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub rule_sets: BTreeMap<OrganizationId, RuleSetsRecord>,
    /// The sealed seed from which sandbox CAs are derived. Set before the first secret is created.
    #[serde(default)]
    pub authority_seed: Option<Vec<u8>>,
    /// See [`ClusterCommand::HoldVersion`].
    #[serde(default)]
    pub held_version: Option<u32>,
    /// The rotated cluster secrets, each sealed with its predecessor.
    #[serde(default)]
    pub new_secrets: Vec<Vec<u8>>,
    #[serde(default)]
    pub ca_change: Option<CaChange>,
    /// Sequence number of the signing CA.
    #[serde(default)]
    pub ca_number: u32,
    #[serde(default)]
    pub users: BTreeMap<UserId, UserRecord>,
    #[serde(default)]
    pub members: BTreeMap<OrganizationId, BTreeMap<UserId, MemberRecord>>,
    /// Custom roles created by organizations.
    #[serde(default)]
    pub roles: BTreeMap<uuid::Uuid, RoleRecord>,
    /// Pending invitations.
    #[serde(default)]
    pub invitations: BTreeMap<uuid::Uuid, InvitationRecord>,
    #[serde(default)]
    pub webhooks: BTreeMap<uuid::Uuid, WebhookRecord>,
    /// Webhook events for snapshots and buckets.
    #[serde(default)]
    pub outbox: Outbox,
    /// The quota for organizations without their own in a region. Each region's leader copies it into the
    /// region's state.
    #[serde(default)]
    pub default_quota: DefaultQuota,
    #[serde(default)]
    pub acme_account: Option<AcmeAccountRecord>,
    #[serde(default)]
    pub public_certificate: Option<PublicCertificateRecord>,
    /// The TLS-ALPN-01 key authorization digest for each name in the latest ACME order.
    #[serde(default)]
    pub acme_proofs: BTreeMap<String, [u8; 32]>,
    #[serde(default, skip_serializing_if = "SettingsRecord::is_unused")]
    pub settings: SettingsRecord,
    /// The settings that each member reported last.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub node_settings: BTreeMap<NodeId, SettingsReport>,
    /// Custom domains, by host name.
    #[serde(default)]
    pub domains: BTreeMap<String, DomainRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<BackupScheduleRecord>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_domain: Option<ClusterDomainRecord>,
    /// The level of new sandboxes that ask for none. Read it with [`ClusterState::default_isolation_for`].
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub default_isolation: Isolation,
    /// The weaker level that an administrator lets labels select. Read it with [`ClusterState::required_isolation`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lowered_isolation: Option<Isolation>,
    /// Names reserved for sandboxes that are being created.
    #[serde(default)]
    pub reserved_names: BTreeMap<uuid::Uuid, NameReservation>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterIdentity {
    pub cluster_id: uuid::Uuid,
    pub ca_certificate_pem: String,
    /// Sealed with the cluster secret, which never appears in a log in plaintext.
    pub sealed_ca_key: Vec<u8>,
    pub sealed_ssh_host_key: Vec<u8>,
    /// Whether new nodes block sandbox access to private networks by default.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub denies_private_networks: bool,
    pub created_at_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegionRecord {
    pub ordinal: RegionOrdinal,
    /// The one node that may initialize the region's Raft group.
    #[serde(rename = "founder")]
    pub bootstrap_node: NodeId,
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
    /// Whether the node is closed to new sandboxes. Its region's leader copies this into the region's state.
    #[serde(default)]
    pub cordoned: bool,
    #[serde(default)]
    pub cas: NodeCas,
    /// The node has joined but has never served requests, so it must not become a voter. `UpdateNode` clears the flag.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_joining: bool,
}

impl NodeRecord {
    /// Returns the address at which the nodes of `region` dial this node.
    pub fn mesh_address_from(&self, region: &RegionName) -> String {
        let public = self.addresses.public_mesh.as_ref().filter(|_| self.region != *region);
        public.unwrap_or(&self.addresses.mesh).clone()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeAddresses {
    /// `host:port`, UDP.
    pub mesh: String,
    /// The mesh address for other regions, if it differs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_mesh: Option<String>,
    /// Base URLs as clients see them.
    pub http: String,
    #[serde(default)]
    pub https: Option<String>,
    /// `host:port`.
    pub ssh: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCapacity {
    /// Allocatable resources, including the node's overcommit factor.
    pub total: Resources,
    pub sandboxes_max: u32,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinTokenRecord {
    pub uses_left: u32,
    pub expires_at_ms: u64,
    /// The API key that created the token. Deleting the key revokes the token.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_key: Option<TokenHash>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrganizationRecord {
    pub name: String,
    pub created_by: UserId,
    pub created_at_ms: u64,
    /// The region for creates that specify none. `None` selects the region of the node that receives the
    /// request.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub default_region: Option<RegionName>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub suspension: Option<Suspension>,
    /// Default time that a create waits for capacity. `None` disables queueing by default.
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
    /// The key's permissions, apart from `may_administer`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub permissions: Permissions,
    /// Time of last use, with a resolution of one minute.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_used_at_ms: Option<u64>,
    /// The API key that requested this push credential, and revokes it when deleted. Requires
    /// [`ClusterState::is_upgraded`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub issuer_key: Option<TokenHash>,
}

/// The commands in the cluster's log. Variants and fields may be added but never removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterCommand {
    /// Sets the cluster's identity on the first node. Rejected if a different identity is already set.
    #[serde(rename = "Found")]
    Bootstrap {
        identity: ClusterIdentity,
    },
    /// Creates a join token and prunes long-expired ones. Repeating the command does not restore consumed
    /// uses.
    CreateJoinToken {
        token_hash: TokenHash,
        uses: u32,
        expires_at_ms: u64,
        now_ms: u64,
        /// Requires [`ClusterState::is_upgraded`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        issuer_key: Option<TokenHash>,
    },
    /// Revokes every join token. Requires [`ClusterState::is_upgraded`].
    RevokeJoinTokens,
    /// Succeeds even if the token does not exist.
    RevokeJoinToken {
        token_hash: TokenHash,
    },
    /// Admits a node and consumes one use of the token. Only the first node may omit the token. Idempotent by
    /// node ID: an existing member consumes no use and keeps its record (see `UpdateNode`). If the node's
    /// region does not exist, it is created with this node as its bootstrap node.
    AdmitNode {
        token_hash: Option<TokenHash>,
        node_id: NodeId,
        node: NodeRecord,
        now_ms: u64,
    },
    /// Records the settings that a node runs with. Requires [`ClusterState::is_upgraded`].
    ReportSettings {
        node_id: NodeId,
        report: Box<SettingsReport>,
    },
    /// Updates a node's addresses, capacity and version. Proposed whenever the node starts.
    UpdateNode {
        node_id: NodeId,
        /// Replaced by [`ClusterCommand::ReportSettings`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        settings: Option<Box<SettingsReport>>,
        addresses: NodeAddresses,
        capacity: NodeCapacity,
        command_version: u32,
    },
    RemoveNode {
        node_id: NodeId,
        now_ms: u64,
    },
    /// Like `RemoveNode`, but rejected unless `removed_before` nodes have been removed so far. Another removal since
    /// the proposer's check may have taken the replicas that the check relied on.
    RemoveCheckedNode {
        node_id: NodeId,
        removed_before: usize,
        now_ms: u64,
    },
    /// Removes a region and its warm pools, if it exists. Rejected while the region has nodes.
    RemoveRegion {
        name: RegionName,
    },
    /// Admits a node that has its region's state from a backup, and gives the region the ordinal in that backup's
    /// sandbox IDs. Rejected if the region has any other node.
    RestoreRegion {
        token_hash: Option<TokenHash>,
        node_id: NodeId,
        node: NodeRecord,
        ordinal: RegionOrdinal,
        now_ms: u64,
    },
    /// Lets a joining node bootstrap its region again, empty. Rejected if the region has any other node.
    ResetRegion {
        node_id: NodeId,
        now_ms: u64,
    },
    /// Cordons or uncordons a node. Its existing sandboxes stay and can still be started.
    CordonNode {
        node_id: NodeId,
        cordoned: bool,
    },
    /// Caps the command version even if all nodes support a newer one, so that they can be downgraded. `None`
    /// removes the cap.
    HoldVersion {
        command_version: Option<u32>,
    },
    /// Rotates the cluster secret and reseals every sealed value. `secret` is sealed with the previous
    /// secret.
    ReplaceSecret {
        secret: Vec<u8>,
        resealed: Vec<Resealed>,
    },
    ReplaceSshHostKey {
        before: Vec<u8>,
        after: Vec<u8>,
    },
    /// Starts a CA rotation, which then advances as nodes report. `before` is the current CA's sealed key. It
    /// detects a concurrent secret rotation, after which `sealed_key` could not be unsealed.
    IntroduceCa {
        certificate_pem: String,
        before: Vec<u8>,
        sealed_key: Vec<u8>,
    },
    /// Reports the CAs that a node currently uses.
    NoteCas {
        node_id: NodeId,
        cas: NodeCas,
    },
    ChangeDefaultQuota {
        change: QuotaChange,
    },
    SetDefaultIsolation {
        isolation: Isolation,
        /// A minimum below `isolation`. Requires [`ClusterState::is_upgraded`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        minimum: Option<Isolation>,
    },
    /// Rejected unless the revision is the next one, and the cluster secret has been rotated `secret_rotations` times.
    PutSettings {
        settings: SettingsRecord,
        secret_rotations: usize,
    },
    PutOrganization {
        organization_id: OrganizationId,
        organization: OrganizationRecord,
    },
    /// Stores a key and prunes keys that expired before its creation. Rejected with `NotFound` if the
    /// organization does not exist.
    PutApiKey {
        key_hash: TokenHash,
        key: ApiKeyRecord,
    },
    /// Rejected if the user has another key of this name.
    CreateApiKey {
        key_hash: TokenHash,
        key: ApiKeyRecord,
    },
    /// Replay only. Succeeds even if the key does not exist.
    DeleteApiKey {
        key_hash: TokenHash,
    },
    /// Like `DeleteApiKey`, but rejected for the last non-expiring administrator key.
    RemoveApiKey {
        key_hash: TokenHash,
    },
    /// Replay only. Records when a node last saw each key used.
    NoteKeyUses {
        used: BTreeMap<TokenHash, u64>,
    },
    /// Creates or replaces a global snapshot.
    PutSnapshot {
        name: String,
        snapshot: SnapshotRecord,
    },
    /// Replay only. Deletes a global snapshot, if it exists.
    DeleteSnapshot {
        name: String,
    },
    /// Rejected if the organization already has a pool for this snapshot and region, or if a size limit would
    /// be exceeded. Idempotent.
    CreateWarmPool {
        pool_id: WarmPoolId,
        pool: WarmPoolRecord,
    },
    /// A size of 0 drains the pool.
    ResizeWarmPool {
        pool_id: WarmPoolId,
        size: u32,
        now_ms: u64,
    },
    /// Succeeds even if the pool does not exist.
    DeleteWarmPool {
        pool_id: WarmPoolId,
    },
    /// Records why the region's leader cannot fill the pool. Succeeds even if the pool does not exist.
    NoteWarmPool {
        pool_id: WarmPoolId,
        error_reason: Option<String>,
    },
    /// Creates an organization's snapshot, usually in the pending state. Rejected if the name is taken.
    CreateSnapshot {
        name: String,
        snapshot: Box<SnapshotRecord>,
        /// How many listed snapshots the organization may have, and how many unlisted ones. Without it, the limits of
        /// 0.5.0 apply.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        count_max: Option<usize>,
    },
    /// Assigns the preparation of a snapshot to a node. Accepted only for the next attempt on a snapshot that
    /// is not ready.
    ClaimSnapshot {
        key: SnapshotKey,
        attempt: u64,
        node_id: NodeId,
        now_ms: u64,
    },
    /// Reports the result of the latest attempt. Reports for other attempts are rejected.
    ReportSnapshot {
        key: SnapshotKey,
        attempt: u64,
        report: SnapshotReport,
        now_ms: u64,
    },
    /// Returns a failed snapshot to the pending state.
    RetrySnapshot {
        key: SnapshotKey,
        attempt: u64,
        now_ms: u64,
    },
    /// Activates or deactivates a ready snapshot.
    ActivateSnapshot {
        key: SnapshotKey,
        activation: Activation,
        now_ms: u64,
    },
    TagSnapshot {
        key: SnapshotKey,
        change: TagChange,
    },
    /// Records a use of the snapshot.
    TouchSnapshot {
        key: SnapshotKey,
        now_ms: u64,
    },
    /// Deletes a snapshot, if it exists. Sandboxes created from it are unaffected.
    RemoveSnapshot {
        key: SnapshotKey,
        /// Timestamp of the webhook event.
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
    /// Sets the seed if its current value is `before`.
    PutAuthoritySeed {
        before: Option<Vec<u8>>,
        after: Vec<u8>,
    },
    /// Creates or updates a secret. `before` is the current sealed key, or `None` for a new secret.
    PutSecret {
        secret_id: uuid::Uuid,
        before: Option<Vec<u8>>,
        secret: Box<SecretRecord>,
    },
    /// Deletes a secret. Sandboxes that use it lose the environment variable.
    DeleteSecret {
        secret_id: uuid::Uuid,
        organization_id: OrganizationId,
    },
    /// Rejected if the name is taken.
    PutBucket {
        bucket_id: SandboxId,
        bucket: Box<BucketRecord>,
    },
    /// Deletes a bucket. Sandboxes that mount it can no longer start.
    DeleteBucket {
        bucket_id: SandboxId,
        organization_id: OrganizationId,
        /// Timestamp of the webhook event.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        now_ms: Option<u64>,
    },
    /// Rejected if the name is taken.
    CreateOrganization {
        organization_id: OrganizationId,
        organization: OrganizationRecord,
    },
    /// Deletes an organization and all its resources. Rejected if the cluster would have no administrator
    /// left.
    DeleteOrganization {
        organization_id: OrganizationId,
        now_ms: u64,
    },
    ReviseOrganization {
        organization_id: OrganizationId,
        change: OrganizationChange,
    },
    SwapRuleSet(Box<RuleSetSwap>),
    /// Creates the user and a personal organization on first login. Later logins only update the name and
    /// email address. Once the cluster is upgraded, the user may have no personal organization.
    LogIn {
        user_id: UserId,
        user: Box<UserRecord>,
        organization: Box<OrganizationRecord>,
    },
    /// Rejected if the organization would have no owner left.
    SetMemberAccess {
        organization_id: OrganizationId,
        user_id: UserId,
        role: MemberRole,
        role_ids: BTreeSet<uuid::Uuid>,
        now_ms: u64,
    },
    /// Removes a member and their API keys. Rejected if no organization owner or cluster administrator would
    /// be left.
    RemoveMember {
        organization_id: OrganizationId,
        user_id: UserId,
        now_ms: u64,
    },
    /// Rejected if the name is taken.
    PutRole {
        role_id: uuid::Uuid,
        role: Box<RoleRecord>,
    },
    /// Deletes a role. Its members lose the permissions that it granted.
    DeleteRole {
        role_id: uuid::Uuid,
        organization_id: OrganizationId,
    },
    /// Rejected if another invitation exists for the same email address.
    PutInvitation {
        invitation_id: uuid::Uuid,
        invitation: Box<InvitationRecord>,
        /// If false, the command is rejected unless the invitation is still pending.
        is_new: bool,
    },
    AcceptInvitation {
        invitation_id: uuid::Uuid,
        joining: Box<Invitee>,
        now_ms: u64,
    },
    /// Gives the membership behind an API key to an SSO user.
    LinkLogin {
        key_hash: TokenHash,
        user_id: UserId,
    },
    /// Cancels an invitation, if it exists.
    EndInvitation {
        invitation_id: uuid::Uuid,
    },
    Webhook(WebhookCommand),
    Backup(Box<BackupCommand>),
    Acme(Box<AcmeCommand>),
    Domain(Box<DomainCommand>),
    ClusterDomain(Box<ClusterDomainCommand>),
    /// Replay only. Rejected while the name is reserved for another region.
    ReserveName {
        id: uuid::Uuid,
        reservation: NameReservation,
        now_ms: u64,
    },
    /// Replay only. Succeeds even if the reservation does not exist.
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
    #[serde(rename = "AlreadyFounded")]
    AlreadyBootstrapped,
    #[error("the join token is unknown")]
    JoinTokenUnknown,
    #[error("the join token has been used up")]
    JoinTokenUsedUp,
    #[error("the join token has expired")]
    JoinTokenExpired,
    #[error("the cluster runs a newer release; install that release on this machine, and join again")]
    NodeOutdated,
    #[error("the node was removed from the cluster")]
    NodeRemoved,
    #[error("another node was removed at the same time; try again")]
    ConcurrentRemoval,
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
    /// A member tried to join another region without leaving first.
    #[error("the node is a member in region {0}")]
    NodeInRegion(RegionName),
    #[error("there is no region {0}")]
    RegionUnknown(RegionName),
    #[error("region {0} still has nodes; remove them first with `atoll node leave`")]
    RegionHasNodes(RegionName),
    #[error("the sandbox IDs of this backup now belong to region {0}; restore it as a separate cluster")]
    RegionOrdinalTaken(RegionName),
    /// Resize the existing pool instead.
    #[error("a warm pool of this snapshot already exists in this region: {0}")]
    WarmPoolExists(WarmPoolId),
    #[error("{0}")]
    TooManyWarm(String),
    #[error("a snapshot named {0} already exists")]
    SnapshotNameTaken(String),
    /// The snapshot's state does not allow the operation.
    #[error("the snapshot is {0}")]
    SnapshotIs(String),
    #[error("attempt {current} is the newest")]
    StaleAttempt { current: u64 },
    #[error("the organization already has {0} snapshots: delete some first")]
    TooManySnapshots(u64),
    #[error(
        "the Dockerfiles and other settings of the organization's snapshots exceed {0} MiB: delete some first"
    )]
    SnapshotsTooLarge(u64),
    #[error("a build can have at most {0} tags: remove some first")]
    TooManyTags(u64),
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
    #[error("the bucket volume {name} conflicts with the egress policy: {reason}")]
    BucketEgressDenied { name: String, reason: String },
    #[error("the setting was changed concurrently; try again")]
    StaleSetting,
    #[error("the organization already has {0} egress rule sets: delete some first")]
    TooManyRuleSets(u64),
    #[error("an organization named {0} already exists")]
    OrganizationNameTaken(String),
    #[error("the cluster already has {0} organizations: delete some first")]
    TooManyOrganizations(u64),
    #[error("the user is not a member of the organization")]
    NotMember,
    #[error("you are already a member of the organization")]
    MemberAlready,
    #[error(
        "the API key's user does not have the verified email address of your login; ask for a new invitation"
    )]
    LinkEmailDiffers,
    #[error(
        "the API key expires or lacks some of your permissions; use another key, or ask for a new invitation"
    )]
    LinkKeyLimited,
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
    #[error("the webhook queue is full; resend the message when others have been delivered")]
    WebhookQueueFull,
    #[error("a sandbox of this name is being created in region {0}")]
    NameReserved(RegionName),
    #[error(
        "the organization may not use the domain {0}; an administrator can grant it with `atoll organization domains`"
    )]
    DomainNotGiven(String),
    #[error("the cluster already has the domain {0}; run `atoll cluster domain disable` first")]
    OtherDomainEnabled(String),
    #[error("another organization uses {0}")]
    DomainTaken(String),
    #[error("the organization already has {0} domains: delete some first")]
    TooManyDomains(u64),
}
