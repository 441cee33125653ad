//! Frees a filling disk: evicts the paused and stopped sandboxes that were used least recently to the image store.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Desired;
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, SandboxRecord};
use atoll_images::store::Reference;
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::Owner;
use crate::ticker::ticker;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// The runner frees the space later, so a larger batch would evict more than necessary.
const EVICTIONS_PER_CHECK: usize = 8;

impl Owner {
    pub fn evict_idle_sandboxes(
        self: Arc<Self>,
        is_disk_filling: Box<dyn Fn() -> bool + Send + Sync>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tick = ticker(CHECK_INTERVAL);
            while cancel.run_until_cancelled(tick.tick()).await.is_some() {
                if is_disk_filling() && self.cluster.is_upgraded() && !self.runner.is_fenced() {
                    cancel.run_until_cancelled(self.evict_least_recently_used()).await;
                }
            }
        })
    }

    async fn evict_least_recently_used(&self) {
        let mut candidates: Vec<(u64, SandboxId)> = self.region.read(|state| {
            let evictable = state.assignments(self.me).filter(|(_, record)| record.is_evictable());
            evictable.map(|(sandbox_id, record)| (record.last_user_change_ms(), sandbox_id)).collect()
        });
        candidates.sort_unstable();
        let mut evicted = 0;
        for (_, sandbox_id) in candidates {
            let record = self.region.read(|state| state.sandboxes.get(&sandbox_id).cloned());
            let Some(record) = record else { continue };
            match self.evict(sandbox_id, &record).await {
                Ok(()) => {
                    info!(%sandbox_id, "evicted to the image store, because the disk is filling");
                    evicted += 1;
                }
                Err(reason) => debug!(%sandbox_id, %reason, "cannot evict a sandbox"),
            }
            if evicted == EVICTIONS_PER_CHECK {
                return;
            }
        }
    }

    /// Fails if the runner has something that the store lacks.
    async fn evict(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> anyhow::Result<()> {
        let SandboxRecord { placement, desired_version, .. } = *record;
        let last = record.storage.last_restore_point.as_ref().context("it has no restore point")?;
        ensure!(self.disks.live_nodes().is_saved(last), "its restore point lacks a replica");
        ensure!(!self.has_egress_log(record), "it has an egress log");
        // The runner may have a layer whose blob this node lacks.
        for image in record.replicated_memory().into_iter().chain([&last.image]) {
            let manifest = image.parse::<Reference>()?.digest().context("its image is not pinned")?;
            timeout(FETCH_TIMEOUT, self.captures.store.fetch_replica(manifest)).await??;
        }
        // An image without a mark was not read from this disk, which is unchanged only if it has moved while paused.
        if last.mark.is_some() || record.desired != Desired::Paused {
            let mark = last.mark.context("its restore point is from another disk")?;
            let incarnation = Incarnation { sandbox_id, generation: placement.generation };
            ensure!(!self.runner.save(incarnation, Some(mark)).await?, "its disk must be saved first");
        }
        let evict =
            RegionCommand::Evict { sandbox_id, placement, desired_version, image: last.image.clone() };
        match self.region.propose(evict).await? {
            RegionOutcome::Applied => Ok(()),
            RegionOutcome::Rejected(rejection) => Err(rejection.into()),
        }
    }

    /// The runner removes the log together with the sandbox.
    fn has_egress_log(&self, record: &SandboxRecord) -> bool {
        let organization_logs = self
            .cluster
            .read(|state| state.egress_policy(record.organization_id).is_ok_and(|policy| policy.log));
        organization_logs || record.spec.egress.policy.as_ref().is_some_and(|policy| policy.log)
    }
}
