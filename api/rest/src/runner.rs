//! Nodes, which the public API calls runners.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct Runner {
    pub id: String,
    pub name: String,
    pub region: String,
    pub state: RunnerState,
    /// Whether the node is cordoned.
    pub unschedulable: bool,
    pub api_url: String,
    /// The node's capacity. Memory and disk are in GiB.
    pub cpu: u32,
    pub memory: u32,
    pub disk: u32,
    /// The usage fields are null if the node's region is unreachable.
    pub current_cpu_usage_percentage: Option<u32>,
    pub current_allocated_cpu: Option<u64>,
    #[serde(rename = "currentAllocatedMemoryGiB")]
    pub current_allocated_memory_gib: Option<u64>,
    #[serde(rename = "currentAllocatedDiskGiB")]
    pub current_allocated_disk_gib: Option<u64>,
    /// The node's zone, if it has one.
    pub tags: Vec<String>,
    /// When the node joined. `updatedAt` has the same value.
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    /// The node's feature version, as in `/cluster`.
    pub version: String,
    pub api_version: String,
    /// Always `container`.
    pub runner_class: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum RunnerState {
    Ready,
    Unresponsive,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RunnerScheduling {
    pub unschedulable: bool,
}
