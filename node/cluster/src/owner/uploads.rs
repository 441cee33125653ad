//! Uploads the latest restore points of this node's sandboxes to the region's bucket. Uploads are asynchronous:
//! a restore point is reported first, and the region tracks which restore point the bucket has, even during an
//! outage.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Placement};
use atoll_consensus::group::RegionGroup;
use atoll_consensus::state::region::{BucketUpdate, RegionCommand, RegionOutcome, RegionState, SavedDisk};
use atoll_images::store::Store;
use atoll_store::bucket::{Bucket, BucketError};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::ticker::ticker;

const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Maximum number of concurrent uploads. A sandbox that has to wait uploads only its newest restore point.
const MAX_CONCURRENT_UPLOADS: usize = 3;
/// Enough for the largest layer at 13 Mbit/s.
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(12 * 3600);
/// Delay after a failure. It applies to all uploads if the bucket is at fault, and otherwise to the one
/// sandbox.
const RETRY_DELAY: Duration = Duration::from_secs(20);
/// How often to verify that the bucket still has the replicas recorded in the region state.
const VERIFY_INTERVAL: Duration = Duration::from_secs(3600);

pub struct RestorePointUploader {
    pub me: NodeId,
    pub region: RegionGroup,
    pub store: Store,
    /// `None` if no bucket is configured, although one may have been in the past.
    pub bucket: Option<Bucket>,
}

#[derive(Debug, Clone)]
struct Upload {
    sandbox_id: SandboxId,
    placement: Placement,
    disk: SavedDisk,
}

impl RestorePointUploader {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.upload(&cancel), self.verify(&cancel));
        })
    }

    async fn upload(&self, cancel: &CancellationToken) {
        let Some(bucket) = &self.bucket else { return };
        let mut tick = ticker(POLL_INTERVAL);
        // `busy` maps a sandbox to `None` during its upload, or to its retry time after a failure.
        let (mut in_flight, mut busy) = (FuturesUnordered::new(), BTreeMap::new());
        let mut paused_until = Instant::now();
        loop {
            tokio::select! {
                _ = cancel.cancelled() => return,
                Some((sandbox_id, uploaded)) = in_flight.next() => {
                    busy.remove(&sandbox_id);
                    let Err(error) = uploaded else { continue };
                    warn!(%sandbox_id, %error, "bucket upload failed; will retry");
                    let retry_at = Instant::now() + RETRY_DELAY;
                    match error {
                        BucketError::Transient(_) => drop(busy.insert(sandbox_id, Some(retry_at))),
                        _ => paused_until = retry_at,
                    }
                }
                _ = tick.tick() => {
                    busy.retain(|_, until| until.is_none_or(|until| until > Instant::now()));
                    if paused_until > Instant::now()  {
                        continue;
                    }
                    let free = MAX_CONCURRENT_UPLOADS - in_flight.len();
                    for upload in self.region.read(|state| due(state, self.me, &busy, free)) {
                        busy.insert(upload.sandbox_id, None);
                        let sandbox_id = upload.sandbox_id;
                        in_flight.push(async move { (sandbox_id, self.upload_one(bucket, upload).await) });
                    }
                }
            }
        }
    }

    async fn upload_one(&self, bucket: &Bucket, upload: Upload) -> Result<(), BucketError> {
        let Upload { sandbox_id, placement, disk } = upload;
        let (started, earlier) = (Instant::now(), disk.in_bucket.as_ref().map(|copy| &copy.image));
        let uploading =
            tokio::time::timeout(UPLOAD_TIMEOUT, bucket.upload_image(&self.store, &disk.image, earlier));
        uploading
            .await
            .map_err(|_| BucketError::Transient(format!("it took longer than {UPLOAD_TIMEOUT:?}")))??;
        self.report(sandbox_id, placement, BucketUpdate::Has(disk.to_bucket_copy())).await?;
        debug!(%sandbox_id, image = %disk.image, ms = started.elapsed().as_millis() as u64, "restore point uploaded");
        bucket.remove_upload_marker(&disk.image).await
    }

    /// Removes the records of replicas that are missing from the bucket, or whose bucket is no longer
    /// configured.
    async fn verify(&self, cancel: &CancellationToken) {
        let mut tick = tokio::time::interval(VERIFY_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while cancel.run_until_cancelled(tick.tick()).await.is_some() {
            if let Some(Err(error)) = cancel.run_until_cancelled(self.verify_all()).await {
                info!(%error, "cannot check the replicas in the bucket");
            }
        }
    }

    async fn verify_all(&self) -> Result<(), BucketError> {
        let recorded: Vec<(SandboxId, Placement, ImageRef)> = self.region.read(|state| {
            let recorded = state.uploads_for(self.me).filter_map(|(sandbox_id, record)| {
                let copy = record.last_disk()?.in_bucket.as_ref()?;
                Some((sandbox_id, record.placement, copy.image.clone()))
            });
            recorded.collect()
        });
        for (sandbox_id, placement, image) in recorded {
            let exists = match &self.bucket {
                Some(bucket) => bucket.has_image(&image).await?,
                None => false,
            };
            if !exists {
                warn!(%sandbox_id, %image, "a replica is missing from the bucket");
                self.report(sandbox_id, placement, BucketUpdate::Lost { image }).await?;
            }
        }
        Ok(())
    }

    async fn report(
        &self,
        sandbox_id: SandboxId,
        placement: Placement,
        update: BucketUpdate,
    ) -> Result<(), BucketError> {
        match self.region.propose(RegionCommand::NoteBucketCopy { sandbox_id, placement, update }).await {
            Ok(RegionOutcome::Applied) => Ok(()),
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(%sandbox_id, %rejection, "bucket replica report rejected");
                Ok(())
            }
            Err(error) => Err(BucketError::Transient(format!("cannot record the upload: {error}"))),
        }
    }
}

/// Returns the restore points missing from the bucket. Sandboxes with no uploaded copy come first, then those
/// with the oldest.
fn due(
    state: &RegionState,
    me: NodeId,
    busy: &BTreeMap<SandboxId, Option<Instant>>,
    count: usize,
) -> Vec<Upload> {
    let candidates = state.uploads_for(me).filter(|(sandbox_id, _)| !busy.contains_key(sandbox_id));
    let mut due: Vec<_> = candidates
        .filter(|(_, record)| record.desired != Desired::Deleted)
        .filter_map(|(sandbox_id, record)| Some((sandbox_id, record.placement, record.last_disk()?)))
        .filter(|(.., disk)| !disk.is_in_bucket())
        .collect();
    due.sort_by_key(|(.., disk)| disk.in_bucket.as_ref().map(|copy| copy.taken_at_ms));
    due.truncate(count);
    let upload = |(sandbox_id, placement, disk): (SandboxId, Placement, &SavedDisk)| Upload {
        sandbox_id,
        placement,
        disk: disk.clone(),
    };
    due.into_iter().map(upload).collect()
}
