//! Reports build results to the region for this node's waiting sandboxes. A node must do this, because the
//! catalogue and the sandboxes are in different Raft groups.
//!
//! While a sandbox waits for a build in another region, this node follows the build log so that the build is
//! not abandoned. A build that was abandoned too early is retried.

use std::collections::HashMap;
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName, SandboxId, SnapshotId};
use atoll_common::clock::now_ms;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterState, SnapshotKey, SnapshotRecord, SnapshotState,
};
use atoll_consensus::state::region::{BuildOutcome, RegionCommand, RegionOutcome, SandboxRecord};
use atoll_store::build_logs::{BuildLogSource, BuildLogs, LogReadMode};
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::context::NodeContext;
use crate::ticker::ticker;

/// The state is also checked on this tick, in case a change notification was missed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(2);

pub struct BuildWatcher {
    me: NodeId,
    cluster: ClusterGroup,
    region: RegionGroup,
    home: RegionName,
    logs: BuildLogs,
}

/// Builds in other regions, by snapshot ID. Their logs are read only to keep the builds alive.
#[derive(Default)]
struct RemoteBuilds {
    builds: HashMap<SnapshotId, tokio::task::AbortHandle>,
    readers: JoinSet<()>,
}

impl BuildWatcher {
    pub fn new(node: &NodeContext, logs: BuildLogs) -> BuildWatcher {
        BuildWatcher {
            me: node.me,
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            home: node.home.clone(),
            logs,
        }
    }

    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (mut builds, mut sandboxes) = (self.cluster.changes(), self.region.changes());
            let mut tick = ticker(RESYNC_INTERVAL);
            let mut remote_builds = RemoteBuilds::default();
            loop {
                builds.borrow_and_update();
                sandboxes.borrow_and_update();
                self.report().await;
                self.retry_abandoned().await;
                self.follow_remote_builds(&mut remote_builds);
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tick.tick() => {}
                    changed = builds.changed() => if changed.is_err() { return },
                    changed = sandboxes.changed() => if changed.is_err() { return },
                }
            }
        })
    }

    async fn report(&self) {
        let mut finished = self.finished();
        let is_gone = |(_, _, outcome): &(_, _, Option<BuildOutcome>)| outcome.is_none();
        if finished.iter().any(is_gone) {
            // A missing build may just mean that this replica lags, if the sandbox was created through
            // another node.
            if self.cluster.linearize().await.is_err() {
                return;
            }
            finished = self.finished();
        }
        for (sandbox_id, snapshot_id, outcome) in finished {
            let outcome = outcome.unwrap_or_else(|| BuildOutcome::Failed {
                reason: "the build was removed before it was done".to_owned(),
            });
            info!(%sandbox_id, %snapshot_id, ?outcome, "sandbox build finished");
            let report = RegionCommand::ReportBuild { sandbox_id, snapshot_id, outcome, now_ms: now_ms() };
            match self.region.propose(report).await {
                Ok(RegionOutcome::Applied) => {}
                Ok(RegionOutcome::Rejected(rejection)) => {
                    debug!(%sandbox_id, %rejection, "build report rejected");
                }
                Err(error) => {
                    warn!(%sandbox_id, %error, "cannot report a finished build; will retry");
                }
            }
        }
    }

    async fn retry_abandoned(&self) {
        let abandoned = self.awaited(SnapshotRecord::is_abandoned);
        for (key, attempt) in abandoned {
            let retry = ClusterCommand::RetrySnapshot { key, attempt, now_ms: now_ms() };
            if let Err(error) = self.cluster.propose(retry).await {
                debug!(%error, "cannot retry an abandoned build yet");
            }
        }
    }

    fn follow_remote_builds(&self, remote_builds: &mut RemoteBuilds) {
        let remote = self.awaited(|snapshot| {
            snapshot.made_in.as_ref() != Some(&self.home)
                && (snapshot.state == SnapshotState::Pending || snapshot.state.is_in_progress())
        });
        while remote_builds.readers.try_join_next().is_some() {}
        remote_builds.builds.retain(|snapshot_id, reader| {
            let is_awaited = remote.iter().any(|(key, _)| key.id == *snapshot_id);
            if !is_awaited {
                reader.abort();
            }
            is_awaited && !reader.is_finished()
        });
        for (key, _) in remote {
            let snapshot_id = key.id;
            if !remote_builds.builds.contains_key(&snapshot_id) {
                let mut log = self.logs.read(key, LogReadMode::Follow);
                let reader = remote_builds.readers.spawn(async move { while log.next().await.is_some() {} });
                remote_builds.builds.insert(snapshot_id, reader);
            }
        }
    }

    /// The snapshots that sandboxes of this node wait for, and their current attempts.
    fn awaited(&self, predicate: impl Fn(&SnapshotRecord) -> bool) -> Vec<(SnapshotKey, u64)> {
        let awaited: HashMap<SnapshotId, (SnapshotKey, u64)> = self.cluster.read(|cluster| {
            self.region.read(|region| {
                let found = region.unbuilt(self.me).filter_map(|(_, record, snapshot_id)| {
                    let (name, snapshot) =
                        cluster.snapshot(record.organization_id, &snapshot_id.to_string())?;
                    predicate(snapshot).then(|| (snapshot_id, (snapshot.key(name), snapshot.attempt)))
                });
                found.collect()
            })
        });
        awaited.into_values().collect()
    }

    /// Returns the sandboxes whose build has finished. The outcome is `None` if the catalogue has no such
    /// build.
    fn finished(&self) -> Vec<(SandboxId, SnapshotId, Option<BuildOutcome>)> {
        self.cluster.read(|cluster| {
            self.region.read(|region| {
                let unbuilt = region.unbuilt(self.me);
                let finished = unbuilt.filter_map(|(sandbox_id, record, snapshot_id)| {
                    Some((sandbox_id, snapshot_id, outcome(cluster, record, snapshot_id)?))
                });
                finished.collect()
            })
        })
    }
}

/// Returns `None` while the build is unfinished, and `Some(None)` if there is no such build.
fn outcome(
    cluster: &ClusterState,
    record: &SandboxRecord,
    snapshot_id: SnapshotId,
) -> Option<Option<BuildOutcome>> {
    let Some((_, snapshot)) = cluster.snapshot(record.organization_id, &snapshot_id.to_string()) else {
        return Some(None);
    };
    match &snapshot.state {
        // An abandoned build will be retried.
        _ if snapshot.is_abandoned() => None,
        SnapshotState::Active | SnapshotState::Inactive => Some(Some(BuildOutcome::Built {
            image: snapshot.image.clone(),
            user: snapshot.default_user.clone(),
            entrypoint: snapshot.entrypoint.clone(),
        })),
        SnapshotState::Error { reason } | SnapshotState::BuildFailed { reason } => {
            Some(Some(BuildOutcome::Failed { reason: reason.clone() }))
        }
        SnapshotState::Pending
        | SnapshotState::Pulling
        | SnapshotState::Building
        | SnapshotState::Snapshotting => None,
    }
}
