//! Empties this node before its machine shuts down. [`atoll_consensus::shutdown`] has the decisions.
//!
//! The machine may lose its power at any time, so the cheapest protection comes first:
//!
//! 1. Every disk gets a restore point while its sandbox runs.
//! 2. Sandboxes move to other nodes with their memory: running before paused, and small before large.
//! 3. The sandboxes that remain are frozen, and their last changes are replicated.
//!
//! The runner then saves the memory of the remaining sandboxes to the local disk, which needs no other node.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Phase;
use atoll_consensus::moves::{Drain, MovePlan};
use atoll_consensus::shutdown::{ShutdownStage, Shutdowns};
use atoll_consensus::state::region::{NodeHealth, RegionState, SandboxRecord};
use atoll_reconciler::{MigrationScope, Released};
use atoll_runtime::Incarnation;
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{info, warn};

use super::Mover;
use crate::owner::Owner;
use crate::owner::disk_saver::Disk;

/// How long the region may take to act on a heartbeat.
const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Longer than an election.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// How long each round of moves waits for sandboxes that are starting, stopping or being copied.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a move waits for the restore points that precede it.
const PRESAVE_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MOVE_ROUNDS: usize = 3;
const CONCURRENCY_MAX: usize = 8;

impl Owner {
    pub(in crate::owner) fn shutdowns(&self) -> Shutdowns {
        Shutdowns { voters: self.region.status().voters, stages: self.peers.shutdown_stages() }
    }
}

impl Mover {
    /// Returns when the node may exit, which it then must: the sandboxes that remain stay frozen. The three
    /// steps end after a quarter, three quarters and all of `limit`.
    pub fn evacuate(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.owner.runner.record_shutdown();
            if !self.owner.disks.can_replicate() {
                return;
            }
            info!("the machine is shutting down; saving and moving its sandboxes");
            self.peers.announce_shutdown(ShutdownStage::Evacuating);
            tokio::select! {
                () = self.run_stages(Instant::now(), limit) => {}
                () = self.wait_for_quorum_loss() => warn!("the region has no quorum, so the sandboxes stay on this machine"),
            }
        })
    }

    async fn run_stages(&self, start: Instant, limit: Duration) {
        let Owner { me, disks, .. } = &*self.owner;
        let is_cordoned = |state: &RegionState, _: &Shutdowns| {
            state.nodes.get(me).is_none_or(|node| node.health != NodeHealth::Ready)
        };
        let running = self.running().iter().map(|(id, record)| Disk::new(*id, record)).collect();
        let (saved, ..) = tokio::join!(
            disks.save(running, start + limit / 4),
            self.wait_until(ANNOUNCE_TIMEOUT, is_cordoned),
            self.release_standby()
        );
        if let Err(unsaved) = saved {
            warn!(%unsaved, "not every disk has a new restore point yet");
        }
        // A move that is cancelled here leaves its sandboxes frozen, so it is harmless if it is still committed.
        if timeout_at(start + limit * 3 / 4, self.move_all()).await.is_err() {
            warn!("not every sandbox has moved within half of runtime.shutdown_timeout_s");
        }
        if timeout_at(start + limit, self.freeze_and_save_all()).await.is_err() {
            warn!("the latest changes of some sandboxes are only on this machine");
        }
        self.peers.announce_shutdown(ShutdownStage::Done);
        self.wait_until(ANNOUNCE_TIMEOUT, |state, shutdowns| shutdowns.are_recorded(state)).await;
        info!(remaining = self.running().len(), elapsed = ?start.elapsed(), "evacuated this node");
        self.wait_until(limit.saturating_sub(start.elapsed()), |_, shutdowns| !shutdowns.need_quorum()).await;
    }

    async fn move_all(&self) {
        // A drain may be in progress.
        let _guard = self.cursor.lock().await;
        for _ in 0..MOVE_ROUNDS {
            let plans = self.plans();
            stream::iter(&plans)
                .for_each_concurrent(concurrency(), |(sandbox_id, plan)| self.try_move(*sandbox_id, plan))
                .await;
            self.wait_until(SETTLE_TIMEOUT, |state, _| {
                !state.assignments(self.owner.me).any(|(_, record)| is_busy(record))
            })
            .await;
        }
    }

    fn plans(&self) -> Vec<(SandboxId, MovePlan)> {
        let mut plans: Vec<_> = self.owner.region.read(|state| {
            let mut drain = Drain::of(state, self.owner.me);
            drain.movable.clone().into_iter().filter_map(|id| Some((id, drain.take(state, id)?))).collect()
        });
        plans.sort_by_cached_key(|(_, plan)| {
            let records = || plan.members.iter().map(|(_, record)| record);
            let bytes: u64 =
                records().filter_map(SandboxRecord::restore_point).map(|saved| saved.bytes).sum();
            (records().all(|record| record.phase == Phase::Paused), bytes)
        });
        plans
    }

    /// Replicates the changes made while the plan waited for its turn, which would otherwise lengthen the interruption.
    async fn save_before_move(&self, plan: &MovePlan) {
        let shutdowns = self.owner.shutdowns();
        if !self.owner.region.read(|state| shutdowns.should_move(state)) {
            return;
        }
        let running = plan.members.iter().filter(|(_, record)| record.phase == Phase::Running);
        let running: Vec<Disk> = running.map(|(id, record)| Disk::new(*id, record)).collect();
        if let Err(unsaved) = self.owner.disks.save(running, Instant::now() + PRESAVE_TIMEOUT).await {
            warn!(%unsaved, "a move includes changes that were not sent in advance");
        }
    }

    async fn try_move(&self, sandbox_id: SandboxId, plan: &MovePlan) {
        self.save_before_move(plan).await;
        let shutdowns = self.owner.shutdowns();
        // The records may have changed while the plan waited for its turn.
        let current = self.owner.region.read(|state| {
            let movable = plan.members.iter().map(|(id, _)| *id).collect();
            Drain { movable, staying: 0 }.take(state, sandbox_id).filter(|_| shutdowns.should_move(state))
        });
        if let Some(plan) = current
            && let Err(reason) = self.transfer(sandbox_id, &plan, None).await
        {
            warn!(%sandbox_id, reason, "cannot move a sandbox before the shutdown");
        }
    }

    async fn freeze_and_save_all(&self) {
        let (volumes, sandboxes): (Vec<_>, Vec<_>) =
            self.running().into_iter().partition(|(_, record)| record.is_volume());
        // A volume is final only when no sandbox can write to it.
        for disks in [sandboxes, volumes] {
            stream::iter(disks)
                .for_each_concurrent(CONCURRENCY_MAX, |(id, record)| self.freeze_and_save(id, record))
                .await;
        }
    }

    async fn freeze_and_save(&self, sandbox_id: SandboxId, record: SandboxRecord) {
        let Some(policy) = self.owner.checkpoint_policy(sandbox_id, &record) else { return };
        let incarnation = Incarnation { sandbox_id, generation: record.placement.generation };
        match self.owner.runner.release(incarnation, &policy, MigrationScope::Disk).await {
            Ok(Released { disk: Some(disk), taken_at_ms, .. }) => {
                self.owner.captures.commit_restore_points(vec![(incarnation, disk, taken_at_ms)]).await;
            }
            Ok(Released { disk: None, .. }) => {}
            Err(reason) => warn!(%sandbox_id, reason, "cannot save a disk before the shutdown"),
        }
    }

    /// Returns this node's running sandboxes and volumes that have restore points.
    fn running(&self) -> BTreeMap<SandboxId, SandboxRecord> {
        self.owner.region.read(|state| {
            let running = state
                .assignments(self.owner.me)
                .filter(|(_, record)| record.phase == Phase::Running && record.takes_restore_points());
            running.map(|(sandbox_id, record)| (sandbox_id, record.clone())).collect()
        })
    }

    /// Waits for a condition, but not beyond `limit`.
    async fn wait_until(&self, limit: Duration, condition: impl Fn(&RegionState, &Shutdowns) -> bool) {
        let deadline = Instant::now() + limit;
        while Instant::now() < deadline {
            let shutdowns = self.owner.shutdowns();
            if self.owner.region.read(|state| condition(state, &shutdowns)) {
                return;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn wait_for_quorum_loss(&self) {
        let mut confirmed_at = Instant::now();
        while let Some(remaining) = QUORUM_TIMEOUT.checked_sub(confirmed_at.elapsed()) {
            if matches!(timeout(remaining, self.owner.region.linearize()).await, Ok(Ok(()))) {
                confirmed_at = Instant::now();
            }
            sleep(QUORUM_TIMEOUT / 10).await;
        }
    }
}

/// Each move keeps about two CPUs busy. More moves than that allows would only freeze their sandboxes for longer.
fn concurrency() -> usize {
    std::thread::available_parallelism().map_or(1, |cpus| (cpus.get() / 2).clamp(1, CONCURRENCY_MAX))
}

/// Returns whether an operation is in progress that prevents a move, or that has yet to save the disk.
fn is_busy(record: &SandboxRecord) -> bool {
    use Phase::{Pausing, Pending, Resuming, Starting, Stopping};
    matches!(record.phase, Pending | Starting | Stopping | Pausing | Resuming)
        || record.storage.is_unsaved
        || !record.storage.captures.is_empty()
}
