//! Keeps the disks that failovers have left on this node as checkpoints, and deletes those checkpoints when they expire.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::CheckpointId;
use atoll_common::clock::now_ms;
use atoll_consensus::capture::Replicas;
use atoll_consensus::state::region::{
    HistoryCommand, RegionCommand, SandboxRecord, SupersededDisk, SupersededOutcome,
};
use atoll_reconciler::CheckpointPolicy;
use atoll_runtime::{Incarnation, LayerFormat};
use atoll_store::names::image_name;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use super::LOW_DISK;
use crate::owner::Owner;
use crate::owner::assignments::as_checkpoint;
use crate::ticker::ticker;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
const EXPIRY_INTERVAL: Duration = Duration::from_secs(600);
/// A frozen sandbox keeps its memory until its disk is saved or these attempts have failed.
const ATTEMPTS_MAX: u32 = 3;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(600);
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// A reason can quote a path in the sandbox, and every replica stores it.
const REASON_CHARS_MAX: usize = 150;

impl Owner {
    pub fn keep_superseded_disks(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut poll, mut expiry) = (ticker(POLL_INTERVAL), ticker(EXPIRY_INTERVAL));
            let rounds = async {
                self.runner.wait_until_scanned().await;
                loop {
                    tokio::select! {
                        _ = poll.tick() => {
                            let disks = stream::iter(self.runner.superseded());
                            disks.for_each_concurrent(self.runner.captures_max(), |disk| self.keep_superseded(disk)).await;
                        }
                        _ = expiry.tick() => self.delete_expired_checkpoints().await,
                    }
                }
            };
            cancel.run_until_cancelled(rounds).await;
        })
    }

    async fn keep_superseded(&self, incarnation: Incarnation) {
        let (sandbox_id, placement) = (incarnation.sandbox_id, self.captures.placement(incarnation));
        for attempt in 1..=ATTEMPTS_MAX {
            let Some(record) = self.region.read(|state| state.sandboxes.get(&sandbox_id).cloned()) else {
                return;
            };
            let Some(disk) = record.superseded_on(self.me).filter(|disk| disk.placement == placement) else {
                return;
            };
            let saved = timeout(ATTEMPT_TIMEOUT, self.save_superseded(incarnation, &record, disk)).await;
            let outcome = match saved.unwrap_or_else(|_| Err("the disk could not be copied in time".into())) {
                Ok(outcome) => outcome,
                Err(reason) => {
                    warn!(%sandbox_id, attempt, reason, "cannot save a superseded disk");
                    if attempt < ATTEMPTS_MAX {
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                    SupersededOutcome::Failed { reason: reason.chars().take(REASON_CHARS_MAX).collect() }
                }
            };
            let report = RegionCommand::ReportSuperseded { sandbox_id, placement, outcome, now_ms: now_ms() };
            if let Err(error) = self.region.propose(report).await {
                debug!(%sandbox_id, %error, "cannot report a superseded disk; will retry");
            }
            return;
        }
    }

    async fn save_superseded(
        &self,
        incarnation: Incarnation,
        record: &SandboxRecord,
        superseded: &SupersededDisk,
    ) -> Result<SupersededOutcome, String> {
        let captures = &self.captures;
        let policy = CheckpointPolicy {
            name: image_name(record.organization_id, incarnation.sandbox_id),
            interval: None,
            last: superseded.restore_point.as_ref().and_then(as_checkpoint),
            restore_point_ms: 0,
            is_stale: false,
            is_joint: false,
            format: LayerFormat::Patches,
        };
        let Some(taken) = self.runner.save_superseded(incarnation, &policy).await? else {
            return Ok(SupersededOutcome::Discarded);
        };
        if captures.is_low_on_disk() {
            return Err(LOW_DISK.to_owned());
        }
        let mut disk = captures.local_saved_disk(taken.image, None, now_ms());
        disk.holders = captures.replicate(&disk.image, Some(Replicas::of_history_entry(record))).await;
        let layers = captures.meter(incarnation.sandbox_id, record).layers(&disk).await;
        Ok(SupersededOutcome::Saved { id: CheckpointId(uuid::Uuid::new_v4()), disk: Box::new(disk), layers })
    }

    async fn delete_expired_checkpoints(&self) {
        if !self.region.is_leader() {
            return;
        }
        let now_ms = self.peers.timer_clock().now_ms;
        for (sandbox_id, id) in self.region.read(|state| Vec::from_iter(state.expired_checkpoints(now_ms))) {
            let delete =
                RegionCommand::History { sandbox_id, command: HistoryCommand::Delete { id }, now_ms };
            if let Err(error) = self.region.propose(delete).await {
                return debug!(%sandbox_id, %error, "cannot delete an expired checkpoint; will retry");
            }
        }
    }
}
