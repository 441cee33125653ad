//! Collects the state of every Raft group, and the tags of images, for a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::sandbox::Phase;
use atoll_api::termination::FailureCause;
use atoll_cluster::owner::restore_point_trigger::{Purpose, Scheduled};
use atoll_cluster::routing::forward::MAX_FORWARD_BYTES;
use atoll_common::clock::now_ms;
use atoll_common::secrets::newest;
use atoll_consensus::Feature;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{RegionState, SandboxRecord};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use atoll_ops::cluster::BackUp;
use atoll_ops::{Backup, BackupTags, OpError};
use atoll_store::replication::list_tags;
use futures_util::StreamExt;
use futures_util::future::{BoxFuture, join_all};

use super::ClusterHandler;
use crate::region::unavailable;

/// Long enough to transfer a region with 100,000 sandboxes over a slow connection.
const REGION_TIMEOUT: Duration = Duration::from_secs(20);
/// Time limit for sending all restore point requests of one backup request.
const TRIGGER_TIMEOUT: Duration = Duration::from_secs(10);
const CONCURRENT_TRIGGERS: usize = 32;

/// Whether a disk that is not saved will get a restore point.
enum Prospect {
    Awaited,
    NoDisk,
    Unavailable,
}

impl ClusterHandler {
    pub(crate) async fn back_up(&self, BackUp { partial, checkpoint }: BackUp) -> Result<Backup, OpError> {
        let secret = self.secrets.current();
        self.cluster.linearize().await.map_err(unavailable)?;
        let cluster = self.cluster.read(ClusterState::clone);
        let names: Vec<RegionName> = cluster.active_regions().cloned().collect();
        let states = join_all(names.iter().map(|region| self.region_state(region)));
        let (states, (records, unreachable)) = tokio::join!(states, list_tags(self.link.as_ref(), &cluster));
        let mut regions = BTreeMap::new();
        for (region, state) in names.into_iter().zip(states) {
            match state {
                Ok(state) => {
                    regions.insert(region, state);
                }
                Err(cause) if partial => tracing::warn!(%region, cause, "the backup omits a region"),
                Err(cause) => {
                    let message = format!("region {region} cannot be backed up now: {cause}");
                    return Err(OpError::Unavailable { message, retry_after_s: 5 });
                }
            }
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        // Use the secret that this state is sealed with, even if it was rotated concurrently.
        let secret = newest(&secret, &cluster.new_secrets);
        let mut backup = Backup {
            taken_at_ms: now_ms(),
            version,
            secret,
            cluster,
            regions,
            tags: Some(BackupTags { records, unreachable }),
            checkpoints_awaited: BTreeSet::new(),
            diskless: BTreeSet::new(),
        };
        if checkpoint {
            for (sandbox_id, prospect) in self.request_restore_points(&backup).await {
                match prospect {
                    Prospect::Awaited => backup.checkpoints_awaited.insert(sandbox_id),
                    Prospect::NoDisk => backup.diskless.insert(sandbox_id),
                    Prospect::Unavailable => continue,
                };
            }
        }
        Ok(backup)
    }

    /// Asks the owners of unsaved disks for restore points.
    async fn request_restore_points(&self, backup: &Backup) -> BTreeMap<SandboxId, Prospect> {
        let mut prospects = BTreeMap::new();
        let mut requests = Vec::new();
        for (sandbox_id, record, unsaved) in backup.unsaved() {
            if unsaved.needs_restore_point() {
                prospects.insert(sandbox_id, Prospect::Awaited);
                requests.push(self.request_restore_point(sandbox_id, record));
            }
        }
        let deadline = Box::pin(tokio::time::sleep(TRIGGER_TIMEOUT));
        let mut responses =
            futures_util::stream::iter(requests).buffer_unordered(CONCURRENT_TRIGGERS).take_until(deadline);
        while let Some((sandbox_id, prospect)) = responses.next().await {
            prospects.insert(sandbox_id, prospect);
        }
        prospects
    }

    async fn request_restore_point(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> (SandboxId, Prospect) {
        // The owner has no disk yet, or takes a restore point without being asked.
        if matches!(record.phase, Phase::Pending | Phase::Starting) || record.storage.is_unsaved {
            return (sandbox_id, Prospect::Awaited);
        }
        let trigger = &self.restore_point_trigger;
        let prospect =
            match self.cluster.supports(Feature::ConfirmedSaves) {
                true => trigger.request(sandbox_id, record, None, Purpose::Save).await.map(|scheduled| {
                    match scheduled {
                        Scheduled::DueAt(_) => Prospect::Awaited,
                        Scheduled::NoDisk if record.failure_cause() != Some(FailureCause::DiskGone) => {
                            Prospect::NoDisk
                        }
                        Scheduled::NoDisk | Scheduled::Unchanged | Scheduled::Unsupported => {
                            Prospect::Unavailable
                        }
                    }
                }),
                false => trigger.request_if_changed(sandbox_id, record).await.map(|is_due| match is_due {
                    true => Prospect::Awaited,
                    false => Prospect::Unavailable,
                }),
            };
        let prospect = prospect.unwrap_or_else(|reason| {
            tracing::info!(%sandbox_id, reason, "cannot request a restore point for a backup");
            Prospect::Unavailable
        });
        (sandbox_id, prospect)
    }

    async fn region_state(&self, region: &RegionName) -> Result<RegionState, String> {
        if *region == self.home {
            self.region.linearize().await.map_err(|error| error.to_string())?;
            return Ok(self.region.read(RegionState::clone));
        }
        let state = self.forwarder.call_region(region, StreamHeader::Backup, &(), REGION_TIMEOUT).await?;
        state.ok_or_else(|| "none of its nodes responds".to_owned())
    }

    /// Sends the state of this node's region.
    pub fn serve_backup(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let () = read_message(&mut stream, MAX_FORWARD_BYTES).await?;
            self.region.linearize().await?;
            let state = self.region.read(RegionState::clone);
            Ok(respond(&mut stream, &state).await?)
        })
    }
}
