//! Sandbox types of the public API, and the mapping from internal phases to public states.

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Failover;
use crate::{BuildInfo, Timestamp};

/// The full description of a sandbox.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Sandbox {
    #[schema(value_type = String)]
    pub id: SandboxId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub name: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    /// The account that commands run as.
    pub user: String,
    pub env: BTreeMap<String, String>,
    pub labels: BTreeMap<String, String>,
    /// Whether previews need no credential.
    pub public: bool,
    pub network_block_all: bool,
    /// Comma-separated networks. Absent if there is no allow list.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_allow_list: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain_allow_list: Option<String>,
    /// Omitted from list responses because the URL may contain a password.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_proxy_url: Option<String>,
    pub kvm: bool,
    /// The region.
    pub target: String,
    /// Whole CPUs.
    pub cpu: u32,
    pub gpu: u32,
    /// GiB.
    pub memory: u32,
    /// GiB.
    pub disk: u32,
    pub state: SandboxState,
    pub desired_state: SandboxDesiredState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_termination: Option<crate::SandboxTermination>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recoverable: Option<bool>,
    /// The warm pool that the sandbox was claimed from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_pool_id: Option<uuid::Uuid>,
    /// The state of the last checkpoint or archive: `None`, `InProgress`, `Completed` or `Error`.
    pub backup_state: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_created_at: Option<Timestamp>,
    /// How many nodes hold the last backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_copies: Option<u32>,
    /// The size of the changes in the last checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_bytes: Option<u64>,
    /// Why checkpoints are failing. The other backup fields then describe the last successful checkpoint.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_error_reason: Option<String>,
    /// The latest restart from a checkpoint after the loss of a node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failover: Option<Failover>,
    /// The sandbox that this sandbox was forked from.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub parent_id: Option<SandboxId>,
    /// The linked sandbox, with which this sandbox shares a private network.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<String>)]
    pub linked_sandbox_id: Option<SandboxId>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub volumes: Vec<SandboxVolume>,
    /// The build inputs, if the image was built for this sandbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_info: Option<BuildInfo>,
    /// Minutes. 0 disables auto-stop.
    pub auto_stop_interval: u32,
    /// Minutes. 0 disables auto-pause.
    pub auto_pause_interval: u32,
    /// Minutes.
    pub auto_archive_interval: u32,
    /// Minutes. -1 disables auto-delete, and 0 deletes the sandbox as soon as it stops.
    pub auto_delete_interval: i32,
    /// When the sandbox's TTL expires. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_destroy_at: Option<Timestamp>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub last_activity_at: Timestamp,
    pub sandbox_class: String,
    /// The owner node. Absent while the sandbox is queued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runner_id: Option<String>,
    /// Minutes. Present if the sandbox is queued or has timed out in the queue.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout: Option<u32>,
    /// When the sandbox was destroyed because its queue timeout expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timed_out_at: Option<Timestamp>,
    /// Toolbox requests go to `{toolboxProxyUrl}/{id}/…`.
    pub toolbox_proxy_url: String,
}

/// A sandbox summary for list responses. Omits the environment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SandboxListItem {
    #[schema(value_type = String)]
    pub id: SandboxId,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub name: String,
    pub target: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub runner_id: Option<String>,
    /// Minutes. Present while the sandbox is queued.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout: Option<u32>,
    pub sandbox_class: String,
    pub state: SandboxState,
    pub desired_state: SandboxDesiredState,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    pub user: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_reason: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_termination: Option<crate::SandboxTermination>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recoverable: Option<bool>,
    /// The warm pool that the sandbox was claimed from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_pool_id: Option<uuid::Uuid>,
    pub public: bool,
    pub network_block_all: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_allow_list: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain_allow_list: Option<String>,
    pub cpu: u32,
    pub gpu: u32,
    pub memory: u32,
    pub disk: u32,
    pub labels: BTreeMap<String, String>,
    pub backup_state: String,
    pub auto_stop_interval: u32,
    pub auto_pause_interval: u32,
    pub auto_archive_interval: u32,
    pub auto_delete_interval: i32,
    /// When the sandbox's TTL expires. Absent if it has none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_destroy_at: Option<Timestamp>,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    pub last_activity_at: Timestamp,
    pub toolbox_proxy_url: String,
}

impl From<Sandbox> for SandboxListItem {
    fn from(sandbox: Sandbox) -> Self {
        let Sandbox {
            id,
            organization_id,
            name,
            snapshot,
            user,
            env: _,
            labels,
            public,
            network_block_all,
            network_allow_list,
            domain_allow_list,
            outbound_proxy_url: _,
            kvm: _,
            target,
            cpu,
            gpu,
            memory,
            disk,
            state,
            desired_state,
            error_reason,
            last_termination,
            recoverable,
            warm_pool_id,
            backup_state,
            backup_created_at: _,
            backup_copies: _,
            backup_bytes: _,
            backup_error_reason: _,
            last_failover: _,
            parent_id: _,
            linked_sandbox_id: _,
            volumes: _,
            build_info: _,
            auto_stop_interval,
            auto_pause_interval,
            auto_archive_interval,
            auto_delete_interval,
            auto_destroy_at,
            created_at,
            updated_at,
            last_activity_at,
            sandbox_class,
            runner_id,
            queue_timeout,
            queue_timed_out_at: _,
            toolbox_proxy_url,
        } = sandbox;
        SandboxListItem {
            id,
            organization_id,
            name,
            target,
            runner_id,
            queue_timeout,
            sandbox_class,
            state,
            desired_state,
            snapshot,
            user,
            error_reason,
            last_termination,
            recoverable,
            warm_pool_id,
            public,
            network_block_all,
            network_allow_list,
            domain_allow_list,
            cpu,
            gpu,
            memory,
            disk,
            labels,
            backup_state,
            auto_stop_interval,
            auto_pause_interval,
            auto_archive_interval,
            auto_delete_interval,
            auto_destroy_at,
            created_at,
            updated_at,
            last_activity_at,
            toolbox_proxy_url,
        }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ListSandboxesResponse {
    pub items: Vec<SandboxListItem>,
    /// Null on the last page.
    #[schema(required = true)]
    pub next_cursor: Option<String>,
}

/// A numbered page, for clients that predate cursors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PaginatedSandboxes {
    pub items: Vec<Sandbox>,
    pub total: u64,
    pub page: u64,
    pub total_pages: u64,
}

/// A sandbox's new resources. Omitted fields stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ResizeSandbox {
    /// Whole CPUs. Reducing CPUs or memory requires a stopped sandbox.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<i64>,
    /// GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<i64>,
    /// GiB. The disk cannot shrink, and can grow only while the sandbox is stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<i64>,
}

/// The subset of the public API's sandbox states that Atoll uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SandboxState {
    Creating,
    Starting,
    Started,
    Stopping,
    Stopped,
    Error,
    Destroying,
    Destroyed,
    Pausing,
    Paused,
    Resuming,
    Snapshotting,
    Forking,
    Archiving,
    Archived,
    Restoring,
    PendingBuild,
    BuildingSnapshot,
    BuildFailed,
    Resizing,
}

/// The kind of start, which determines the state shown while a sandbox is starting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StartProgress {
    First,
    Restart,
    /// The sandbox is a fork that does not have its own disk yet.
    Fork,
    /// The sandbox's image has not been built yet.
    Build(BuildProgress),
    /// The sandbox is being restored from an archive.
    FromArchive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum BuildProgress {
    Waiting,
    Building,
}

impl SandboxState {
    /// Maps the desired state and the owner's reported phase to a public state. A pending change maps to a
    /// transitional state, so that a polling client never mistakes the old state for the result.
    pub fn from_phase(desired: Desired, phase: &Phase, start: StartProgress) -> SandboxState {
        use SandboxState::*;
        let starting_state = match start {
            StartProgress::First => Creating,
            StartProgress::Restart => Starting,
            StartProgress::Fork => Forking,
            StartProgress::Build(BuildProgress::Waiting) => PendingBuild,
            StartProgress::Build(BuildProgress::Building) => BuildingSnapshot,
            StartProgress::FromArchive => Restoring,
        };
        match (desired, phase) {
            (Desired::Deleted, Phase::Stopped | Phase::Archived) => Destroyed,
            (Desired::Deleted, _) => Destroying,
            (_, Phase::Failed { .. }) if matches!(start, StartProgress::Build(_)) => BuildFailed,
            (_, Phase::Failed { .. } | Phase::Lost) => Error,
            (Desired::Running | Desired::Stopped, Phase::Stopping) => Stopping,
            (Desired::Running, Phase::Pending | Phase::Starting) => starting_state,
            (Desired::Running, Phase::Running) => Started,
            (Desired::Running, Phase::Stopped) => Starting,
            (Desired::Running, Phase::Pausing | Phase::Paused | Phase::Resuming) => Resuming,
            (Desired::Archived, Phase::Archived) => Archived,
            (Desired::Archived, _) => Archiving,
            (Desired::Running, Phase::Archiving | Phase::Archived) => Restoring,
            (Desired::Stopped, Phase::Stopped) => Stopped,
            (
                Desired::Stopped,
                Phase::Pending
                | Phase::Starting
                | Phase::Running
                | Phase::Pausing
                | Phase::Paused
                | Phase::Resuming
                | Phase::Archiving
                | Phase::Archived,
            ) => Stopping,
            (Desired::Paused, Phase::Paused) => Paused,
            // A sandbox that has stopped cannot be paused. Its owner is about to report that.
            (
                Desired::Paused,
                Phase::Pending
                | Phase::Starting
                | Phase::Running
                | Phase::Pausing
                | Phase::Resuming
                | Phase::Stopping
                | Phase::Stopped
                | Phase::Archiving
                | Phase::Archived,
            ) => Pausing,
        }
    }

    pub fn name(self) -> &'static str {
        match self {
            SandboxState::Creating => "creating",
            SandboxState::Starting => "starting",
            SandboxState::Started => "started",
            SandboxState::Stopping => "stopping",
            SandboxState::Stopped => "stopped",
            SandboxState::Error => "error",
            SandboxState::Destroying => "destroying",
            SandboxState::Destroyed => "destroyed",
            SandboxState::Pausing => "pausing",
            SandboxState::Paused => "paused",
            SandboxState::Resuming => "resuming",
            SandboxState::Snapshotting => "snapshotting",
            SandboxState::Forking => "forking",
            SandboxState::Archiving => "archiving",
            SandboxState::Archived => "archived",
            SandboxState::Restoring => "restoring",
            SandboxState::PendingBuild => "pending_build",
            SandboxState::BuildingSnapshot => "building_snapshot",
            SandboxState::BuildFailed => "build_failed",
            SandboxState::Resizing => "resizing",
        }
    }

    /// All state names of the public API. Includes states that Atoll never uses, because filters may name
    /// them.
    pub const NAMES: [&'static str; 22] = [
        "creating",
        "restoring",
        "destroyed",
        "destroying",
        "started",
        "stopped",
        "starting",
        "stopping",
        "error",
        "build_failed",
        "pending_build",
        "building_snapshot",
        "unknown",
        "pulling_snapshot",
        "archived",
        "archiving",
        "resizing",
        "snapshotting",
        "forking",
        "pausing",
        "paused",
        "resuming",
    ];
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum SandboxDesiredState {
    Started,
    Stopped,
    Destroyed,
    Paused,
    Archived,
}

impl From<Desired> for SandboxDesiredState {
    fn from(desired: Desired) -> Self {
        match desired {
            Desired::Running => SandboxDesiredState::Started,
            Desired::Stopped => SandboxDesiredState::Stopped,
            Desired::Deleted => SandboxDesiredState::Destroyed,
            Desired::Paused => SandboxDesiredState::Paused,
            Desired::Archived => SandboxDesiredState::Archived,
        }
    }
}

/// A request to create a sandbox. The types are permissive, so that validation can report precise errors.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateSandbox {
    /// Unique within the organization. Defaults to the sandbox's ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The snapshot's name or ID. Defaults to the cluster's default snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub env: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_block_all: Option<bool>,
    /// Up to ten comma-separated IPv4 networks. An empty string allows none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_allow_list: Option<String>,
    /// Up to ten comma-separated host names or `*.` wildcards. An empty string allows none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain_allow_list: Option<String>,
    /// Sets `HTTPS_PROXY` and related variables. Cannot be combined with an allow list or secrets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_proxy_url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub egress_policy: Option<crate::EgressPolicyDto>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub otel_endpoint_override: Option<String>,
    /// The region. Defaults to the region of the receiving node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub kvm: Option<bool>,
    /// Whole CPUs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu: Option<i64>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu: Option<i64>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Vec<String>>)]
    pub gpu_type: Option<serde_json::Value>,
    /// Not supported yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub spot: Option<bool>,
    /// GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory: Option<i64>,
    /// GiB.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk: Option<i64>,
    /// An alternative to `cpu`. The list must have one element.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cpu_per_node: Option<Vec<i64>>,
    /// An alternative to `memory`. The list must have one element.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub memory_per_node: Option<Vec<i64>>,
    /// An alternative to `disk`. The list must have one element.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub disk_per_node: Option<Vec<i64>>,
    /// Minutes. 0 disables auto-stop.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_stop_interval: Option<i64>,
    /// Minutes. 0 disables auto-pause.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_pause_interval: Option<i64>,
    /// Minutes. 0 selects the maximum.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_archive_interval: Option<i64>,
    /// Minutes. A negative value disables auto-delete, and 0 deletes the sandbox as soon as it stops.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub auto_delete_interval: Option<i64>,
    /// Minutes from creation until the sandbox is deleted, regardless of activity. 0 disables this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_minutes: Option<i64>,
    /// Minutes to wait for capacity. Defaults to the organization's setting. Cannot be combined with `linkedSandbox`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub queue_timeout: Option<i64>,
    /// The volumes to mount. The sandbox is placed on their node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub volumes: Option<Vec<SandboxVolume>>,
    /// An image to build instead of using a snapshot. An identical earlier build is reused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub build_info: Option<CreateBuildInfo>,
    /// The ID or name of a running sandbox with which to share a node and a private network. Linked sandboxes reach
    /// each other by name or ID, and are deleted when that sandbox stops. Requires `autoDeleteInterval` 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub linked_sandbox: Option<String>,
    /// Each entry maps an environment variable to a secret name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub secrets: Option<Vec<BTreeMap<String, String>>>,
    /// `restart` (the default) fails over to another node, and `keep` waits for the node to return. Sets the
    /// label `atoll/on-node-loss`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_node_loss: Option<String>,
    /// The behavior during a network partition: `fence` (the default) or `keep-running`. Sets the label
    /// `atoll/on-partition`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub on_partition: Option<String>,
    /// Seconds between checkpoints of a modified disk, or 0 to checkpoint only on stop. Sets the label
    /// `atoll/checkpoint-interval`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_interval: Option<i64>,
    /// The number of disk replicas on other nodes. Sets the label `atoll/copies`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SandboxVolume {
    /// The volume's ID or name.
    #[schema(required)]
    pub volume_id: String,
    #[schema(required)]
    pub mount_path: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub subpath: Option<String>,
    /// Mounts the volume read-only in this sandbox. Other sandboxes can still write to it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateBuildInfo {
    pub dockerfile_content: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context_hashes: Option<Vec<String>>,
}

/// A sandbox's new egress rules. Omitted fields stay unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct UpdateSandboxNetworkSettings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_block_all: Option<bool>,
    /// Same format as in `CreateSandbox`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub network_allow_list: Option<String>,
    /// Same format as in `CreateSandbox`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub domain_allow_list: Option<String>,
    /// Same format as in `CreateSandbox`. An empty string removes the proxy. Applies only to new processes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outbound_proxy_url: Option<String>,
}

/// A request to save a sandbox's disk as a snapshot.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateSandboxSnapshot {
    pub name: String,
    /// Not supported, because snapshots contain only files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub include_memory: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ForkSandbox {
    /// Unique within the organization. Defaults to the fork's ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// The complete set of a sandbox's secrets.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpdateSandboxSecrets {
    /// Same format as in `CreateSandbox`.
    pub secrets: Vec<BTreeMap<String, String>>,
}

/// The complete set of a sandbox's labels.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxLabels {
    pub labels: BTreeMap<String, String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct PortPreviewUrl {
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub url: String,
    /// The value for the `X-Daytona-Preview-Token` header.
    pub token: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SignedPortPreviewUrl {
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub port: u16,
    pub token: String,
    /// Grants access to the port until it expires.
    pub url: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SshAccessDto {
    pub id: uuid::Uuid,
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub token: String,
    pub expires_at: Timestamp,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The full command line. Clients split it at spaces and run it.
    pub ssh_command: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SshAccessValidationDto {
    pub valid: bool,
    /// Empty when the token is not valid.
    pub sandbox_id: String,
}

/// A sandbox's resource usage, with one series per metric.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MetricsResponse {
    pub series: Vec<MetricSeries>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MetricSeries {
    pub metric_name: String,
    pub data_points: Vec<MetricDataPoint>,
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
pub struct MetricDataPoint {
    pub timestamp: Timestamp,
    pub value: f64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ToolboxProxyUrl {
    pub url: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_desired_state_and_phase_has_a_public_state() {
        use SandboxState::*;
        let failed = Phase::Failed { reason: "x".into() };
        // Columns: the phase, then the expected state for desired Running (first start, restart), Stopped,
        // Paused, Archived and Deleted.
        for (phase, first, restart, stopped, paused, archived, deleted) in [
            (Phase::Pending, Creating, Starting, Stopping, Pausing, Archiving, Destroying),
            (Phase::Starting, Creating, Starting, Stopping, Pausing, Archiving, Destroying),
            (Phase::Running, Started, Started, Stopping, Pausing, Archiving, Destroying),
            (Phase::Stopping, Stopping, Stopping, Stopping, Pausing, Archiving, Destroying),
            (Phase::Stopped, Starting, Starting, Stopped, Pausing, Archiving, Destroyed),
            (failed, Error, Error, Error, Error, Error, Destroying),
            (Phase::Lost, Error, Error, Error, Error, Error, Destroying),
            (Phase::Pausing, Resuming, Resuming, Stopping, Pausing, Archiving, Destroying),
            (Phase::Paused, Resuming, Resuming, Stopping, Paused, Archiving, Destroying),
            (Phase::Resuming, Resuming, Resuming, Stopping, Pausing, Archiving, Destroying),
            (Phase::Archiving, Restoring, Restoring, Stopping, Pausing, Archiving, Destroying),
            (Phase::Archived, Restoring, Restoring, Stopping, Pausing, Archived, Destroyed),
        ] {
            let state_for = |desired, start| SandboxState::from_phase(desired, &phase, start);
            assert_eq!(state_for(Desired::Running, StartProgress::First), first, "{phase:?}");
            assert_eq!(state_for(Desired::Running, StartProgress::Restart), restart, "{phase:?}");
            for start in [StartProgress::First, StartProgress::Restart] {
                assert_eq!(state_for(Desired::Stopped, start), stopped, "{phase:?}");
                assert_eq!(state_for(Desired::Paused, start), paused, "{phase:?}");
                assert_eq!(state_for(Desired::Archived, start), archived, "{phase:?}");
                assert_eq!(state_for(Desired::Deleted, start), deleted, "{phase:?}");
            }
        }
    }

    #[test]
    fn starting_state_depends_on_start_kind() {
        for phase in [Phase::Pending, Phase::Starting] {
            let state_for = |start| SandboxState::from_phase(Desired::Running, &phase, start);
            assert_eq!(state_for(StartProgress::Fork), SandboxState::Forking);
            assert_eq!(state_for(StartProgress::FromArchive), SandboxState::Restoring);
            assert_eq!(state_for(StartProgress::Build(BuildProgress::Waiting)), SandboxState::PendingBuild);
            assert_eq!(
                state_for(StartProgress::Build(BuildProgress::Building)),
                SandboxState::BuildingSnapshot
            );
        }
        let failed = Phase::Failed { reason: "x".into() };
        let start = StartProgress::Build(BuildProgress::Building);
        assert_eq!(SandboxState::from_phase(Desired::Running, &failed, start), SandboxState::BuildFailed);
    }

    #[test]
    fn state_serializes_to_public_name() {
        use SandboxState::*;
        for state in [
            Creating,
            Starting,
            Started,
            Stopping,
            Stopped,
            Error,
            Destroying,
            Destroyed,
            Pausing,
            Paused,
            Resuming,
            Snapshotting,
            Forking,
            Archiving,
            Archived,
            Restoring,
            PendingBuild,
            BuildingSnapshot,
            BuildFailed,
            Resizing,
        ] {
            assert_eq!(serde_json::to_value(state).unwrap(), state.name());
            assert!(SandboxState::NAMES.contains(&state.name()));
        }
    }
}
