//! Failovers and replication.

use atoll_api::ids::NodeId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// A restart on another node. Changes made after `checkpointCreatedAt` are lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Failover {
    pub at: Timestamp,
    /// The image of the restore point that the sandbox restarted from.
    pub checkpoint: String,
    pub checkpoint_created_at: Timestamp,
}

/// An object that has fewer replicas than it should.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UnderReplicatedObject {
    pub kind: ObjectKind,
    pub name: String,
    /// The image that stores the object. Its path starts with the organization's id.
    pub image: String,
    /// The reachable nodes that have a complete replica.
    #[schema(value_type = Vec<String>)]
    pub nodes: Vec<NodeId>,
    pub desired_replicas: usize,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    Sandbox,
    Volume,
    Archive,
    Snapshot,
    Image,
}

impl ObjectKind {
    pub fn name(self) -> &'static str {
        match self {
            ObjectKind::Sandbox => "sandbox",
            ObjectKind::Volume => "volume",
            ObjectKind::Archive => "archive",
            ObjectKind::Snapshot => "snapshot",
            ObjectKind::Image => "image",
        }
    }
}

/// The result of counting the replicas of every stored object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct ReplicationStatus {
    /// The number of objects that have fewer replicas than they should.
    pub under_replicated: usize,
    /// How many of those objects have no reachable replica.
    pub unavailable: usize,
    /// Up to 1,000 of the objects, those with the fewest replicas first.
    pub objects: Vec<UnderReplicatedObject>,
    /// The regions whose sandboxes, volumes and archives could not be checked.
    pub unreachable_regions: Vec<String>,
    /// The number of sandboxes and volumes that would lose data if the node in question were removed now. Without such
    /// a node, this counts those of all nodes that are down.
    pub at_risk: usize,
    /// Up to 1,000 of those sandboxes and volumes, those that would lose everything first.
    pub disks_at_risk: Vec<DiskAtRisk>,
    /// A summary of the problems, critical ones first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<crate::ClusterWarning>,
}

/// A sandbox or volume whose node may have the only copy of some of its data.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct DiskAtRisk {
    pub kind: ObjectKind,
    pub name: String,
    #[schema(value_type = String)]
    pub node: NodeId,
    /// The time of the restore point that it would restart from. Absent if it could never start again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub checkpoint_created_at: Option<Timestamp>,
}
