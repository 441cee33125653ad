//! S3-compatible buckets that sandboxes mount like volumes. Their credentials are sealed with the cluster
//! secret.

use std::fmt;

use atoll_api::buckets::Endpoint;
use atoll_api::egress::EgressPolicy;
use atoll_api::ids::{OrganizationId, SandboxId};
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState};
use crate::state::outbox::{BucketChange, Event};

pub const BUCKETS_PER_ORGANIZATION_MAX: usize = 100;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketRecord {
    pub organization_id: OrganizationId,
    /// The name in Atoll, unique within the organization.
    pub name: String,
    pub endpoint: Endpoint,
    pub region: String,
    /// The bucket's name in the storage service.
    pub bucket: String,
    /// Key prefix without leading or trailing slashes. Empty for the whole bucket.
    pub prefix: String,
    pub read_only: bool,
    /// The access key ID and secret, sealed with a label that includes the bucket's ID.
    pub sealed_key: Vec<u8>,
    pub created_at_ms: u64,
}

enum Change {
    Created,
    Deleted { at_ms: u64 },
}

impl BucketRecord {
    /// The bucket client runs outside the sandbox's firewall, so the state never holds a bucket together with a
    /// policy that denies its endpoint.
    pub(super) fn check_egress(&self, policy: &EgressPolicy) -> ApplyResult {
        policy
            .check_host(&self.endpoint.host, None)
            .map_err(|reason| ClusterRejection::BucketEgressDenied { name: self.name.clone(), reason })
    }
}

impl fmt::Debug for BucketRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BucketRecord")
            .field("name", &self.name)
            .field("endpoint", &self.endpoint.to_string())
            .field("bucket", &self.bucket)
            .finish_non_exhaustive()
    }
}

impl ClusterState {
    /// Creates or replaces a bucket. Its organization cannot change.
    pub(super) fn put_bucket(&mut self, bucket_id: SandboxId, bucket: BucketRecord) -> ApplyResult {
        let policy = self.egress_policy(bucket.organization_id).map_err(|_| ClusterRejection::NotFound)?;
        bucket.check_egress(&policy)?;
        let existing = self.buckets.get(&bucket_id);
        if existing.is_some_and(|existing| existing.organization_id != bucket.organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let has_same_name =
            |(id, other): (&SandboxId, &BucketRecord)| *id != bucket_id && other.name == bucket.name;
        if self.buckets_of(bucket.organization_id).any(has_same_name) {
            return Err(ClusterRejection::BucketNameTaken(bucket.name));
        }
        if existing.is_none()
            && self.buckets_of(bucket.organization_id).count() >= BUCKETS_PER_ORGANIZATION_MAX
        {
            return Err(ClusterRejection::TooManyBuckets(BUCKETS_PER_ORGANIZATION_MAX as u64));
        }
        if existing.is_none() {
            self.emit_bucket_event(bucket_id, &bucket, Change::Created);
        }
        self.buckets.insert(bucket_id, bucket);
        Ok(())
    }

    /// Deletes the bucket, if it exists.
    pub(super) fn delete_bucket(
        &mut self,
        bucket_id: SandboxId,
        organization_id: OrganizationId,
        now_ms: Option<u64>,
    ) -> ApplyResult {
        if self.buckets.get(&bucket_id).is_some_and(|existing| existing.organization_id == organization_id)
            && let Some(bucket) = self.buckets.remove(&bucket_id)
        {
            self.emit_bucket_event(bucket_id, &bucket, Change::Deleted { at_ms: now_ms.unwrap_or_default() });
        }
        Ok(())
    }

    /// Emits a webhook event for the change.
    fn emit_bucket_event(&mut self, bucket_id: SandboxId, bucket: &BucketRecord, change: Change) {
        let (exists, at_ms) = match change {
            Change::Created => (true, bucket.created_at_ms),
            Change::Deleted { at_ms } => (false, at_ms.max(bucket.created_at_ms)),
        };
        let (name, created_at_ms) = (bucket.name.clone(), bucket.created_at_ms);
        let event = Event::Bucket(BucketChange { bucket_id, name, created_at_ms, exists });
        self.outbox.push(bucket.organization_id, at_ms, event);
    }

    pub fn buckets_of(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (&SandboxId, &BucketRecord)> {
        self.buckets.iter().filter(move |(_, bucket)| bucket.organization_id == organization_id)
    }
}
