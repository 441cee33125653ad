//! Requests that create, copy or change a sandbox.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::SandboxVolume;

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
    /// The ID of the node to start on, for administrators who test a node. The sandbox can still move later. Cannot
    /// be combined with `linkedSandbox`, `queueTimeout`, or a volume that is not mounted as a version.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub node_id: Option<String>,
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
    /// Seconds between restore points of a modified disk, or 0 for no periodic ones. Sets the label
    /// `atoll/checkpoint-interval`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_interval: Option<i64>,
    /// The number of disk replicas on other nodes. Sets the label `atoll/copies`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub copies: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateBuildInfo {
    pub dockerfile_content: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub context_hashes: Option<Vec<String>>,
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
    /// Also saves the running processes, which new sandboxes then resume. Requires gVisor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub include_memory: Option<bool>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct ForkSandbox {
    /// Unique within the organization. Defaults to the fork's ID.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The fork's region. Defaults to the parent's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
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

/// A change to individual labels of a sandbox. Unknown fields are rejected.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct UpdateSandboxLabels {
    /// Labels to add or overwrite.
    #[serde(default)]
    pub set: BTreeMap<String, String>,
    /// Keys to remove, if they exist.
    #[serde(default)]
    pub remove: Vec<String>,
}
