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
    /// The capacity in GiB. An Atoll extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size: Option<i64>,
    /// Failover labels, as for a sandbox. An Atoll extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub labels: Option<BTreeMap<String, String>>,
    /// Backs the volume with this bucket. An Atoll extension.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bucket: Option<VolumeBucket>,
}

/// A bucket of an S3-compatible service, or the part of it below a prefix.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct VolumeBucket {
    /// `https://host` or `http://host:port`. Defaults to the AWS endpoint for the region.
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
    /// The API never returns the key ID or the secret key.
    pub access_key_id: String,
    pub secret_access_key: String,
}

impl fmt::Debug for VolumeBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("VolumeBucket").field("bucket", &self.bucket).finish_non_exhaustive()
    }
}

/// The bucket that backs a volume.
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
    /// The capacity in GiB, or 0 for a bucket. This and the following fields are Atoll extensions.
    pub size: u32,
    /// Absent while the volume's node is unreachable.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub used_bytes: Option<u64>,
    /// The volume's region. Empty for a bucket, which is not stored on a node.
    pub target: String,
    /// The node that stores the volume.
    pub runner_id: String,
    /// When the volume was last replicated to another node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup_created_at: Option<Timestamp>,
    /// The last time that the volume restarted from a restore point because its node was lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_failover: Option<crate::Failover>,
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
