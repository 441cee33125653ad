//! The operations of the control plane, as values that one node can forward to another.
//!
//! Each module with an operation table lists its operations and their response types. An API handler parses a request
//! into an operation and passes it to [`Control`]. This crate holds only types and pure functions, so the APIs do not
//! depend on the control plane's implementation.

#![cfg_attr(not(test), deny(clippy::unwrap_used, clippy::panic))]

use async_trait::async_trait;
use atoll_api::access::Caller;
use atoll_api::egress::{EgressLog, EgressPolicy, Rule, RuleSets};
use atoll_api::ids::{OrganizationId, RegionName, RequestId, SandboxId};
use atoll_api::services::{Service, ServiceLogs};
use atoll_api::termination::{ErrorCause, Termination};
use atoll_api::webhooks::MessageId;
use atoll_api_rest::{
    BackupSchedule, ClusterCredential, ClusterDiagnostics, ClusterDomain, ClusterSetting, ReplicationStatus,
    SnapshotWarming, SshTokenInfo, TimelineEvent,
};
use atoll_consensus::state::cluster::{
    ApiKeyRecord, OrganizationRecord, RegistryRecord, SecretRecord, SnapshotRecord, WebhookRecord,
};
use atoll_consensus::state::region::{HistoryEntry, Quota, Span};
use serde::{Deserialize, Serialize};

use crate::audit::AuditPage;

mod listing;
mod model;
pub mod public_state;
mod snapshot_query;
pub mod webhook_payload;

pub use backup::{AwaitedSaves, Backup, BackupObject, BackupSave, BackupTags};
pub use listing::*;
pub use model::*;
pub use snapshot_query::{SnapshotList, SnapshotQuery, SnapshotSort};

#[async_trait]
pub trait Control: Send + Sync + 'static {
    /// Executes an operation. Always returns within [`Op::timeout_ms`], even if other nodes fail.
    async fn perform(&self, caller: &Caller, request_id: &RequestId, op: Op) -> Result<OpResponse, OpError>;

    /// Gives an operation that would use the receiving node's region the same target on every node.
    fn set_stable_target(&self, caller: &Caller, op: &mut Op);

    /// Returns the real memory of the largest node in a region or in the cluster, if any node has reported it.
    async fn largest_node_memory_mib(&self, region: Option<&RegionName>) -> Option<u64>;
}

/// Longer than the public API's limit for a cold create (30 s), and shorter than the SDK timeout (60 s).
pub const OP_TIMEOUT_MS: u64 = 40_000;
/// Replaces [`OP_TIMEOUT_MS`] for a requested restore point, because the first save of a large disk takes minutes. A
/// save that fails, or loses its node, ends the operation sooner.
pub const RESTORE_POINT_TIMEOUT_MS: u64 = 300_000;

/// An operation with a statically known response type.
pub trait TypedOp: Into<Op> + Send {
    type Response: Reply;

    /// Wraps a response. Handlers call this so that the compiler checks the response type.
    fn reply(response: Self::Response) -> OpResponse {
        response.wrap()
    }

    /// Unwraps a response. The type is checked at run time, because the response may come from another node.
    fn read(response: OpResponse) -> Result<Self::Response, OpError> {
        Self::Response::unwrap(response).ok_or_else(|| {
            OpError::Internal(format!("unexpected response type for {}", std::any::type_name::<Self>()))
        })
    }
}

/// Declares a group of operations: a struct for each, and an enum that can be sent between nodes. An operation
/// that was renamed after a release keeps its name on the wire with `as "Name"`.
macro_rules! operations {
    ($(#[$about:meta])* $group:ident in $op:ident {
        $($(#[$doc:meta])* $name:ident $fields:tt -> $response:ty $(as $wire:tt)?,)*
    }) => {
        $(#[$about])*
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub enum $group {
            $($(#[serde(rename = $wire)])? $name($name),)*
        }

        impl $group {
            /// The operations' names on the wire.
            pub const NAMES: &[&str] = &[$(operations!(@wire_name $name $($wire)?),)*];

            pub fn name(&self) -> &'static str {
                match self {
                    $($group::$name(_) => operations!(@wire_name $name $($wire)?),)*
                }
            }
        }
        $(
            operations!(@declare $(#[$doc])* $name $fields);
            impl $crate::TypedOp for $name {
                type Response = $response;
            }
            impl From<$name> for $group {
                fn from(op: $name) -> $group {
                    $group::$name(op)
                }
            }
            impl From<$name> for $crate::Op {
                fn from(op: $name) -> Self {
                    $crate::Op::$op(op.into())
                }
            }
        )*
    };
    (@wire_name $name:ident) => { stringify!($name) };
    (@wire_name $name:ident $wire:tt) => { $wire };
    (@declare $(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $type:ty),* $(,)? }) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub struct $name {
            $($(#[$attribute])* pub $field: $type,)*
        }
    };
    (@declare $(#[$doc:meta])* $name:ident ($type:ty)) => {
        $(#[$doc])*
        #[derive(Debug, Clone, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
        pub struct $name(pub $type);
    };
}

pub mod audit;
mod backup;
pub mod builds;
pub mod callers;
pub mod catalogue;
pub mod cluster;
pub mod members;
pub mod regional;
pub mod spec;
pub mod suspension;
pub mod volume_names;
pub mod webhooks;

#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(clippy::large_enum_variant, reason = "an operation is moved only a few times per request")]
pub enum Op {
    Region(regional::RegionOp),
    Catalogue(catalogue::CatalogueOp),
    Cluster(cluster::ClusterOp),
    Member(members::MemberOp),
    Webhook(webhooks::WebhookOp),
}

impl Op {
    /// Returns the names of all operations.
    pub fn names() -> impl Iterator<Item = &'static str> {
        let others = [
            catalogue::CatalogueOp::NAMES,
            cluster::ClusterOp::NAMES,
            members::MemberOp::NAMES,
            webhooks::WebhookOp::NAMES,
        ];
        regional::RegionOp::NAMES.iter().copied().chain(others).flatten().copied()
    }

    pub fn name(&self) -> &'static str {
        match self {
            Op::Region(op) => op.name(),
            Op::Catalogue(op) => op.name(),
            Op::Cluster(op) => op.name(),
            Op::Member(op) => op.name(),
            Op::Webhook(op) => op.name(),
        }
    }

    pub fn timeout_ms(&self) -> u64 {
        match self {
            Op::Region(op) => op.timeout_ms(),
            _ => OP_TIMEOUT_MS,
        }
    }
}

/// The response to any operation, in the form that is sent between nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OpResponse {
    Sandbox(Box<SandboxView>),
    Sandboxes(Vec<SandboxView>),
    Forks(Vec<Result<SandboxView, OpError>>),
    Checkpoint(Box<HistoryEntry>),
    CheckpointDiff(regional::CheckpointDiff),
    Volume(Box<VolumeView>),
    Volumes(Vec<VolumeView>),
    AnyVolume(Box<AnyVolume>),
    VolumeList(VolumeList),
    Names(Vec<String>),
    Page(SandboxPage),
    PreviewToken(PreviewAccess),
    SignedPreview(SignedPreview),
    SigningKey(Password),
    SshAccess(SshAccess),
    SshTokens(Vec<SshTokenInfo>),
    SshValidity(SshValidity),
    EgressLog(EgressLog),
    EgressPolicy(EgressPolicy),
    Rules(Vec<Rule>),
    RuleSets(RuleSets),
    Snapshot(Box<(String, SnapshotRecord)>),
    Snapshots(Vec<(String, SnapshotRecord)>),
    SnapshotList(SnapshotList),
    Registry(Box<(uuid::Uuid, RegistryRecord)>),
    Registries(Vec<(uuid::Uuid, RegistryRecord)>),
    Secret(Box<(uuid::Uuid, SecretRecord)>),
    Secrets(Vec<(uuid::Uuid, SecretRecord)>),
    Cluster(ClusterView),
    ClusterConfig(Vec<ClusterSetting>),
    ClusterDomain(Box<ClusterDomain>),
    Diagnostics(ClusterDiagnostics),
    JoinToken(IssuedJoinToken),
    ClusterCredentials(Vec<ClusterCredential>),
    PushGrant(PushGrant),
    ApiKeys(Vec<ApiKeyRecord>),
    ApiKey(Box<NewApiKey>),
    WarmPools(WarmPools),
    WarmPool(Box<WarmPoolView>),
    Done,
    Order(Vec<(SortKey, SandboxId)>),
    KeptOrder(Option<Order>),
    Metrics(Metrics),
    Service(Box<Service>),
    Services(Vec<Service>),
    ServiceLogs(ServiceLogs),
    Termination(Termination),
    Timeline(Vec<TimelineEvent>),
    Drain(DrainStep),
    Backup(Box<Backup>),
    BackupSchedule(Box<BackupSchedule>),
    Organization(Box<(OrganizationId, OrganizationRecord)>),
    Member(Box<MemberView>),
    Members(Vec<MemberView>),
    Role(Box<RoleView>),
    Roles(Vec<RoleView>),
    Invitation(Box<InvitationView>),
    Invitations(Vec<InvitationView>),
    Invited(Box<Invited>),
    Joined(Joined),
    Usage(Vec<RegionUsage>),
    Spans(Vec<Span>),
    ItemizedUse(Box<ItemizedUse>),
    Quota(Quota),
    Audit(AuditPage),
    Webhooks(Vec<(uuid::Uuid, WebhookRecord)>),
    Webhook(Box<(uuid::Uuid, WebhookRecord)>),
    NewWebhook(Box<NewWebhook>),
    EndpointSecret(EndpointSecret),
    MessageId(MessageId),
    Messages(MessagePage),
    Warming(SnapshotWarming),
    Replication(ReplicationStatus),
}

/// Converts a response type to and from [`OpResponse`].
pub trait Reply: Sized {
    fn wrap(self) -> OpResponse;
    fn unwrap(response: OpResponse) -> Option<Self>;
}

macro_rules! replies {
    ($($type:ty = $variant:ident $(($boxed:ident))?,)*) => {$(
        impl Reply for $type {
            fn wrap(self) -> OpResponse {
                OpResponse::$variant($($boxed::new)?(self))
            }

            fn unwrap(response: OpResponse) -> Option<Self> {
                match response {
                    OpResponse::$variant(response) => Some(replies!(@unboxed $($boxed)? response)),
                    _ => None,
                }
            }
        }
    )*};
    (@unboxed Box $response:ident) => { *$response };
    (@unboxed $response:ident) => { $response };
}

replies! {
    SandboxView = Sandbox(Box),
    Vec<SandboxView> = Sandboxes,
    Vec<Result<SandboxView, OpError>> = Forks,
    HistoryEntry = Checkpoint(Box),
    regional::CheckpointDiff = CheckpointDiff,
    VolumeView = Volume(Box),
    Vec<VolumeView> = Volumes,
    AnyVolume = AnyVolume(Box),
    VolumeList = VolumeList,
    Vec<String> = Names,
    SandboxPage = Page,
    PreviewAccess = PreviewToken,
    SignedPreview = SignedPreview,
    Password = SigningKey,
    SshAccess = SshAccess,
    Vec<SshTokenInfo> = SshTokens,
    SshValidity = SshValidity,
    EgressLog = EgressLog,
    EgressPolicy = EgressPolicy,
    Vec<Rule> = Rules,
    RuleSets = RuleSets,
    (String, SnapshotRecord) = Snapshot(Box),
    Vec<(String, SnapshotRecord)> = Snapshots,
    SnapshotList = SnapshotList,
    (uuid::Uuid, RegistryRecord) = Registry(Box),
    Vec<(uuid::Uuid, RegistryRecord)> = Registries,
    (uuid::Uuid, SecretRecord) = Secret(Box),
    Vec<(uuid::Uuid, SecretRecord)> = Secrets,
    ClusterView = Cluster,
    Vec<ClusterSetting> = ClusterConfig,
    IssuedJoinToken = JoinToken,
    Vec<ClusterCredential> = ClusterCredentials,
    PushGrant = PushGrant,
    Vec<ApiKeyRecord> = ApiKeys,
    NewApiKey = ApiKey(Box),
    WarmPools = WarmPools,
    WarmPoolView = WarmPool(Box),
    Vec<(SortKey, SandboxId)> = Order,
    Option<Order> = KeptOrder,
    Metrics = Metrics,
    Service = Service(Box),
    Vec<Service> = Services,
    ServiceLogs = ServiceLogs,
    Termination = Termination,
    Vec<TimelineEvent> = Timeline,
    BackupSchedule = BackupSchedule(Box),
    DrainStep = Drain,
    ClusterDomain = ClusterDomain(Box),
    ClusterDiagnostics = Diagnostics,
    SnapshotWarming = Warming,
    ReplicationStatus = Replication,
    Backup = Backup(Box),
    (OrganizationId, OrganizationRecord) = Organization(Box),
    MemberView = Member(Box),
    Vec<MemberView> = Members,
    RoleView = Role(Box),
    Vec<RoleView> = Roles,
    InvitationView = Invitation(Box),
    Vec<InvitationView> = Invitations,
    Invited = Invited(Box),
    Joined = Joined,
    Vec<RegionUsage> = Usage,
    Vec<Span> = Spans,
    ItemizedUse = ItemizedUse(Box),
    Quota = Quota,
    AuditPage = Audit,
    Vec<(uuid::Uuid, WebhookRecord)> = Webhooks,
    (uuid::Uuid, WebhookRecord) = Webhook(Box),
    NewWebhook = NewWebhook(Box),
    EndpointSecret = EndpointSecret,
    MessageId = MessageId,
    MessagePage = Messages,
}

impl Reply for () {
    fn wrap(self) -> OpResponse {
        OpResponse::Done
    }

    fn unwrap(response: OpResponse) -> Option<()> {
        matches!(response, OpResponse::Done).then_some(())
    }
}

/// How a request names a sandbox. Text that parses as a sandbox id is an id; anything else is a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SandboxReference {
    Id(SandboxId),
    Name(String),
}

impl SandboxReference {
    pub fn parse(text: &str) -> SandboxReference {
        text.parse().map(SandboxReference::Id).unwrap_or_else(|_| SandboxReference::Name(text.to_owned()))
    }
}

impl std::fmt::Display for SandboxReference {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SandboxReference::Id(id) => id.fmt(f),
            SandboxReference::Name(name) => name.fmt(f),
        }
    }
}

impl From<SandboxId> for SandboxReference {
    fn from(id: SandboxId) -> Self {
        SandboxReference::Id(id)
    }
}

/// An operation error. The variant indicates who must act. Each API maps the variants to status codes in one
/// file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum OpError {
    #[error("{0}")]
    BadRequest(String),
    #[error("{0}")]
    Forbidden(String),
    #[error("{0}")]
    NotFound(String),
    #[error("{0}")]
    Conflict(String),
    /// No node currently has capacity. The message gives the reason for each node.
    #[error("{0}")]
    #[serde(rename = "NoRoom")]
    NoCapacity(String),
    /// The client should retry: no leader, region unreachable, too many proposals.
    #[error("{message}")]
    Unavailable {
        message: String,
        retry_after_s: u32,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<ErrorCause>,
    },
    #[error("{0}")]
    TimedOut(String),
    #[error("internal error: {0}")]
    Internal(String),
}

impl OpError {
    pub fn unavailable(message: impl Into<String>, retry_after_s: u32) -> OpError {
        OpError::Unavailable { message: message.into(), retry_after_s, cause: None }
    }

    /// Returns the error for an operation that has not yet replicated the files that it must save.
    pub fn save_pending(message: impl Into<String>) -> OpError {
        OpError::Unavailable {
            message: message.into(),
            retry_after_s: 5,
            cause: Some(ErrorCause::SavePending),
        }
    }

    /// Returns the error for an operation that needs a lost node. `detail` completes the message.
    pub fn node_lost(detail: &str) -> OpError {
        let message = format!("the sandbox's node was lost {detail}");
        OpError::Unavailable { message, retry_after_s: 5, cause: Some(ErrorCause::NodeLost) }
    }
}
