//! Sandbox types of the public API.

use std::collections::BTreeMap;

use atoll_api::idle::AwakeReason;
use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::isolation::Isolation;
use atoll_api::termination::ErrorCause;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Failover;
use crate::{BuildInfo, Timestamp};

mod access;
mod listing;
mod metrics;
mod requests;
mod state;

pub use access::{
    PortPreviewUrl, SignedPortPreviewUrl, SshAccessDto, SshAccessValidationDto, SshTokenInfo, ToolboxProxyUrl,
};
pub use listing::{ListSandboxesResponse, PaginatedSandboxes, SandboxListItem};
pub use metrics::{MetricDataPoint, MetricSeries, MetricsResponse};
pub use requests::{
    CreateBuildInfo, CreateSandbox, CreateSandboxSnapshot, ForkSandbox, ResizeSandbox, SandboxLabels,
    UpdateSandboxLabels, UpdateSandboxNetworkSettings, UpdateSandboxSecrets,
};
pub use state::{BuildProgress, SandboxDesiredState, SandboxState, StartProgress};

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
    pub error_cause: Option<ErrorCause>,
    /// True while the sandbox is running but its daemon does not respond. Stop and start the sandbox to recover.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unresponsive: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_termination: Option<crate::SandboxTermination>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub recoverable: Option<bool>,
    /// The warm pool that the sandbox was claimed from.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warm_pool_id: Option<uuid::Uuid>,
    /// The state of the restore point or archive: `None`, `InProgress`, `Completed` or `Error`.
    pub backup_state: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_created_at: Option<Timestamp>,
    /// How many nodes hold the last backup.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_copies: Option<u32>,
    /// The size of the changes in the restore point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_bytes: Option<u64>,
    /// Why the disk cannot be saved. The other backup fields then describe the last restore point.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_error_reason: Option<String>,
    /// The latest restart from a restore point after the loss of a node.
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
    /// The kind of the last activity, while a sandbox with the label `atoll/pause-after-idle` runs. An Atoll extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub awake_reason: Option<AwakeReason>,
    pub sandbox_class: String,
    /// The isolation level at which the sandbox runs. An Atoll extension.
    pub isolation: Isolation,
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

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct SandboxVolume {
    /// The volume's ID or name. Append `@latest` to mount a read-only version on any node.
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
