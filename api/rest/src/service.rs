//! Client configuration, health and cluster status.

use std::collections::BTreeMap;
use std::fmt;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::isolation::{Isolation, IsolationSet};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// The configuration that clients can read without a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DaytonaConfiguration {
    pub version: String,
    pub oidc: OidcConfig,
    pub linked_accounts_enabled: bool,
    pub announcements: BTreeMap<String, Announcement>,
    /// A URL template with `{{PORT}}` and `{{sandboxId}}` placeholders.
    pub proxy_template_url: String,
    pub proxy_toolbox_url: String,
    pub default_snapshot: String,
    pub dashboard_url: String,
    /// Minutes.
    pub max_auto_archive_interval: u32,
    // The misspelling matches the public API.
    #[serde(rename = "maintananceMode")]
    pub maintenance_mode: bool,
    pub environment: String,
    /// A command template with a `{{TOKEN}}` placeholder.
    pub ssh_gateway_command: String,
    pub ssh_gateway_host: String,
    pub ssh_gateway_port: u16,
    /// OpenSSH public key lines: type and base64.
    pub ssh_gateway_host_keys: Vec<String>,
    /// `SHA256:…`, in the same order.
    pub ssh_gateway_host_key_fingerprints: Vec<String>,
    /// The cluster's CA certificate, as PEM. Trust it only if the connection is secure or its fingerprint is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_certificate: Option<String>,
    /// An opaque value that changes with the addresses of the nodes, which `/cluster` lists.
    pub nodes_digest: String,
    /// The URL of the cluster's domain, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_url: Option<String>,
    /// The API URL of each region. Present only if the request's host resolves to several regions.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub region_api_urls: BTreeMap<String, String>,
    /// The hosts that reach a region's sandboxes more directly than `sshGatewayHost`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub region_ssh_hosts: BTreeMap<String, String>,
}

/// The identity provider. The fields are empty if the cluster has none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct OidcConfig {
    pub issuer: String,
    pub client_id: String,
    pub audience: String,
    pub provider: String,
    /// The scopes that the dashboard requests.
    pub scope: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Announcement {
    pub text: String,
}

/// The node's health. Each component appears in `details`, and in `info` if it is up or `error` if it is down.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Health {
    /// `ok` or `error`.
    pub status: String,
    pub info: BTreeMap<String, HealthIndicator>,
    pub error: BTreeMap<String, HealthIndicator>,
    pub details: BTreeMap<String, HealthIndicator>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HealthIndicator {
    /// `up` or `down`.
    pub status: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The nodes and Raft groups that the responding node knows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Cluster {
    pub cluster_id: uuid::Uuid,
    pub nodes: Vec<ClusterNode>,
    pub groups: Vec<ClusterGroup>,
    /// The feature version in use: the lowest of all nodes, or the held version.
    pub version: u32,
    /// Whether an upgrade hold is active, so that nodes can be downgraded.
    pub held: bool,
    /// Names of the nodes that a new CA waits for. Empty unless the CA is being replaced.
    pub ca_awaits: Vec<String>,
    /// The isolation level of new sandboxes that have no `atoll/isolation` label.
    pub default_isolation: Isolation,
    /// The weakest level that the label can select. Omitted if that is the default level.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub min_isolation: Option<Isolation>,
    /// The state of scheduled backups. Omitted without a schedule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<crate::BackupHealth>,
    /// Round-trip times within and between regions. Pairs without an open connection are omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub latencies: Vec<RegionLatency>,
    /// The links between regions that are down, as seen from each region that responds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub broken_links: Vec<BrokenLink>,
    /// The problems of nodes, regions and Raft groups, critical ones first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<ClusterWarning>,
}

/// A request to change the cluster's default isolation level.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct DefaultIsolation {
    pub isolation: Isolation,
    /// The weakest level that the label `atoll/isolation` can select. Default: `isolation`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub minimum: Option<Isolation>,
}

/// A problem that needs an operator's attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterWarning {
    pub severity: Severity,
    pub title: String,
    pub advice: String,
    /// The page under `/docs/` that explains the remedy.
    pub page: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = ClusterWarningSeverity)]
pub enum Severity {
    Critical,
    Warning,
}

/// A link on which a node of one region reaches no node of another region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BrokenLink {
    pub from: String,
    pub to: String,
}

/// The lowest round-trip time from one node of a region to the nodes of the same or another region.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct RegionLatency {
    pub from: String,
    pub to: String,
    pub round_trip_micros: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterNode {
    #[schema(value_type = String)]
    pub id: NodeId,
    pub name: String,
    pub region: String,
    #[schema(required = true)]
    pub zone: Option<String>,
    pub health: NodeHealth,
    /// The highest feature version that the node supports.
    pub version: u32,
    /// The number of sandboxes placed on the node.
    pub sandboxes: u32,
    /// The number of volumes placed on the node. Absent if its region is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volumes: Option<u32>,
    /// The strongest isolation that the node offers, apart from `vm`. Absent if its region is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub isolation: Option<Isolation>,
    /// Whether the node offers the isolation level `vm`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub vm: bool,
    /// Shown only to administrators. Absent if the node's region is unreachable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub load: Option<NodeLoad>,
    /// Base URLs as clients see them.
    pub http: String,
    #[schema(required = true)]
    pub https: Option<String>,
    /// `host:port`.
    pub ssh: String,
    /// `host:port`, UDP.
    pub mesh: String,
    /// Whether this node sent the response.
    #[serde(rename = "self")]
    pub is_self: bool,
}

impl ClusterNode {
    /// Returns why the node receives no new sandboxes although it is up and not cordoned.
    pub fn fault(&self) -> Option<&str> {
        self.load.as_ref()?.fault.as_deref()
    }

    /// Returns whether the node is known not to offer the isolation level.
    pub fn lacks(&self, level: Isolation) -> bool {
        self.isolation.is_some_and(|strongest| !IsolationSet::of_node(strongest, self.vm).contains(level))
    }

    /// Returns the strongest isolation level that the node offers, if its region is reachable.
    pub fn strongest_isolation(&self) -> Option<Isolation> {
        IsolationSet::of_node(self.isolation?, self.vm).levels().last()
    }

    /// Returns whether the node accepts new sandboxes.
    pub fn is_ready(&self) -> bool {
        self.health == NodeHealth::Ready && self.fault().is_none()
    }
}

/// A node's health, which is `unknown` if its region is unreachable or has no quorum. Later releases may add values,
/// which clients should treat as `unknown`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum NodeHealth {
    Ready,
    Cordoned,
    Down,
    #[default]
    #[serde(other)]
    Unknown,
}

impl NodeHealth {
    pub fn name(self) -> &'static str {
        match self {
            NodeHealth::Ready => "ready",
            NodeHealth::Cordoned => "cordoned",
            NodeHealth::Down => "down",
            NodeHealth::Unknown => "unknown",
        }
    }

    /// Returns whether the node is known to be running. A node that is not up is not necessarily down.
    pub fn is_up(self) -> bool {
        matches!(self, NodeHealth::Ready | NodeHealth::Cordoned)
    }
}

impl fmt::Display for NodeHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct NodeLoad {
    pub cpu: Allocation,
    pub memory_gib: Allocation,
    pub disk_gib: Allocation,
    /// The one-minute load average as a percentage of the host's CPUs, capped at 100.
    pub busy_percent: u32,
    /// Why the node receives no new sandboxes despite being `ready`.
    #[schema(required = true)]
    pub fault: Option<String>,
    /// Absent if the node has not reported it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<HostResources>,
}

/// The CPUs and memory of a node's machine, without overcommit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct HostResources {
    pub cpus: u32,
    pub memory_mib: u64,
    /// Memory in use by all processes, excluding reclaimable caches.
    pub memory_used_mib: u64,
}

/// A node's allocated and total capacity for one resource.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Allocation {
    pub allocated: u64,
    pub total: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterGroup {
    pub name: String,
    #[schema(required = true, value_type = Option<String>)]
    pub leader: Option<NodeId>,
    pub term: u64,
    #[schema(value_type = Vec<String>)]
    pub voters: Vec<NodeId>,
    #[schema(value_type = Vec<String>)]
    pub learners: Vec<NodeId>,
    #[schema(required = true)]
    pub last_applied: Option<u64>,
}

/// A request for a join token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateJoinToken {
    /// The lifetime, from 1 to 604800. Defaults to an hour.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ttl_seconds: Option<i64>,
    /// The number of nodes that can join, from 1 to 1000. Defaults to 1.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub uses: Option<i64>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct DrainNode {
    /// Counts the sandboxes without moving any.
    pub dry_run: bool,
    /// Keeps a gVisor sandbox on its node if its memory cannot be transferred, instead of moving only its files.
    pub strict: bool,
}

/// One step of draining a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DrainStep {
    /// The sandbox that was moved. Absent if none was left.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub moved: Option<MovedSandbox>,
    /// Running or paused sandboxes and volumes that can still be moved.
    pub left: u32,
    /// How many of `left` are volumes.
    pub volumes_left: u32,
    /// Running sandboxes that cannot be moved, excluding volumes and warm pool members.
    pub staying: u32,
    /// Up to 100 active sandboxes and volumes that cannot be moved, each described with its name and the reason.
    pub unmovable: Vec<String>,
    /// Up to 100 sandboxes that will move without their processes, each described with its name and the reason.
    pub restarting: Vec<String>,
    /// Sandboxes, running or not, whose disk has no replica on another node.
    pub only_here: u32,
    /// The names of up to 100 of those sandboxes.
    pub only_here_names: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct MovedSandbox {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    /// The ID of the destination node.
    pub runner_id: String,
    /// How long the sandbox was unavailable.
    pub interruption_ms: u64,
    /// The moved sandboxes that have unexpectedly lost their processes, each described with its name and the reason.
    pub restarted: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct JoinToken {
    pub token: String,
    pub expires_at: Timestamp,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::NodeHealth::{self, Cordoned, Down, Ready, Unknown};

    #[test]
    fn health_is_encoded_as_its_name() {
        for (health, name) in [(Ready, "ready"), (Cordoned, "cordoned"), (Down, "down"), (Unknown, "unknown")]
        {
            assert_eq!((json!(health), health.name()), (json!(name), name));
            assert_eq!(from_value::<NodeHealth>(json!(name)).unwrap(), health);
        }
    }

    #[test]
    fn health_from_a_later_release_is_unknown() {
        assert_eq!(from_value::<NodeHealth>(json!("rebooting")).unwrap(), Unknown);
    }
}
