//! A model of the reply gate: a reply leaves once its write is saved, or once the region has suspended failover.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Phase;
use atoll_consensus::state::region::{RegionCommand, RegionOutcome, SandboxRecord};
use tokio::time::{sleep, timeout};

use super::{Process, REQUEST_TIMEOUT};
use crate::ownership::InjectedBug;

const REPLY_INTERVAL: Duration = Duration::from_millis(700);
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Process {
    /// Runs commands that write in this sandbox while it is on this node, and acknowledges them.
    pub(super) async fn reply_loop(self: Arc<Process>, sandbox_id: SandboxId) {
        // The record cannot tell, because a proposal that clears its mark may still be in transit.
        let mut suspended_at = None;
        loop {
            sleep(REPLY_INTERVAL).await;
            self.machine.wait_while_stopped().await;
            let Some((_, record)) = self.assignments().into_iter().find(|(id, _)| *id == sandbox_id) else {
                continue;
            };
            if self.phase_of(sandbox_id, &record) != Some(Phase::Running) {
                continue;
            }
            let Some((_, work)) = self.machine.write(sandbox_id) else { continue };
            if self.machine.has_bug(InjectedBug::ReplyPrecedesSave) {
                self.machine.observer.record_acknowledged(sandbox_id, work);
            }
            let was_suspended = suspended_at == Some(record.placement) && record.is_ahead();
            if was_suspended {
                self.machine.observer.record_acknowledged(sandbox_id, work);
            }
            let is_saved =
                matches!(timeout(SAVE_TIMEOUT, self.save(sandbox_id, &record)).await, Ok(Some(())));
            if is_saved {
                suspended_at = None;
                if record.is_ahead() {
                    self.report_ahead(sandbox_id, &record, false).await;
                }
            } else if !was_suspended {
                if !self.machine.has_bug(InjectedBug::SlowSaveKeepsFailover)
                    && !self.report_ahead(sandbox_id, &record, true).await
                {
                    continue;
                }
                suspended_at = Some(record.placement);
            }
            self.machine.observer.record_acknowledged(sandbox_id, work);
        }
    }

    /// Returns `None` if the instance is replaced first.
    async fn save(&self, sandbox_id: SandboxId, requested_for: &SandboxRecord) -> Option<()> {
        let restore_point_ms = requested_for.restore_point().map_or(0, |last| last.taken_at_ms);
        let due_ms = self.machine.request_restore_point(sandbox_id, restore_point_ms)?;
        while !self.current(sandbox_id, requested_for)?.is_saved_as_of(due_ms, &self.live_nodes()) {
            sleep(POLL_INTERVAL).await;
        }
        Some(())
    }

    async fn report_ahead(&self, sandbox_id: SandboxId, record: &SandboxRecord, is_ahead: bool) -> bool {
        let report = RegionCommand::ReportAhead { sandbox_id, placement: record.placement, is_ahead };
        matches!(
            timeout(REQUEST_TIMEOUT, self.region.propose_barrier(report)).await,
            Ok(Ok(RegionOutcome::Applied))
        )
    }
}
