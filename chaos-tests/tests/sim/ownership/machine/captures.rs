//! Takes checkpoints and completes requested captures by the production plans of [`atoll_consensus::capture`].
//!
//! An image is named after its sandbox, generation and number of writes, and its size is that number.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::capture::{
    CapturePlan, Replicas, is_stop_saved, report_restore_point, restore_point_outcome,
};
use atoll_consensus::state::region::{
    CaptureOutcome, LiveNodes, NodeHealth, RegionOutcome, SandboxRecord, SavedDisk,
};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Instance, Machine, Process, REQUEST_TIMEOUT};
use crate::ownership::InjectedBug;

const POLL_INTERVAL: Duration = Duration::from_millis(200);
const CHECKPOINT_INTERVAL_MS: u64 = 4_000;
const MAX_REQUEST_BYTES: usize = 256;
const MAX_FAILED_TARGETS: usize = 3;

/// The runner's state for one disk, which is lost when the node process restarts.
#[derive(Default)]
pub(super) struct Schedule {
    /// The time of the latest image.
    time_ms: u64,
    /// When the next periodic checkpoint is due, on this machine's clock.
    next_ms: u64,
    is_requested: bool,
    /// The desired version for which the final checkpoint was last taken.
    final_version: Option<u64>,
    /// The latest requested capture and its number. It is reported until the request is gone.
    captured: Option<(u64, SavedDisk)>,
}

impl Schedule {
    fn next_time(&self, restore_point_ms: u64, now_ms: u64) -> u64 {
        (self.time_ms.max(restore_point_ms) + 1).max(now_ms)
    }
}

impl Machine {
    pub(super) fn take_image(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        instance: &mut Instance,
    ) -> SavedDisk {
        let restore_point_ms = record.restore_point().map_or(0, |last| last.taken_at_ms);
        let taken_at_ms = instance.schedule.next_time(restore_point_ms, self.now_ms());
        instance.schedule.time_ms = taken_at_ms;
        let image = ImageRef::from(format!("{sandbox_id}-{}-{}", instance.generation, instance.work));
        self.observer.record_replica(&image, self.id);
        let (bytes, holders) = (instance.work, [self.id].into());
        SavedDisk { image, bytes, taken_at_ms, holders, mark: Some(taken_at_ms), in_bucket: None }
    }

    pub(super) async fn serve_hold(&self, mut stream: ByteStream) {
        let Ok(image) = read_message::<_, ImageRef>(&mut stream, MAX_REQUEST_BYTES).await else { return };
        self.wait_while_stopped().await;
        if !self.is_full.load(Ordering::Relaxed) {
            self.observer.record_replica(&image, self.id);
        }
        let _ = respond(&mut stream, &self.observer.holders(&image).contains(&self.id)).await;
    }

    pub(super) async fn serve_restore_point_request(&self, mut stream: ByteStream) {
        let Ok((sandbox_id, restore_point_ms)) = read_message(&mut stream, MAX_REQUEST_BYTES).await else {
            return;
        };
        self.wait_while_stopped().await;
        let _ = respond(&mut stream, &self.request_restore_point(sandbox_id, restore_point_ms)).await;
    }

    /// Returns the time from which restore points have every write so far.
    pub(super) fn request_restore_point(&self, sandbox_id: SandboxId, restore_point_ms: u64) -> Option<u64> {
        self.runner.lock().instances.get_mut(&sandbox_id).map(|instance| {
            instance.schedule.is_requested = true;
            instance.schedule.next_time(restore_point_ms, self.now_ms())
        })
    }
}

impl Process {
    /// Reads disks one at a time, as the runner does, and reports their images concurrently, as the node does.
    pub(super) async fn capture_loop(self: Arc<Process>) {
        let mut reports = JoinSet::new();
        loop {
            sleep(POLL_INTERVAL).await;
            self.machine.wait_while_stopped().await;
            while reports.try_join_next().is_some() {}
            for (sandbox_id, record) in self.assignments() {
                if self.phase_of(sandbox_id, &record).is_none() {
                    continue;
                }
                let mut runner = self.machine.runner.lock();
                let instance = runner.instances.get_mut(&sandbox_id).expect("it has a phase");
                if let Some(number) = record.pending_capture() {
                    let earlier = instance.schedule.captured.take().filter(|(earlier, _)| *earlier == number);
                    let (_, disk) = earlier
                        .unwrap_or_else(|| (number, self.machine.take_image(sandbox_id, &record, instance)));
                    instance.schedule.captured = Some((number, disk.clone()));
                    reports.spawn(Arc::clone(&self).complete_once(sandbox_id, record.clone(), number, disk));
                }
                if self.is_checkpoint_due(&record, instance) {
                    let checkpoint = self.machine.take_image(sandbox_id, &record, instance);
                    reports.spawn(Arc::clone(&self).commit_restore_point(sandbox_id, record, checkpoint));
                }
            }
        }
    }

    fn is_checkpoint_due(&self, record: &SandboxRecord, Instance { schedule, .. }: &mut Instance) -> bool {
        let now_ms = self.machine.now_ms();
        let final_version = (record.phase == Phase::Stopped).then_some(record.desired_version);
        let has_stopped = std::mem::replace(&mut schedule.final_version, final_version) != final_version;
        let is_due = std::mem::take(&mut schedule.is_requested) || has_stopped || now_ms >= schedule.next_ms;
        if is_due {
            schedule.next_ms = now_ms + CHECKPOINT_INTERVAL_MS;
        }
        is_due
    }

    async fn commit_restore_point(
        self: Arc<Process>,
        sandbox_id: SandboxId,
        taken_for: SandboxRecord,
        checkpoint: SavedDisk,
    ) {
        let final_ms = Some(checkpoint.taken_at_ms);
        self.advance_restore_point(sandbox_id, &taken_for, checkpoint).await;
        let is_saved = |record| is_stop_saved(&record, &self.live_nodes(), final_ms);
        if taken_for.desired == Desired::Stopped && self.current(sandbox_id, &taken_for).is_some_and(is_saved)
        {
            let report = self.phase_report(sandbox_id, &taken_for, Phase::Stopped, Some(true));
            let _ = timeout(REQUEST_TIMEOUT, self.region.propose(report)).await;
        }
    }

    /// Returns `None` if the outcome could not be recorded.
    async fn advance_restore_point(
        &self,
        sandbox_id: SandboxId,
        taken_for: &SandboxRecord,
        checkpoint: SavedDisk,
    ) -> Option<()> {
        let replicas = Replicas::of_restore_point(taken_for, &checkpoint.image);
        let holders = self.replicate(&checkpoint.image, Some(replicas)).await;
        let (record, work) = (self.current(sandbox_id, taken_for)?, checkpoint.bytes);
        let outcome =
            restore_point_outcome(&record, SavedDisk { holders, ..checkpoint }, &self.live_nodes(), false);
        let is_taken = matches!(outcome, CaptureOutcome::Taken(_));
        let report = report_restore_point(sandbox_id, record.placement, outcome, self.machine.now_ms());
        let outcome = timeout(REQUEST_TIMEOUT, self.region.propose(report)).await.ok()?.ok()?;
        if is_taken && outcome == RegionOutcome::Applied {
            self.machine.observer.record_restore_point(sandbox_id, work);
        }
        Some(())
    }

    async fn complete_once(
        self: Arc<Process>,
        sandbox_id: SandboxId,
        record: SandboxRecord,
        number: u64,
        disk: SavedDisk,
    ) {
        let completing = || self.completing.lock();
        if completing().insert(sandbox_id) {
            self.complete(sandbox_id, &record, number, disk).await;
            completing().remove(&sandbox_id);
        }
    }

    async fn complete(
        &self,
        sandbox_id: SandboxId,
        record: &SandboxRecord,
        number: u64,
        mut disk: SavedDisk,
    ) -> Option<()> {
        let mut plan = CapturePlan::new(sandbox_id, record, number)?;
        disk.holders = self.replicate(&disk.image, plan.disk_replicas()).await;
        plan.check_disk(&disk.holders, &self.live_nodes());
        if plan.advances_restore_point() && !self.machine.has_bug(InjectedBug::CaptureKeepsRestorePoint) {
            self.advance_restore_point(sandbox_id, record, disk.clone()).await?;
            plan.check_restore_point(&self.current(sandbox_id, record)?, &disk, &self.live_nodes());
        }
        let report = plan.report(Ok(disk), None, self.machine.now_ms());
        timeout(REQUEST_TIMEOUT, self.region.propose(report)).await.ok()?.ok().map(drop)
    }

    /// Returns the nodes that have confirmed the image, including this one.
    async fn replicate(&self, image: &ImageRef, replicas: Option<Replicas>) -> BTreeSet<NodeId> {
        let mut holders = BTreeSet::from([self.machine.id]);
        let Some(Replicas { count, preferred, .. }) = replicas else { return holders };
        let mut targets = self.peers.clone();
        self.region.read(|state| {
            targets.retain(|node| state.nodes.get(node).is_some_and(|node| node.health != NodeHealth::Down));
        });
        targets.sort_by_key(|node| (!preferred.contains(node), *node < self.machine.id));
        for node in targets.into_iter().take(count + MAX_FAILED_TARGETS - 1) {
            if holders.len() <= count && self.hold(node, image).await {
                holders.insert(node);
            }
        }
        holders
    }

    /// Returns whether the node has confirmed a replica of the image.
    pub(super) async fn hold(&self, node: NodeId, image: &ImageRef) -> bool {
        let held = call(self.link.as_ref(), node, StreamHeader::Hold, &image, REQUEST_TIMEOUT).await;
        self.machine.wait_while_stopped().await;
        held.unwrap_or(false)
    }

    /// Returns the sandbox's record, unless its instance has been replaced.
    pub(super) fn current(&self, sandbox_id: SandboxId, earlier: &SandboxRecord) -> Option<SandboxRecord> {
        let record = self.region.read(|state| state.sandboxes.get(&sandbox_id).cloned());
        record.filter(|record| record.placement == earlier.placement)
    }

    pub(super) fn live_nodes(&self) -> LiveNodes {
        self.region.read(|state| state.live_nodes(|_| true))
    }
}
