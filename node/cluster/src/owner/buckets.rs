//! Provides the runner with credentials for bucket mounts.

use std::sync::Arc;

use atoll_api::buckets::{BucketAccess, BucketMount};
use atoll_api::ids::SandboxId;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::BucketRecord;
use tracing::error;

/// Returns the purpose label that binds a sealed key to its bucket.
pub fn seal_purpose(bucket_id: SandboxId) -> String {
    format!("key of bucket {bucket_id}")
}

pub struct SandboxBuckets {
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
}

impl SandboxBuckets {
    /// Adds credentials to the mounts. A deleted bucket gets none, and a bucket that has not been replicated
    /// here yet gets them later.
    pub(super) fn add_credentials(&self, mounts: &mut [BucketMount]) {
        for BucketMount { mount, access } in mounts {
            let record = self.cluster.read(|state| state.buckets.get(&mount.volume).cloned());
            *access = record.and_then(|record| self.access(mount.volume, record));
        }
    }

    fn access(&self, bucket_id: SandboxId, record: BucketRecord) -> Option<BucketAccess> {
        let key = self.secrets.current().unseal(&seal_purpose(bucket_id), &record.sealed_key).ok();
        let key = key.and_then(|key| serde_json::from_slice(&key).ok());
        let Some((access_key_id, secret_access_key)) = key else {
            error!(%bucket_id, bucket = record.bucket, "cannot decrypt a bucket's key; recreate the volume");
            return None;
        };
        let BucketRecord { endpoint, region, bucket, prefix, read_only, .. } = record;
        Some(BucketAccess { endpoint, region, bucket, prefix, read_only, access_key_id, secret_access_key })
    }
}
