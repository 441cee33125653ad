//! Makes a stop, a pause and a delete wait for the files that the sandbox has written to bucket mounts.

use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_cluster::owner::bucket_uploads::{UploadScope, wait_for_uploads};
use atoll_consensus::state::region::{NodeHealth, SandboxRecord};
use tokio::time::{Instant, timeout_at};

use crate::region::RegionHandler;

/// Keeps a whole request within the public API's limit of 30 seconds, unless the sandbox is slow to stop.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(20);

impl RegionHandler {
    /// Waits for the uploads of a sandbox that has stopped writing. Returns a description of what is still at risk.
    pub(super) async fn pending_uploads(&self, record: &SandboxRecord, deadline: Instant) -> Option<String> {
        let volumes = self.buckets_to_await(record)?;
        let timeout = deadline.saturating_duration_since(Instant::now()).min(UPLOAD_TIMEOUT);
        let scope = UploadScope::ClosedFiles(volumes);
        match wait_for_uploads(&*self.claims.link, record.placement.node_id, scope, timeout).await {
            Ok(backlogs) => backlogs.into_iter().map(|(_, text)| text).reduce(|all, next| all + ". " + &next),
            Err(reason) => {
                Some(format!("cannot check that the sandbox's files are in their buckets: {reason}"))
            }
        }
    }

    /// Like [`RegionHandler::pending_uploads`], but first waits until the owner has removed the sandbox.
    pub(super) async fn pending_uploads_after_deletion(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        deadline: Instant,
    ) -> Option<String> {
        self.buckets_to_await(record)?;
        let mut changes = self.group.changes();
        while self.group.read(|state| state.sandboxes.contains_key(&sandbox_id)) {
            if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Some(
                    "the sandbox is still exiting, so its last files may not be in their buckets".into(),
                );
            }
        }
        self.pending_uploads(record, deadline).await
    }

    /// Returns the buckets that the sandbox can write to, unless it has none or its node cannot be asked.
    fn buckets_to_await(&self, record: &SandboxRecord) -> Option<Vec<SandboxId>> {
        let mounts = record.spec.buckets.iter().map(|bucket| &bucket.mount);
        let volumes: Vec<SandboxId> =
            mounts.filter(|mount| !mount.read_only).map(|mount| mount.volume).collect();
        let is_up = || {
            self.group.read(|state| {
                state.nodes.get(&record.placement.node_id).is_some_and(|node| node.health != NodeHealth::Down)
            })
        };
        (!volumes.is_empty() && self.cluster.is_upgraded() && is_up()).then_some(volumes)
    }
}
