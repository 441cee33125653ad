//! Saves the disks that are ahead of their restore points, and then lets them fail over again.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Phase;
use atoll_consensus::state::region::{Protection, RegionCommand, RegionState, SandboxRecord, Selection};
use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::info;

use super::{ADVISORY_REPORT_TIMEOUT, GatedDisk, ReplyGate, SAVE_TIMEOUT};
use crate::owner::assignments::restore_point_ms;
use crate::ticker::ticker;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How long to wait for the bulk of the changes, while replies pass.
const BULK_TIMEOUT: Duration = Duration::from_secs(300);
/// How long replies wait for the rest. It is shorter than their own timeout.
const REST_TIMEOUT: Duration = SAVE_TIMEOUT.saturating_sub(Duration::from_secs(2));
/// Each attempt may freeze the sandbox, so the delay between them doubles up to this.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(120);

impl ReplyGate {
    pub fn run(self: Arc<Self>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        let rounds = async move {
            let (mut tick, mut selection) = (ticker(POLL_INTERVAL), Selection::default());
            let (mut busy, mut in_flight) = (HashSet::new(), FuturesUnordered::new());
            loop {
                tokio::select! {
                    Some(incarnation) = in_flight.next() => drop(busy.remove(&incarnation)),
                    _ = tick.tick() => {
                        for disk in self.unsaved_disks(&mut selection).into_iter().filter(|disk| busy.insert(disk.incarnation)) {
                            let gate = &self;
                            in_flight.push(async move {
                                gate.catch_up(&disk).await;
                                disk.incarnation
                            });
                        }
                    }
                }
            }
        };
        Box::pin(async move {
            cancel.run_until_cancelled(rounds).await;
        })
    }

    /// Returns the disks that need [`ReplyGate::catch_up`], and forgets the others unless they have connections.
    fn unsaved_disks(&self, selection: &mut Selection) -> Vec<GatedDisk> {
        let mut ahead: HashSet<SandboxId> = HashSet::new();
        self.disks.lock().retain(|incarnation, state| {
            ahead.extend(
                state.turn.try_lock().is_ok_and(|turn| turn.is_ahead).then_some(incarnation.sandbox_id),
            );
            Arc::strong_count(state) > 1
        });
        self.region.read(|state| {
            let candidates = selection.update(state, |record| {
                record.is_on(self.me) && (record.is_ahead() || record.storage.restore_point_failure.is_some())
            });
            let unsaved =
                candidates.into_iter().filter(|(_, it)| it.is_ahead() || has_failed_save(state, it));
            ahead.extend(unsaved.map(|(id, _)| id));
            let local = |id| Some((id, state.sandboxes.get(&id).filter(|record| record.is_on(self.me))?));
            ahead.into_iter().filter_map(local).map(|(id, record)| self.gated_disk(id, record)).collect()
        })
    }

    async fn catch_up(&self, disk: &GatedDisk) {
        let mut delay = POLL_INTERVAL;
        while let Some(needs_report) =
            self.read(disk, |state, record| has_failed_save(state, record) && !record.is_ahead())
        {
            if needs_report {
                // The failure is logged, and the next round tries again.
                let _ = self
                    .suspend_failover(disk, &mut *disk.state.turn.lock().await, "a save has failed")
                    .await;
            }
            if self.resume_failover(disk).await.is_some() {
                return;
            }
            let _ = timeout(delay, self.next_restore_point(disk)).await;
            delay = RETRY_DELAY_MAX.min(2 * delay);
        }
    }

    async fn next_restore_point(&self, disk: &GatedDisk) {
        let time_ms = || self.read(disk, |_, record| restore_point_ms(record));
        let (mut changes, before) = (self.region.changes(), time_ms());
        while changes.changed().await.is_ok() && time_ms() == before {}
    }

    async fn resume_failover(&self, disk: &GatedDisk) -> Option<()> {
        self.saver.save_for_reply(&disk.disk, Instant::now() + BULK_TIMEOUT).await.ok()?;
        // No reply passes from here on, so this save has everything that was acknowledged.
        let mut turn = disk.state.turn.lock().await;
        let began = Instant::now();
        self.saver.save_for_reply(&disk.disk, began + REST_TIMEOUT).await.ok()?;
        (turn.saved_from, turn.is_ahead) = (Some(began), false);
        if self.read(disk, |_, record| record.is_ahead())? {
            let (sandbox_id, placement) = (disk.incarnation.sandbox_id, self.placement(disk));
            let report = RegionCommand::ReportAhead { sandbox_id, placement, is_ahead: false };
            timeout(ADVISORY_REPORT_TIMEOUT, self.region.propose(report)).await.ok()?.ok()?;
            info!(%sandbox_id, "the disk is saved, and can fail over again");
        }
        Some(())
    }
}

/// Returns whether a periodic save has failed, so that a failover would lose changes of any age.
fn has_failed_save(state: &RegionState, record: &SandboxRecord) -> bool {
    record.storage.restore_point_failure.is_some()
        && record.phase == Phase::Running
        && state.protection(record) == Some(Protection::Replica)
}
