//! This node as an owner: passes the region's decisions to the runner, and the runner's reports to the region.

pub mod buckets;
pub mod captures;
pub mod causes;
pub mod claims;
mod idle;
pub mod lease;
pub mod moves;
pub mod saving;
pub mod secrets;
pub mod specs;
pub mod telemetry;
pub mod unbuilt;
pub mod uploads;

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use atoll_api::durability::OnPartition;
use atoll_api::ids::{Generation, NodeId, RegionName, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::{Checkpoint, RegionCommand, RegionOutcome, SandboxRecord, Warm};
use atoll_reconciler::{
    Assignment, CaptureWish, CheckpointTaken, CheckpointWish, Origin, Report, ReportKind, RunnerHandle,
};
use atoll_runtime::Kept;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::clock::now_ms;
use crate::leader::duties::SUSPENDING_SINCE;
use crate::owner::buckets::SandboxBuckets;
use crate::owner::captures::{Captures, image_name};
use crate::owner::idle::idle_wish;
use crate::owner::secrets::SandboxSecrets;
use crate::owner::specs::Specs;
use crate::routing::activity::Activity;

/// Assignments are also sent on this tick, in case a change notification was missed.
const TICK: Duration = Duration::from_secs(2);
/// How often idle sandboxes are looked for.
const IDLE_TICK: Duration = Duration::from_secs(10);
const COPIES_TICK: Duration = Duration::from_secs(30);
/// Reports proposed at the same time. More wait in the runner's bounded channel.
const REPORTS_IN_FLIGHT_MAX: usize = 256;

pub struct Owner {
    pub me: NodeId,
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    pub runner: RunnerHandle,
    pub activity: Arc<Activity>,
    pub captures: Captures,
    pub secrets: Arc<SandboxSecrets>,
    pub buckets: SandboxBuckets,
    pub specs: Mutex<Specs>,
}

impl Owner {
    /// Tells the runner what this node should run, on every change of the replica and on a tick.
    pub async fn follow_placements(self: Arc<Self>, cancel: CancellationToken) {
        let mut changes = self.region.changes();
        let mut news_of_secrets = self.secrets.changes();
        let mut tick = tokio::time::interval(TICK);
        let mut told = None;
        loop {
            tokio::select! {
                _ = cancel.cancelled() => return,
                _ = tick.tick() => told = None,
                changed = changes.changed() => if changed.is_err() { return },
                changed = news_of_secrets.changed(), if self.secrets.is_awaited() => if changed.is_err() { return },
            }
            news_of_secrets.borrow_and_update();
            changes.borrow_and_update();
            // Most changes are about other nodes, and the runner would look at all of its sandboxes for each.
            if let Some(wanted) = self.wanted().filter(|wanted| told.as_ref() != Some(wanted)) {
                told = Some(wanted.clone());
                self.runner.set_wanted(wanted);
            }
        }
    }

    /// `None` until the replica has its region's first entry: an empty list would make the runner remove everything.
    fn wanted(&self) -> Option<Vec<Assignment>> {
        let mut specs = self.specs.lock().unwrap_or_else(PoisonError::into_inner);
        let mut wanted: Vec<Assignment> = self.region.read(|state| {
            state.ordinal?;
            // A node that the region does not know yet owns nothing, but must not remove its sandboxes for that reason.
            state.nodes.get(&self.me)?;
            // A sandbox that still waits for its disk (a fork, or one whose image is being built) can only be deleted.
            let placed = state.assignments(self.me).filter(|(_, record)| !record.is_disk_awaited());
            // Who mounts a volume that is still being made here comes after it.
            let is_ready = |record: &SandboxRecord| {
                let mut volumes = record.spec.volumes.mounted().iter();
                record.phase != Phase::Pending
                    || record.desired == Desired::Deleted
                    || volumes.all(|mounted| {
                        let volume = state.sandboxes.get(&mounted.volume);
                        volume.is_some_and(|volume| volume.phase == Phase::Running)
                    })
            };
            let placed = placed.filter(|(_, record)| is_ready(record));
            let assignment = |(sandbox_id, record): (SandboxId, &SandboxRecord)| {
                let mut assignment = self.assignment(&mut specs, sandbox_id, record);
                let wants_memory = matches!(record.desired, Desired::Running | Desired::Paused);
                // What it has mounted is old: its volumes were started elsewhere. It goes there when somebody starts it.
                if wants_memory && state.is_left_behind(sandbox_id, record) {
                    assignment.desired = Desired::Stopped;
                }
                assignment
            };
            Some(placed.map(assignment).collect())
        })?;
        specs.forget_others();
        // Not before, as that would ask for the cluster's state while the region's is held.
        let mut told = BTreeSet::new();
        wanted.retain_mut(|Assignment { sandbox_id, generation, phase, desired, spec, .. }| {
            if !spec.buckets.is_empty() {
                self.buckets.tell(&mut Arc::make_mut(spec).buckets);
            }
            if spec.secrets.is_empty() {
                return true;
            }
            told.insert(*sandbox_id);
            let is_new =
                *generation == Generation::FIRST && *phase == Phase::Pending && *desired != Desired::Deleted;
            self.secrets.tell(*sandbox_id, is_new, Arc::make_mut(spec))
        });
        self.secrets.forget_others(&told);
        Some(wanted)
    }

    fn assignment(&self, specs: &mut Specs, sandbox_id: SandboxId, record: &SandboxRecord) -> Assignment {
        Assignment {
            sandbox_id,
            generation: record.placement.generation,
            spec: specs.of(&self.home, sandbox_id, record),
            desired: record.desired,
            desired_version: record.desired_version,
            phase: record.phase.clone(),
            made_by_version: record.restored_version.max(1),
            capture: record.capture_wanted().map(|number| CaptureWish {
                number,
                name: image_name(record.organization_id, sandbox_id),
                with_memory: record.is_memory_wanted(),
            }),
            checkpoint: self.checkpoint_wish(sandbox_id, record),
            resizing: record.resized_from.is_some(),
            memory: record.memory.clone(),
            is_spared: is_spared(record),
            origin: match record.warm {
                Some(Warm { claim_id: Some(_), .. }) => Origin::Claimed,
                Some(Warm { claim_id: None, .. }) | None => Origin::Asked,
            },
        }
    }

    /// `None` for sandboxes that no other node ever starts: members of warm pools, and those that end with another one or are archived.
    pub(self) fn checkpoint_wish(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
    ) -> Option<CheckpointWish> {
        let is_kept = record.member_of().is_none()
            && record.spec.link.is_none()
            && !matches!(record.desired, Desired::Deleted | Desired::Archived)
            && self.captures.are_checkpoints_known();
        let last = |checkpoint: &Checkpoint| CheckpointTaken {
            kept: Kept { reference: checkpoint.image.clone(), bytes: checkpoint.bytes },
            mark: checkpoint.mark,
        };
        let interval_s = record.durability().checkpoint_interval_s;
        is_kept.then(|| CheckpointWish {
            name: image_name(record.organization_id, sandbox_id),
            every: (interval_s > 0).then(|| Duration::from_secs(interval_s.into())),
            last: record.checkpoint.as_ref().filter(|checkpoint| checkpoint.mark != 0).map(last),
        })
    }

    /// Pauses, stops, archives or deletes sandboxes that have been idle for the interval set for that.
    pub async fn retire_idle(self: Arc<Self>, cancel: CancellationToken) {
        // Uses before this process started are unknown, so every interval starts over.
        let began_at_ms = now_ms();
        let mut tick = tokio::time::interval(IDLE_TICK);
        loop {
            tokio::select! {
                _ = cancel.cancelled() => return,
                _ = tick.tick() => {}
            }
            let idle: Vec<(SandboxId, Desired)> = self.region.read(|state| {
                let wish = |(sandbox_id, record)| {
                    let used_at_ms = self.activity.last_ms(sandbox_id).unwrap_or(began_at_ms);
                    Some((sandbox_id, idle_wish(record, Some(used_at_ms), now_ms())?))
                };
                let mut idle: Vec<_> = state.assignments(self.me).filter_map(wish).collect();
                // Archived sandboxes have no owner, and that of a lost one is away, so the region's leader handles them.
                if self.region.is_leader() {
                    let is_nobodys =
                        |record: &SandboxRecord| record.is_archived() || record.phase == Phase::Lost;
                    let nobodys = state.sandboxes.iter().filter(|(_, record)| is_nobodys(record));
                    idle.extend(
                        nobodys.filter_map(|(id, record)| Some((*id, idle_wish(record, None, now_ms())?))),
                    );
                }
                // As for users, a sandbox with forks cannot be deleted.
                idle.retain(|(id, desired)| {
                    *desired != Desired::Deleted || state.forks(*id).next().is_none()
                });
                idle
            });
            for (sandbox_id, desired) in idle {
                info!(%sandbox_id, ?desired, "it is time for that");
                let wish = RegionCommand::SetDesired { sandbox_id, desired, now_ms: now_ms(), reason: None };
                if let Err(error) = self.region.propose(wish).await {
                    warn!(%sandbox_id, %error, "not proposed, it will be looked at again");
                }
            }
        }
    }

    /// Lets no checkpoint stay on this node alone for long.
    pub async fn restore_copies(self: Arc<Self>, cancel: CancellationToken) {
        let mut tick = tokio::time::interval(COPIES_TICK);
        while cancel.run_until_cancelled(tick.tick()).await.is_some() {
            cancel.run_until_cancelled(self.captures.restore_copies()).await;
        }
    }

    /// Proposes what the runner reports. What cannot be decided now is reported again on the runner's tick.
    pub async fn propose_reports(
        self: Arc<Self>,
        mut reports: mpsc::Receiver<Report>,
        cancel: CancellationToken,
    ) {
        let mut in_flight = FuturesUnordered::new();
        loop {
            tokio::select! {
                _ = cancel.cancelled() => return,
                Some(()) = in_flight.next() => {}
                report = reports.recv(), if in_flight.len() < REPORTS_IN_FLIGHT_MAX => match report {
                    Some(report) => in_flight.push(self.propose(report)),
                    None => return,
                },
            }
        }
    }

    async fn propose(&self, report: Report) {
        let Report { sandbox_id, generation, desired_version, kind } = report;
        let placement = Placement { node_id: self.me, generation };
        let in_phase = |phase, reason| RegionCommand::ReportPhase {
            sandbox_id,
            placement,
            desired_version,
            phase,
            now_ms: now_ms(),
            reason,
        };
        let command = match kind {
            ReportKind::Phase(phase) => in_phase(phase, None),
            ReportKind::BeganAnew { reason } => {
                // Replicas of earlier releases would not keep it, and differ from others.
                let is_understood = self.cluster.read(ClusterState::command_version) >= SUSPENDING_SINCE;
                in_phase(Phase::Running, Some(reason).filter(|_| is_understood))
            }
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
                let (desired, now_ms) = (Desired::Stopped, now_ms());
                RegionCommand::SetDesired { sandbox_id, desired, now_ms, reason: Some(reason) }
            }
            ReportKind::Captured { number, result } => {
                return self.captures.settle(sandbox_id, generation, number, result).await;
            }
            ReportKind::Checkpointed(taken) => {
                return self.captures.keep_checkpoint(sandbox_id, generation, taken).await;
            }
        };
        match self.region.propose(command).await {
            Ok(RegionOutcome::Applied) => {}
            Ok(RegionOutcome::Rejected(rejection)) => {
                debug!(%sandbox_id, %generation, %rejection, "report not taken")
            }
            Err(error) => {
                warn!(%sandbox_id, %generation, %error, "report not delivered, it will be sent again")
            }
        }
    }
}
/// Whether it runs on when this node has lost touch with the others. Not if it mounts a volume: that may go on elsewhere, and nobody must write to it
/// here meanwhile.
fn is_spared(record: &SandboxRecord) -> bool {
    record.durability().on_partition == OnPartition::KeepRunning && record.spec.volumes.mounted().is_empty()
}
