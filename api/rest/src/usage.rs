//! Resource usage in the format of the public analytics API: CPU-seconds and GiB-seconds.

use atoll_api::ids::SandboxId;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// A period during which a sandbox's resources did not change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct UsagePeriod {
    pub start_at: Timestamp,
    /// The current time, if the period has not ended.
    pub end_at: Timestamp,
    /// 0 while the sandbox was stopped or paused. Merged periods have the average.
    pub cpu: u64,
    #[serde(rename = "ramGB")]
    pub ram_gb: u64,
    #[serde(rename = "diskGB")]
    pub disk_gb: u64,
    /// Always 0, because GPUs are not supported.
    pub gpu: u64,
}

/// The usage of one sandbox or volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct SandboxUsage {
    #[schema(value_type = String)]
    pub sandbox_id: SandboxId,
    pub first_start: Timestamp,
    pub last_end: Timestamp,
    #[serde(rename = "totalCPUSeconds")]
    pub total_cpu_seconds: u64,
    #[serde(rename = "totalRAMGBSeconds")]
    pub total_ram_gb_seconds: u64,
    #[serde(rename = "totalDiskGBSeconds")]
    pub total_disk_gb_seconds: u64,
    /// Always 0, because GPUs are not supported.
    #[serde(rename = "totalGPUSeconds")]
    pub total_gpu_seconds: u64,
}

/// The total usage of an organization's sandboxes and volumes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct AggregatedUsage {
    pub sandbox_count: u64,
    /// The start of the first period. Absent if there was no usage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub first_start: Option<Timestamp>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_end: Option<Timestamp>,
    #[serde(rename = "totalCPUSeconds")]
    pub total_cpu_seconds: u64,
    #[serde(rename = "totalRAMGBSeconds")]
    pub total_ram_gb_seconds: u64,
    #[serde(rename = "totalDiskGBSeconds")]
    pub total_disk_gb_seconds: u64,
    /// Always 0, because GPUs are not supported.
    #[serde(rename = "totalGPUSeconds")]
    pub total_gpu_seconds: u64,
}
