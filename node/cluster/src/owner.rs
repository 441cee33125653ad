//! Manages the sandboxes that this node owns. Passes the region's desired state to the runner, and the
//! runner's reports to the region.

mod assignments;
mod background_saves;
pub mod bucket_uploads;
pub mod buckets;
pub mod build_watcher;
pub mod captures;
pub mod checkpoint_size;
pub mod claims;
pub mod diff_marks;
mod disk_pressure;
pub mod disk_saver;
pub mod egress_policies;
pub mod egress_proxy;
mod eviction;
mod idle;
pub mod incidents;
pub mod lease;
pub mod moves;
pub mod reply_gate;
mod restore_point_confirmation;
pub mod restore_point_trigger;
pub mod secrets;
mod specs;
pub mod trace_context;
mod unresponsive;
pub mod uploads;
mod volume_saves;
mod waiters;
mod work;

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_api::termination::TerminationReason;
use atoll_common::clock::now_ms;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::region::{
    CaptureOutcome, RegionCommand, RegionOutcome, SandboxRecord, Selection,
};
use atoll_reconciler::{Report, ReportKind, RunnerHandle};
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::context::NodeContext;
use crate::membership::peers::Peers;
use crate::owner::buckets::SandboxBuckets;
use crate::owner::captures::Captures;
use crate::owner::disk_saver::DiskSaver;
use crate::owner::egress_policies::EgressPolicies;
use crate::owner::idle::{idle_target, is_timer_near};
use crate::owner::secrets::SandboxSecrets;
use crate::owner::specs::SpecCache;
use crate::routing::activity::Activity;
use crate::termination::terminate;
use crate::ticker::ticker;

/// Interval between idle checks. With the 5 s termination grace period, a stop completes within 10 s of being
/// due.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Interval between the scans that find the sandboxes whose timers may expire before the next scan.
const IDLE_SCAN_INTERVAL_MS: u64 = 60_000;
/// How long connections wait for the runner to begin an idle sandbox's pause or stop.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
const MAX_PROPOSALS_IN_FLIGHT: usize = 64;
/// Maximum number of concurrent report proposals. Further reports wait in the runner's bounded channel.
const MAX_REPORTS_IN_FLIGHT: usize = 256;

pub struct Owner {
    pub(crate) me: NodeId,
    pub(crate) home: RegionName,
    pub(crate) cluster: ClusterGroup,
    pub(crate) region: RegionGroup,
    pub(crate) runner: RunnerHandle,
    pub(crate) activity: Arc<Activity>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) captures: Captures,
    pub(crate) disks: Arc<DiskSaver>,
    pub(crate) secrets: Arc<SandboxSecrets>,
    pub(crate) egress_policies: Arc<EgressPolicies>,
    pub(crate) buckets: SandboxBuckets,
    pub(crate) specs: Mutex<SpecCache>,
    /// Signals [`Owner::report_suspensions`].
    has_paused: Notify,
}

impl Owner {
    pub fn new(
        node: &NodeContext,
        runner: RunnerHandle,
        activity: Arc<Activity>,
        captures: Captures,
        disks: Arc<DiskSaver>,
        secrets: Arc<SandboxSecrets>,
        egress_policies: Arc<EgressPolicies>,
    ) -> Owner {
        Owner {
            me: node.me,
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            runner,
            activity,
            peers: node.peers.clone(),
            captures,
            disks,
            secrets,
            egress_policies,
            buckets: SandboxBuckets { cluster: node.cluster.clone(), secrets: node.secrets.clone() },
            specs: Mutex::default(),
            has_paused: Notify::new(),
        }
    }

    /// Periodically removes the activity entries and diff marks of deleted sandboxes.
    pub fn prune_activity(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            while cancel.run_until_cancelled(tokio::time::sleep(PRUNE_INTERVAL)).await.is_some() {
                self.activity.prune(|mut known| {
                    self.region.read(|state| known.retain(|sandbox_id| state.is_gone(*sandbox_id)));
                    known
                });
                self.region
                    .read(|state| self.disks.diff_marks().prune(|sandbox_id| state.is_gone(sandbox_id)));
            }
        })
    }

    /// Adds the restore points that were taken for replies to the automatic histories, once they are due.
    pub fn keep_deferred_history(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tick = ticker(IDLE_CHECK_INTERVAL);
            while cancel.run_until_cancelled(tick.tick()).await.is_some() {
                cancel.run_until_cancelled(self.captures.keep_deferred()).await;
            }
        })
    }

    /// Pauses, stops, archives or deletes sandboxes whose idle timeout has expired.
    pub fn enforce_idle_timeouts(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let (started_at_ms, mut host_samples) = (now_ms(), work::HostSamples::new());
            let mut tick = ticker(IDLE_CHECK_INTERVAL);
            let (mut selection, mut scanned_at_ms) = (Selection::default(), started_at_ms);
            loop {
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    _ = tick.tick() => {}
                }
                host_samples = self.record_work(&host_samples).await;
                // Earlier activity is unknown, so the idle timers of running sandboxes start at this time.
                let known_since_ms = self.activity.known_since_ms();
                let clock = self.peers.timer_clock();
                let checked_at_ms = clock.now_ms;
                if checked_at_ms.abs_diff(scanned_at_ms) >= IDLE_SCAN_INTERVAL_MS {
                    (selection, scanned_at_ms) = (Selection::default(), checked_at_ms);
                }
                let is_ownerless =
                    |record: &SandboxRecord| record.is_archived() || record.phase == Phase::Lost;
                let idle: Vec<(SandboxId, Desired)> = self.region.read(|state| {
                    let candidates = selection.update(state, |record| {
                        (record.is_on(self.me) || is_ownerless(record))
                            && is_timer_near(record, scanned_at_ms + IDLE_SCAN_INTERVAL_MS)
                    });
                    let transition = |(sandbox_id, record): (SandboxId, &SandboxRecord)| {
                        let fallback_ms = (record.phase == Phase::Running).then_some(known_since_ms);
                        let used_at_ms = self.activity.last_ms(sandbox_id).or(fallback_ms);
                        // A sandbox exempt from fencing may have been used during a partition, unknown to
                        // other nodes.
                        let unfenced_floor_ms = fallback_ms
                            .filter(|_| assignments::is_fencing_exempt(record))
                            .map(|_| started_at_ms);
                        let used_at_ms = used_at_ms.max(unfenced_floor_ms);
                        let has_linked = state.linked_to(sandbox_id).next().is_some();
                        let desired = idle_target(record, has_linked, used_at_ms, &clock)?;
                        // A sandbox with forks cannot be deleted, but must not keep running.
                        let must_stop = desired == Desired::Deleted
                            && record.phase == Phase::Running
                            && state.forks(sandbox_id).next().is_some();
                        Some((sandbox_id, if must_stop { Desired::Stopped } else { desired }))
                    };
                    let local = candidates.iter().copied().filter(|(_, record)| record.is_on(self.me));
                    let mut idle: Vec<_> = local.filter_map(transition).collect();
                    // Archived and lost sandboxes have no live owner, so the region leader handles them.
                    if self.region.is_leader() {
                        let ownerless = candidates.iter().filter(|(_, record)| is_ownerless(record));
                        idle.extend(ownerless.filter_map(|(id, record)| {
                            let used_at_ms =
                                if record.deletes_when_idle() { self.activity.last_ms(*id) } else { None };
                            Some((*id, idle_target(record, false, used_at_ms, &clock)?))
                        }));
                    }
                    idle.retain(|(id, desired)| match (desired, state.sandboxes.get(id)) {
                        // As in the API, a sandbox with forks cannot be deleted.
                        (Desired::Deleted, _) => state.forks(*id).next().is_none(),
                        (Desired::Archived, Some(record)) if record.phase == Phase::Lost => {
                            // Require a replica on a live node, because the copy in the bucket may be older.
                            let has_replica = |last| state.has_other_replica(record.placement.node_id, last);
                            record.storage.last_restore_point.as_ref().is_some_and(has_replica)
                                && state.may_restart(record)
                        }
                        _ => true,
                    });
                    idle
                });
                let expire = |(sandbox_id, desired)| self.expire_idle(sandbox_id, desired, checked_at_ms);
                futures_util::stream::iter(idle).for_each_concurrent(MAX_PROPOSALS_IN_FLIGHT, expire).await;
            }
        })
    }

    /// Proposes `desired` for a sandbox that appeared idle at `idle_at_ms`, unless it is in use.
    async fn expire_idle(&self, sandbox_id: SandboxId, mut desired: Desired, idle_at_ms: u64) {
        let found = self
            .region
            .read(|state| state.sandboxes.get(&sandbox_id).map(|it| (it.phase.clone(), it.placement)));
        let Some((phase, Placement { generation, .. })) = found else { return };
        let (incarnation, mut closing) = (Incarnation { sandbox_id, generation }, None);
        if phase == Phase::Running {
            let Some(confirmed) = self.confirm_idle(incarnation, desired).await else { return };
            let Some(guard) = self.activity.close_if_idle(sandbox_id, idle_at_ms) else { return };
            (desired, closing) = (confirmed, Some(guard));
        }
        info!(%sandbox_id, ?desired, "lifecycle timer expired");
        let transition = match desired {
            Desired::Archived if phase == Phase::Lost => {
                RegionCommand::ArchiveLost { sandbox_id, now_ms: now_ms() }
            }
            Desired::Stopped | Desired::Deleted => {
                terminate(sandbox_id, desired, TerminationReason::Idle, None)
            }
            _ => RegionCommand::SetDesired { sandbox_id, desired, now_ms: now_ms(), reason: None },
        };
        match self.region.propose_promptly(transition).await {
            Ok(RegionOutcome::Applied) if closing.is_some() => {
                let _ = tokio::time::timeout(CLOSE_TIMEOUT, self.runner.wait_until_closed(incarnation)).await;
            }
            Ok(_) => {}
            Err(error) => warn!(%sandbox_id, %error, "proposal failed; will retry"),
        }
    }

    /// Proposes the runner's reports. If a proposal fails, the runner repeats the report on its next tick.
    pub fn propose_reports(
        self: Arc<Self>,
        mut reports: mpsc::Receiver<Report>,
        cancel: CancellationToken,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut in_flight = FuturesUnordered::new();
            loop {
                tokio::select! {
                    _ = cancel.cancelled() => return,
                    Some(()) = in_flight.next() => {}
                    report = reports.recv(), if in_flight.len() < MAX_REPORTS_IN_FLIGHT => match report {
                        Some(report) => in_flight.push(self.propose(report)),
                        None => return,
                    },
                }
            }
        })
    }

    async fn propose(&self, report: Report) {
        let Report { sandbox_id, generation, desired_version, kind, failure_cause } = report;
        let placement = Placement { node_id: self.me, generation };
        let incarnation = Incarnation { sandbox_id, generation };
        let report_phase = |phase, reason, is_saved| RegionCommand::ReportPhase {
            sandbox_id,
            placement,
            desired_version,
            phase,
            now_ms: now_ms(),
            reason,
            is_saved,
        };
        let in_phase = |phase, reason| report_phase(phase, reason, None);
        let volumes = self.volumes_after(sandbox_id, &kind);
        let is_pause = kind == ReportKind::Phase(Phase::Paused);
        let command = match kind {
            ReportKind::Phase(Phase::Failed { reason }) => match failure_cause {
                Some(cause) => RegionCommand::ReportFailure {
                    sandbox_id,
                    placement,
                    desired_version,
                    reason,
                    cause,
                    now_ms: now_ms(),
                },
                None => in_phase(Phase::Failed { reason }, None),
            },
            ReportKind::Phase(phase) => in_phase(phase, None),
            ReportKind::StoppedUnsaved => report_phase(Phase::Stopped, None, Some(false)),
            ReportKind::FinalCheckpoint { checkpoint, taken_at_ms } => {
                let is_disk_saved = self
                    .captures
                    .commit_final_restore_point(incarnation, desired_version, checkpoint, taken_at_ms)
                    .await;
                if !is_disk_saved || !self.save_volumes_of_stopped(incarnation, desired_version).await {
                    return;
                }
                report_phase(Phase::Stopped, None, Some(true))
            }
            ReportKind::ColdStarted { reason, cause } => RegionCommand::ReportColdStart {
                sandbox_id,
                placement,
                desired_version,
                reason,
                cause,
                now_ms: now_ms(),
            },
            ReportKind::OnlyFrozen { reason } => in_phase(Phase::Paused, Some(reason)),
            ReportKind::Deleted => {
                RegionCommand::ReportDeleted { sandbox_id, placement, now_ms: Some(now_ms()) }
            }
            ReportKind::Resized { resources, result } => RegionCommand::ReportResized {
                sandbox_id,
                placement,
                resources,
                failure: result.err(),
                now_ms: now_ms(),
            },
            ReportKind::Interrupted { reason } => {
                let is_newest = |record: &SandboxRecord| {
                    record.placement == placement && record.desired_version == desired_version
                };
                // A newer desired state comes from the user, and takes precedence.
                if !self.region.read(|state| state.sandboxes.get(&sandbox_id).is_some_and(is_newest)) {
                    return;
                }
                terminate(sandbox_id, Desired::Stopped, TerminationReason::NodeRestarted, Some(reason))
            }
            ReportKind::Captured { number, result } => {
                return self.captures.complete(incarnation, number, result).await;
            }
            ReportKind::CheckpointFailed { reason } => {
                return self.captures.report_outcome(incarnation, CaptureOutcome::Failed { reason }).await;
            }
            ReportKind::Checkpointed { checkpoint, taken_at_ms } => {
                return self
                    .captures
                    .commit_restore_points(vec![(incarnation, checkpoint, taken_at_ms)])
                    .await;
            }
            ReportKind::CheckpointedJointly(reports) => {
                return self.captures.commit_joint_restore_points(sandbox_id, reports).await;
            }
        };
        match self.region.propose(command).await {
            Ok(RegionOutcome::Applied) => {
                if is_pause {
                    self.has_paused.notify_one();
                }
                self.save_volumes(sandbox_id, volumes).await
            }
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(%sandbox_id, %generation, %rejection, "report rejected")
            }
            Err(error) => {
                warn!(%sandbox_id, %generation, %error, "report not delivered, it will be sent again")
            }
        }
    }
}
