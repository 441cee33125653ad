//! Holds a sandbox's replies until the writes before them survive the loss of this node.
//!
//! If a save fails or is slow, the gate records that the disk is ahead of its restore point, which suspends failover,
//! and then lets replies pass. [`catch_up`] ends that state.

mod catch_up;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Placement};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::region::{Protection, RegionCommand, RegionOutcome, RegionState, SandboxRecord};
use atoll_reconciler::RunnerHandle;
use atoll_runtime::{Incarnation, SyncCount, SyncCounter};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{debug, warn};

use super::disk_saver::{Cause, Disk, DiskSaver, Unsaved};
use crate::context::NodeContext;

/// How long a reply waits for a save. This is well below the timeouts of the SDKs.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a reply then waits for the region to suspend failover.
const REPORT_TIMEOUT: Duration = Duration::from_secs(15);
/// The same wait in a region without automatic failover, where the reply passes in any case.
const ADVISORY_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
/// A group of replies is complete once none has arrived for this long.
const GROUP_GAP: Duration = Duration::from_millis(5);
const GROUP_DELAY_MAX: Duration = Duration::from_millis(100);

/// The writes that a reply acknowledges.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Writes {
    /// For the daemon's replies, because commands rarely sync their files.
    All,
    /// For an application's replies, so that a server does not wait for its log.
    Synced,
}

pub struct ReplyGate {
    me: NodeId,
    cluster: ClusterGroup,
    region: RegionGroup,
    runner: RunnerHandle,
    saver: Arc<DiskSaver>,
    disks: Mutex<HashMap<Incarnation, Arc<DiskState>>>,
}

/// What all connections know about one disk.
#[derive(Default)]
struct DiskState {
    /// One reply at a time saves the disk, for all replies that arrived before it began.
    turn: tokio::sync::Mutex<Turn>,
    saved_syncs: Mutex<Option<SavedSyncs>>,
    /// The number of applications' replies that have queued for a turn.
    arrivals: AtomicU64,
}

#[derive(Default)]
struct Turn {
    /// When the latest completed sync and save began.
    synced_from: Option<Instant>,
    saved_from: Option<Instant>,
    refused_at: Option<Instant>,
    /// How long the latest save took, and the [arrivals](DiskState::arrivals) before it.
    save_duration: Duration,
    saved_arrivals: u64,
    /// Whether this process has reported the disk as ahead, and has proposed nothing else since.
    is_ahead: bool,
}

/// The restore point has every synced write while the counter still has this count.
struct SavedSyncs {
    counter: SyncCounter,
    count: SyncCount,
    /// A later run of the sandbox may have another device.
    desired_version: u64,
}

/// The gate of one connection.
pub struct Passage {
    gate: Arc<ReplyGate>,
    writes: Writes,
    /// The sandbox's disk, followed by the volumes that it can write to.
    disks: Vec<GatedDisk>,
}

struct GatedDisk {
    incarnation: Incarnation,
    disk: Disk,
    state: Arc<DiskState>,
}

impl ReplyGate {
    pub fn new(node: &NodeContext, runner: RunnerHandle, saver: Arc<DiskSaver>) -> ReplyGate {
        let (cluster, region) = (node.cluster.clone(), node.region.clone());
        ReplyGate { me: node.me, cluster, region, runner, saver, disks: Mutex::default() }
    }

    /// Returns the gate for a new connection, or `None` if the incarnation has been replaced.
    pub fn passage(self: &Arc<Self>, incarnation: Incarnation, writes: Writes) -> Option<Passage> {
        let Incarnation { sandbox_id, generation } = incarnation;
        self.region.read(|state| {
            let record = state
                .sandboxes
                .get(&sandbox_id)
                .filter(|record| record.placement.generation == generation)?;
            let disks = std::iter::once((sandbox_id, record)).chain(state.volumes_to_save(record));
            let disks = disks.map(|(id, record)| self.gated_disk(id, record)).collect();
            Some(Passage { gate: self.clone(), writes, disks })
        })
    }

    fn gated_disk(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> GatedDisk {
        let incarnation = Incarnation { sandbox_id, generation: record.placement.generation };
        let state = self.disks.lock().entry(incarnation).or_default().clone();
        state.saved_syncs.lock().take_if(|syncs| syncs.desired_version != record.desired_version);
        GatedDisk { incarnation, disk: Disk::for_reply(sandbox_id, record), state }
    }

    fn placement(&self, disk: &GatedDisk) -> Placement {
        Placement { node_id: self.me, generation: disk.incarnation.generation }
    }

    /// Reads the disk's record, unless the disk has been replaced.
    fn read<T>(&self, disk: &GatedDisk, read: impl FnOnce(&RegionState, &SandboxRecord) -> T) -> Option<T> {
        self.region.read(|state| {
            let record = state.sandboxes.get(&disk.incarnation.sandbox_id)?;
            (record.placement == self.placement(disk)).then(|| read(state, record))
        })
    }

    async fn pass(
        &self,
        disk: &GatedDisk,
        writes: Writes,
        protection: Protection,
        arrived: Instant,
    ) -> io::Result<()> {
        if writes == Writes::Synced
            && self.refresh_saved_syncs(disk).await.is_some()
            && disk.has_saved_syncs()
        {
            return Ok(());
        }
        disk.state.arrivals.fetch_add(u64::from(writes == Writes::Synced), Ordering::Relaxed);
        let mut turn = disk.state.turn.lock().await;
        // A node that returns from a power cut keeps its own disk, even if another node has a replica.
        let needs_sync = writes == Writes::All && turn.synced_from < Some(arrived);
        let needs_save = protection == Protection::Replica
            && turn.saved_from < Some(arrived)
            && !self.is_ahead(disk, &turn);
        if needs_save && turn.refused_at >= Some(arrived) {
            return Err(refusal());
        }
        if needs_save {
            turn.saved_arrivals = disk.state.complete_group(&turn).await;
        }
        let (began, deadline) = (Instant::now(), arrived + SAVE_TIMEOUT);
        let sync = async { needs_sync && self.sync(disk, deadline).await };
        let save = async {
            if needs_save { Some(self.saver.save_for_reply(&disk.disk, deadline).await) } else { None }
        };
        let (is_synced, saved) = tokio::join!(sync, save);
        if is_synced {
            turn.synced_from = Some(began);
        }
        match saved {
            None => {}
            Some(Ok(())) => (turn.saved_from, turn.save_duration) = (Some(began), began.elapsed()),
            Some(Err(Unsaved { cause: Cause::NodeLost, .. })) => return Err(refusal()),
            Some(Err(unsaved)) => self.suspend_failover(disk, &mut turn, &unsaved.to_string()).await?,
        }
        Ok(())
    }

    async fn refresh_saved_syncs(&self, disk: &GatedDisk) -> Option<()> {
        let live = self.saver.live_nodes();
        let (mark, desired_version) =
            self.read(disk, |_, record| (record.saved_mark(&live), record.desired_version))?;
        let count =
            timeout(SAVE_TIMEOUT, self.runner.saved_syncs(disk.incarnation, mark?)).await.ok()?.ok()??;
        let counter = SyncCounter::open(count.device).ok()?;
        *disk.state.saved_syncs.lock() = Some(SavedSyncs { counter, count, desired_version });
        Some(())
    }

    async fn sync(&self, disk: &GatedDisk, deadline: Instant) -> bool {
        let synced = timeout_at(deadline, self.runner.sync_disk(disk.incarnation)).await;
        let is_synced = matches!(synced, Ok(Ok(())));
        if !is_synced {
            debug!(sandbox_id = %disk.incarnation.sandbox_id, ?synced, "cannot sync a disk before a reply");
        }
        is_synced
    }

    /// Returns whether replies may pass without a save. The record alone cannot tell, because a proposal that clears
    /// its mark may still be in transit.
    fn is_ahead(&self, disk: &GatedDisk, turn: &Turn) -> bool {
        turn.is_ahead
            && (self.read(disk, |_, record| record.is_ahead()) == Some(true) || !self.has_failover())
    }

    fn has_failover(&self) -> bool {
        self.region.read(|state| state.nodes.get(&self.me).is_some_and(|node| node.fences))
    }

    /// Fails if the sandbox could still restart elsewhere without its latest changes.
    async fn suspend_failover(&self, disk: &GatedDisk, turn: &mut Turn, reason: &str) -> io::Result<()> {
        let sandbox_id = disk.incarnation.sandbox_id;
        let is_gone = self.region.read(|state| {
            state.sandboxes.get(&sandbox_id).is_none_or(|record| record.desired == Desired::Deleted)
        });
        // During an upgrade, replicas of the previous release would not understand the command.
        if is_gone || !self.cluster.is_upgraded() {
            return Ok(());
        }
        let has_failover = self.has_failover();
        let report =
            RegionCommand::ReportAhead { sandbox_id, placement: self.placement(disk), is_ahead: true };
        let limit = if has_failover { REPORT_TIMEOUT } else { ADVISORY_REPORT_TIMEOUT };
        let reported = timeout(limit, self.region.propose_barrier(report)).await;
        turn.is_ahead = !has_failover || matches!(reported, Ok(Ok(RegionOutcome::Applied)));
        if turn.is_ahead {
            warn!(%sandbox_id, reason, "failover is suspended until the disk is saved");
            return Ok(());
        }
        warn!(%sandbox_id, reason, ?reported, "cannot suspend failover; closing the connections that wait");
        turn.refused_at = Some(Instant::now());
        Err(refusal())
    }
}

fn refusal() -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionAborted, "the writes before the reply could not be saved")
}

impl DiskState {
    /// Delays a save while several replies wait and more keep arriving, as a database's group commit does. Saves that
    /// follow each other directly would leave a busy server little time to work. Returns the number of arrivals.
    async fn complete_group(&self, turn: &Turn) -> u64 {
        let deadline = Instant::now() + GROUP_DELAY_MAX.min(2 * turn.save_duration);
        let (mut before, mut arrivals) = (turn.saved_arrivals + 1, self.arrivals.load(Ordering::Relaxed));
        while arrivals > before && Instant::now() < deadline {
            sleep(GROUP_GAP).await;
            (before, arrivals) = (arrivals, self.arrivals.load(Ordering::Relaxed));
        }
        arrivals
    }
}

impl GatedDisk {
    fn has_saved_syncs(&self) -> bool {
        self.state.saved_syncs.lock().as_ref().is_some_and(|syncs| syncs.counter.read() == Some(syncs.count))
    }
}

impl Passage {
    /// Returns whether the bytes that the sandbox has sent so far may pass without [`Passage::wait`].
    pub fn is_open(&self) -> bool {
        self.unconfirmed().is_empty()
    }

    /// Waits until the bytes that the sandbox sent before this call may pass. After an error, they never may.
    pub async fn wait(&self) -> io::Result<()> {
        let (arrived, mut passed) = (Instant::now(), Ok(()));
        // One at a time, because the first save usually includes the other disks.
        for (disk, protection) in self.unconfirmed() {
            passed = self.gate.pass(disk, self.writes, protection, arrived).await;
            if passed.is_err() {
                break;
            }
        }
        self.gate.runner.metrics().reply_waits.observe(arrived.elapsed().as_secs_f64());
        passed
    }

    /// Returns the approximate number of open connections to the sandbox.
    pub fn connections(&self) -> usize {
        self.disks.first().map_or(1, |disk| Arc::strong_count(&disk.state))
    }

    /// Returns the disks that may have unprotected writes.
    fn unconfirmed(&self) -> Vec<(&GatedDisk, Protection)> {
        let is_synced_only = self.writes == Writes::Synced;
        let mut disks =
            self.disks.iter().filter(|disk| !(is_synced_only && disk.has_saved_syncs())).peekable();
        if disks.peek().is_none() {
            return Vec::new();
        }
        self.gate.region.read(|state| {
            let protection = |disk: &GatedDisk| {
                state.sandboxes.get(&disk.incarnation.sandbox_id).and_then(|record| state.protection(record))
            };
            // The sandbox's label also applies to its writes to volumes.
            let is_gated = self.disks.first().and_then(protection).is_some();
            let gated = disks.filter_map(|disk| Some((disk, protection(disk).filter(|_| is_gated)?)));
            gated.filter(|(_, protection)| !is_synced_only || *protection == Protection::Replica).collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_save_waits_only_while_a_group_of_replies_grows() {
        for (queued, later, gaps) in [(1, 0, 0), (2, 0, 1), (2, 3, 4), (2, 1000, 20)] {
            let state = DiskState { arrivals: queued.into(), ..DiskState::default() };
            let (turn, began) = (Turn { save_duration: SAVE_TIMEOUT, ..Turn::default() }, Instant::now());
            let arrive = async {
                sleep(Duration::from_millis(1)).await;
                for _ in 0..later {
                    state.arrivals.fetch_add(1, Ordering::Relaxed);
                    sleep(GROUP_GAP).await;
                }
            };

            let (waited, ()) = tokio::join!(
                async {
                    state.complete_group(&turn).await;
                    began.elapsed()
                },
                arrive
            );

            assert_eq!(waited, GROUP_GAP * gaps, "{queued} and {later}");
        }
    }
}
