//! Collects the state of every Raft group, and the tags of images, for a backup.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::ids::{RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::FailureCause;
use atoll_cluster::owner::restore_point_trigger::{Purpose, Scheduled};
use atoll_cluster::routing::forward::MAX_FORWARD_BYTES;
use atoll_common::clock::now_ms;
use atoll_common::secrets::newest;
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{RegionState, SandboxRecord};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use atoll_ops::cluster::BackUp;
use atoll_ops::{Backup, BackupSave, BackupTags, OpError};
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
    pub(crate) async fn back_up(
        &self,
        BackUp { partial, checkpoint, changes }: BackUp,
    ) -> Result<Backup, OpError> {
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
                    return Err(OpError::unavailable(message, 5));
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
            file_settings: Some(self.file_settings.clone()),
            saves: None,
        };
        if changes {
            let saves = self.request_changes(&backup).await;
            backup.saves = Some(saves);
        }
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

    /// Asks the owners for a restore point of each disk that has changed.
    async fn request_changes(&self, backup: &Backup) -> BTreeMap<SandboxId, BackupSave> {
        let (mut saves, mut requests) = (BTreeMap::new(), Vec::new());
        for region in backup.regions.values() {
            let live = region.live_nodes_for_backup();
            for (sandbox_id, record) in &region.sandboxes {
                if record.desired == Desired::Deleted || !region.may_have_changes(record) {
                    continue;
                }
                saves.insert(*sandbox_id, BackupSave::NotAccepted("its node did not respond in time".into()));
                if record.phase != Phase::Lost {
                    requests.push(self.request_save(*sandbox_id, record, record.saved_mark(&live)));
                }
            }
        }
        // If the time does not suffice for all disks, a repeated request reaches other disks.
        requests.sort_by_cached_key(|_| rand::random::<u32>());
        let deadline = Box::pin(tokio::time::sleep(TRIGGER_TIMEOUT));
        let mut responses =
            futures_util::stream::iter(requests).buffer_unordered(CONCURRENT_TRIGGERS).take_until(deadline);
        while let Some((sandbox_id, response)) = responses.next().await {
            match response {
                Ok(Scheduled::DueAt(due_ms)) => saves.insert(sandbox_id, BackupSave::DueAt(due_ms)),
                Ok(Scheduled::Unchanged | Scheduled::NoDisk | Scheduled::Unsupported) => {
                    saves.remove(&sandbox_id)
                }
                Err(reason) => saves.insert(sandbox_id, BackupSave::NotAccepted(reason)),
            };
        }
        saves
    }

    async fn request_save(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        saved_mark: Option<u64>,
    ) -> (SandboxId, Result<Scheduled, String>) {
        let trigger = &self.restore_point_trigger;
        let scheduled = trigger.request(sandbox_id, record, saved_mark, Purpose::FlushedSave).await;
        (sandbox_id, scheduled.map_err(|error| error.to_string()))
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
        let prospect = match self.restore_point_trigger.request(sandbox_id, record, None, Purpose::Save).await
        {
            Ok(Scheduled::DueAt(_)) => Prospect::Awaited,
            Ok(Scheduled::NoDisk) if record.failure_cause() != Some(FailureCause::DiskGone) => {
                Prospect::NoDisk
            }
            Ok(Scheduled::NoDisk | Scheduled::Unchanged | Scheduled::Unsupported) => Prospect::Unavailable,
            Err(reason) => {
                tracing::info!(%sandbox_id, %reason, "cannot request a restore point for a backup");
                Prospect::Unavailable
            }
        };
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
