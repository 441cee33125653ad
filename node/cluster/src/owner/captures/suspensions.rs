//! Replicates the memory of paused sandboxes, and reports that they use none.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{ImageRef, SandboxId};
use atoll_common::clock::now_ms;
use atoll_consensus::capture::{NO_REPLICA, Replicas};
use atoll_consensus::state::region::{RegionCommand, SandboxRecord, Selection};
use atoll_runtime::Incarnation;
use atoll_store::names::image_name;
use atoll_store::replicator::supersede;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

use crate::owner::Owner;
use crate::owner::disk_saver::Disk;
use crate::ticker::ticker;

/// Also the least delay before a failed attempt is repeated.
const RESYNC_INTERVAL: Duration = Duration::from_secs(10);
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(1200);
/// The delay after a replication has failed repeatedly, as a multiple of its duration.
const RETRY_FACTOR: u32 = 10;

/// What this process remembers of a sandbox's pauses.
#[derive(Default)]
struct Attempts {
    /// The latest image. The next one shares its pages, and the store may then evict it.
    image: Option<ImageRef>,
    /// The `desired_version` of the last attempt, and when that pause may be tried again.
    not_before: Option<(u64, Instant)>,
}

impl Owner {
    pub fn report_suspensions(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            cancel.run_until_cancelled(self.report_due_suspensions()).await;
        })
    }

    async fn report_due_suspensions(&self) {
        self.runner.wait_until_scanned().await;
        let (mut attempts, mut busy) = (HashMap::<SandboxId, Attempts>::new(), HashSet::new());
        let (mut in_flight, mut tick) = (FuturesUnordered::new(), ticker(RESYNC_INTERVAL));
        let mut selection = Selection::default();
        loop {
            tokio::select! {
                () = self.has_paused.notified() => {}
                _ = tick.tick() => self.region.read(|state| attempts.retain(|id, _| !state.is_gone(*id))),
                Some((sandbox_id, attempt)) = in_flight.next() => {
                    busy.remove(&sandbox_id);
                    attempts.insert(sandbox_id, attempt);
                }
            }
            if !self.cluster.is_upgraded() {
                continue;
            }
            let (can_replicate, now) = (self.disks.can_replicate(), Instant::now());
            let is_due = |(id, record): &(SandboxId, &SandboxRecord)| {
                let not_before = || attempts.get(id).and_then(|attempts| attempts.not_before);
                record.is_suspension_due(can_replicate)
                    && !busy.contains(id)
                    && not_before().is_none_or(|(version, at)| version != record.desired_version || at <= now)
            };
            let free = 4 * self.runner.captures_max() - in_flight.len();
            let due: Vec<_> = self.region.read(|state| {
                selection
                    .update(state, |record| record.is_on(self.me) && record.is_suspension_due(true))
                    .into_iter()
                    .filter(is_due)
                    .take(free)
                    .map(|(id, it)| (id, it.clone()))
                    .collect()
            });
            for (sandbox_id, record) in due {
                busy.insert(sandbox_id);
                let earlier = attempts.remove(&sandbox_id).unwrap_or_default();
                in_flight.push(async move {
                    (sandbox_id, self.report_suspension(sandbox_id, record, earlier).await)
                });
            }
        }
    }

    async fn report_suspension(
        &self,
        sandbox_id: SandboxId,
        record: SandboxRecord,
        Attempts { mut image, not_before }: Attempts,
    ) -> Attempts {
        let SandboxRecord { placement, desired_version, .. } = record;
        let (began, mut memory) = (Instant::now(), None);
        if record.replicates_memory() && self.disks.can_replicate() {
            let deadline = began + REPLICATION_TIMEOUT;
            let replicated =
                timeout_at(deadline, self.replicate_memory(sandbox_id, &record, &mut image, deadline));
            tokio::select! {
                replicated = replicated => match replicated.unwrap_or_else(|_| Err("it took too long".into())) {
                    Ok(image) => memory = Some(image),
                    Err(reason) => warn!(%sandbox_id, reason, "cannot replicate a paused sandbox's memory; will retry"),
                },
                () = self.pause_ended(sandbox_id, &record) => {}
            }
        }
        let report = RegionCommand::ReportSuspended {
            sandbox_id,
            placement,
            desired_version,
            memory,
            now_ms: now_ms(),
        };
        if let Err(error) = self.region.propose(report).await {
            debug!(%sandbox_id, %error, "cannot report a suspension; will retry");
        }
        // After the first failure, a client is probably repeating its request.
        let is_retry = not_before.is_some_and(|(version, _)| version == desired_version);
        let delay = RESYNC_INTERVAL.max(began.elapsed() * if is_retry { RETRY_FACTOR } else { 0 });
        Attempts { image, not_before: Some((desired_version, Instant::now() + delay)) }
    }

    /// Returns the image once it and the disk are replicated. Sets `latest` as soon as this node has it.
    async fn replicate_memory(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        latest: &mut Option<ImageRef>,
        deadline: Instant,
    ) -> Result<ImageRef, String> {
        let memory = async {
            let incarnation = Incarnation { sandbox_id, generation: record.placement.generation };
            let name = image_name(record.organization_id, sandbox_id);
            let saved = self.runner.save_memory(incarnation, &name, latest.as_ref()).await;
            let image = saved.map_err(|error| error.to_string())?.ok_or("it is not on disk")?.reference;
            let earlier = latest.replace(image.clone()).filter(|earlier| *earlier != image);
            supersede(&self.captures.store, earlier.as_ref());
            let holders = self.captures.replicate(&image, Some(Replicas::of_memory(record, earlier))).await;
            self.disks
                .live_nodes()
                .is_redundant(&holders)
                .then_some(image)
                .ok_or_else(|| NO_REPLICA.to_owned())
        };
        let (memory, disk) =
            tokio::join!(memory, self.disks.save(vec![Disk::new(sandbox_id, record)], deadline));
        disk.map_err(|unsaved| unsaved.to_string()).and(memory)
    }

    async fn pause_ended(&self, sandbox_id: SandboxId, paused: &SandboxRecord) {
        let mut changes = self.region.changes();
        let is_current = |record: &SandboxRecord| {
            (record.placement, record.desired_version) == (paused.placement, paused.desired_version)
        };
        while self.region.read(|state| state.sandboxes.get(&sandbox_id).is_some_and(is_current))
            && changes.changed().await.is_ok()
        {}
    }
}
