//! Volumes.

use std::collections::BTreeMap;
use std::fmt;

use atoll_api::ids::{OrganizationId, SandboxId};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct CreateVolume {
    pub name: String,
    /// How much it can hold, in GiB. An addition of Atoll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<i64>,
    /// Those that say how it outlives its node, as for a sandbox. An addition of Atoll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// Mount this bucket instead of a folder of a node. An addition of Atoll.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<VolumeBucket>,
}

/// A bucket of an S3-compatible service, or the part of it below a prefix.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeBucket {
    /// `https://host` or `http://host:port`. Default: Amazon's for the region.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// Default: `us-east-1`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub region: Option<String>,
    pub bucket: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub read_only: Option<bool>,
    /// Never shown again, like the other.
    pub access_key_id: String,
    pub secret_access_key: String,
}

impl fmt::Debug for VolumeBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeBucket").field("bucket", &self.bucket).finish_non_exhaustive()
    }
}

/// The bucket that a volume stands for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketOfVolume {
    pub endpoint: String,
    pub region: String,
    pub bucket: String,
    pub prefix: String,
    pub read_only: bool,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeDto {
    #[schema(value_type = String)]
    pub id: SandboxId,
    pub name: String,
    #[schema(value_type = String)]
    pub organization_id: OrganizationId,
    pub state: VolumeState,
    pub created_at: Timestamp,
    pub updated_at: Timestamp,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_used_at: Option<Timestamp>,
    #[schema(required)]
    pub error_reason: Option<String>,
    /// How much it can hold, in GiB; 0 for a bucket. An addition of Atoll, like all below.
    pub size: u32,
    /// Absent while its node does not answer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// Its region; empty for a bucket, which is on no node.
    pub target: String,
    /// The node that has it.
    pub runner_id: String,
    /// When its files were last copied to another node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_created_at: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<BucketOfVolume>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum VolumeState {
    Creating,
    Ready,
    PendingCreate,
    PendingDelete,
    Deleting,
    Deleted,
    Error,
}
