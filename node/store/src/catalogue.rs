//! Prepares snapshots: claims those assigned to this node, pulls or builds their images, and reports the
//! results.
//!
//! Claims and results are committed through Raft; progress is not reported. A job is cancelled if a newer
//! attempt replaces it or the snapshot is deleted. An unnamed build is abandoned when it has no waiters.

mod build;
mod full_disk;
mod plan;
mod pull;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName};
use atoll_common::clock::now_ms;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::{
    ABANDONED_REASON, ClusterCommand, ClusterOutcome, SnapshotFailureCause, SnapshotReport, SnapshotSource,
};
pub use build::Builder;
use futures_util::future::BoxFuture;
pub(crate) use plan::expected_worker;
use plan::{ActiveAttempts, Task};
pub use pull::Puller;
use tokio::task::{AbortHandle, Id, JoinSet};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::layers::LayerCache;
use crate::replicator::Replicator;
use crate::retention::manifest_of;

/// Maximum number of snapshots that one node prepares concurrently.
const MAX_CONCURRENT_JOBS: usize = 4;
/// Resync interval, in case a change notification was missed. Node health changes are detected only by this
/// poll, because they are rare and the region state changes constantly.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);
/// A snapshot that keeps crashing its nodes fails after this many attempts.
const MAX_ATTEMPTS: u64 = 8;
/// Length limit for a failure reason, which includes the last lines of build output.
const MAX_REASON_CHARS: usize = 5_000;
/// If a result cannot be reported within this time, the snapshot is prepared again.
const REPORT_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How long an unnamed build continues without waiters. A client may retry immediately, and a sandbox just
/// created through another node may not have replicated here yet.
const ABANDON_AFTER: Duration = Duration::from_secs(20);

pub struct Catalogue {
    me: NodeId,
    home: RegionName,
    cluster: ClusterGroup,
    region: RegionGroup,
    layers: Arc<LayerCache>,
    replicator: Replicator,
    puller: Puller,
    builder: Builder,
}

impl Catalogue {
    pub fn new(
        home: RegionName,
        layers: Arc<LayerCache>,
        replicator: Replicator,
        puller: Puller,
        builder: Builder,
    ) -> Catalogue {
        let (me, cluster, region) = (replicator.me, replicator.cluster.clone(), replicator.region.clone());
        Catalogue { me, home, cluster, region, layers, replicator, puller, builder }
    }

    pub fn run(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut changes = self.cluster.changes();
            let mut tick = tokio::time::interval(RESYNC_INTERVAL);
            tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
            let mut jobs = Jobs::default();
            loop {
                self.cancel_stale_jobs(&jobs);
                self.abandon_unawaited(&mut jobs);
                self.start_jobs(&mut jobs);
                tokio::select! {
                    _ = cancel.cancelled() => break,
                    _ = tick.tick() => {}
                    changed = changes.changed() => if changed.is_err() { break },
                    Some(finished) = jobs.set.join_next_with_id() => jobs.reap(finished),
                }
                changes.borrow_and_update();
            }
            jobs.set.shutdown().await;
        })
    }

    fn cancel_stale_jobs(&self, jobs: &Jobs) {
        self.cluster.read(|state| {
            for job in jobs.running.values() {
                let snapshot = state.snapshot_by_key(&job.task.key);
                if !plan::is_wanted(self.me, snapshot, job.task.attempt) {
                    job.handle.abort();
                }
            }
        });
    }

    fn abandon_unawaited(&self, jobs: &mut Jobs) {
        let now = Instant::now();
        self.cluster.read(|cluster| {
            self.region.read(|region| {
                for job in jobs.running.values_mut() {
                    let Task { key, attempt, .. } = &job.task;
                    let is_awaited = plan::is_awaited(cluster.snapshot_by_key(key), region)
                        || self.builder.has_viewers(key, *attempt);
                    if is_awaited {
                        job.awaited_at = now;
                    } else if now.duration_since(job.awaited_at) > ABANDON_AFTER {
                        job.abandon.cancel();
                    }
                }
            });
        });
    }

    fn start_jobs(self: &Arc<Self>, jobs: &mut Jobs) {
        let active = jobs.active();
        let tasks = self.cluster.read(|cluster| {
            self.region.read(|region| {
                plan::tasks(self.me, &self.home, cluster, region, &active, MAX_CONCURRENT_JOBS)
            })
        });
        for task in tasks {
            let abandon = CancellationToken::new();
            let handle = jobs.set.spawn(self.clone().run_job(task.clone(), abandon.clone()));
            jobs.running.insert(handle.id(), Job { task, handle, abandon, awaited_at: Instant::now() });
        }
    }

    async fn run_job(self: Arc<Self>, task: Task, abandon: CancellationToken) {
        let Task { key, attempt, .. } = task.clone();
        let claim =
            ClusterCommand::ClaimSnapshot { key: key.clone(), attempt, node_id: self.me, now_ms: now_ms() };
        match self.cluster.propose(claim).await {
            Ok(ClusterOutcome::Applied) => {}
            Ok(ClusterOutcome::Rejected(rejection)) => {
                debug!(snapshot = key.name, attempt, %rejection, "snapshot claim rejected");
                return;
            }
            Err(error) => {
                warn!(snapshot = key.name, attempt, %error, "cannot claim a snapshot yet");
                return tokio::time::sleep(RETRY_INTERVAL).await;
            }
        }
        info!(snapshot = key.name, snapshot_id = %key.id, attempt, "preparing a snapshot");
        let report = tokio::select! {
            report = self.prepare(&task) => report,
            () = abandon.cancelled() => SnapshotReport::Failed {
                reason: ABANDONED_REASON.to_owned(),
                cause: Some(SnapshotFailureCause::Abandoned),
            },
        };
        // Nothing else retains the image until the catalogue refers to it.
        let _in_use = match &report {
            SnapshotReport::Ready { image, .. } => {
                manifest_of(image).map(|it| self.puller.store.mark_in_use(it))
            }
            SnapshotReport::Failed { .. } => None,
        };
        match &report {
            SnapshotReport::Ready { image, size_bytes, .. } => {
                let (indexed, ()) =
                    tokio::join!(self.layers.index_fully(image), self.replicator.copy_pulled(image));
                // If indexing fails, the first create tries again and reports the error.
                if let Err(error) = indexed {
                    warn!(%image, %error, "cannot index an image");
                }
                info!(snapshot = key.name, snapshot_id = %key.id, %image, size_bytes, "snapshot ready");
            }
            SnapshotReport::Failed { reason, .. } => {
                info!(snapshot = key.name, snapshot_id = %key.id, reason, "snapshot failed");
            }
        }
        let command = ClusterCommand::ReportSnapshot { key, attempt, report, now_ms: now_ms() };
        if tokio::time::timeout(REPORT_TIMEOUT, self.propose_with_retry(command)).await.is_err() {
            warn!(attempt, "cannot report a snapshot's result; it will be prepared again");
        }
    }

    /// Dropping the future cancels the work.
    async fn prepare(&self, task: &Task) -> SnapshotReport {
        let Task { key, attempt, tries, source } = task;
        match (source, key.organization_id) {
            _ if *tries > MAX_ATTEMPTS => {
                failed(&format!("{MAX_ATTEMPTS} consecutive attempts were interrupted on their nodes"))
            }
            (SnapshotSource::Image { name }, Some(organization_id)) => {
                self.puller.pull(organization_id, name).await
            }
            (SnapshotSource::Build { dockerfile, context_hashes }, Some(organization_id)) => {
                self.builder.build(key, *attempt, organization_id, dockerfile, context_hashes).await
            }
            (SnapshotSource::Given | SnapshotSource::Sandbox { .. }, _) | (_, None) => {
                failed("nothing has to be made ready for it")
            }
        }
    }

    /// Retries until the command is either applied or rejected.
    async fn propose_with_retry(&self, command: ClusterCommand) {
        loop {
            match self.cluster.propose(command.clone()).await {
                Ok(ClusterOutcome::Applied) => return,
                Ok(ClusterOutcome::Rejected(rejection)) => {
                    return info!(%rejection, "a snapshot report was rejected");
                }
                Err(error) => {
                    debug!(%error, "cannot commit a snapshot report; will retry");
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }
}

fn failed(reason: &str) -> SnapshotReport {
    SnapshotReport::Failed {
        reason: reason.chars().take(MAX_REASON_CHARS).collect(),
        cause: Some(SnapshotFailureCause::Other),
    }
}

#[derive(Default)]
struct Jobs {
    set: JoinSet<()>,
    running: HashMap<Id, Job>,
}

struct Job {
    task: Task,
    handle: AbortHandle,
    abandon: CancellationToken,
    /// When the job last had a waiter.
    awaited_at: Instant,
}

impl Jobs {
    fn active(&self) -> ActiveAttempts {
        self.running.values().map(|job| (job.task.key.id, job.task.attempt)).collect()
    }

    fn reap(&mut self, finished: Result<(Id, ()), tokio::task::JoinError>) {
        let id = match finished {
            Ok((id, ())) => id,
            Err(error) => {
                if error.is_panic() {
                    warn!(%error, "snapshot preparation panicked");
                }
                error.id()
            }
        };
        self.running.remove(&id);
    }
}
