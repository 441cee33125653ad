//! Derives events by comparing a record before and after a change.

use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_api::termination::Termination;

use super::EventKind;
use crate::state::region::SandboxRecord;

const DETAIL_CHARS_MAX: usize = 200;

/// The parts of a record whose changes are events.
pub(crate) struct Before {
    phase: Phase,
    placement: Placement,
    desired_version: u64,
    is_warm: bool,
    termination: Option<Termination>,
    lost_while_running: bool,
    final_save_ms: Option<u64>,
    failover_ms: Option<u64>,
    rollback_ms: Option<u64>,
    save_failure_ms: Option<u64>,
    has_archive_failure: bool,
}

impl Before {
    pub(super) fn of(record: &SandboxRecord) -> Before {
        let storage = &record.storage;
        Before {
            phase: record.phase.clone(),
            placement: record.placement,
            desired_version: record.desired_version,
            is_warm: record.warm_pool().is_some(),
            termination: record.termination,
            lost_while_running: record.was_lost_while_running(),
            final_save_ms: record.final_save_before_loss_ms(),
            failover_ms: storage.failover.as_ref().map(|failover| failover.at_ms),
            rollback_ms: storage.history.rollbacks.last().map(|rollback| rollback.at_ms),
            save_failure_ms: storage.restore_point_failure.as_ref().map(|failure| failure.at_ms),
            has_archive_failure: storage.archive_failure.is_some(),
        }
    }

    /// Returns the events that lead to `record`, with their times.
    pub(super) fn events(&self, record: &SandboxRecord) -> Vec<(u64, EventKind)> {
        let kinds = [
            self.relocation(record),
            self.rollback(record),
            self.transition(record),
            self.failed_archive(record),
        ];
        let mut events: Vec<_> =
            kinds.into_iter().flatten().map(|kind| (record.updated_at_ms, kind)).collect();
        if let Some(failure) = &record.storage.restore_point_failure
            && Some(failure.at_ms) != self.save_failure_ms
        {
            events.push((failure.at_ms, EventKind::SaveFailed { detail: shorten(&failure.reason) }));
        }
        events
    }

    fn relocation(&self, record: &SandboxRecord) -> Option<EventKind> {
        let (from, to) = (self.placement.node_id, record.placement.node_id);
        if let Some(failover) = &record.storage.failover
            && Some(failover.at_ms) != self.failover_ms
        {
            let since_ms = failover.checkpoint_taken_at_ms;
            let lost_at = self.termination.filter(|_| self.lost_while_running);
            let until_ms = lost_at.map_or(failover.at_ms, |termination| termination.at_ms).max(since_ms);
            let lost_ms =
                self.final_save_ms.is_none_or(|saved_ms| since_ms < saved_ms).then_some((since_ms, until_ms));
            return Some(EventKind::FailedOver { from, to: (!record.is_archived()).then_some(to), lost_ms });
        }
        match (&self.phase, &record.phase) {
            // A rollback also changes the desired state.
            (Phase::Running | Phase::Paused, Phase::Pending)
                if self.desired_version == record.desired_version =>
            {
                Some(EventKind::Moved { from, to, has_memory: record.storage.memory.is_some() })
            }
            (Phase::Lost, Phase::Lost | Phase::Archived) => None,
            (Phase::Lost, _) if self.placement == record.placement => Some(EventKind::NodeReturned(to)),
            (_, Phase::Lost) => Some(EventKind::NodeLost(to)),
            _ => None,
        }
    }

    fn rollback(&self, record: &SandboxRecord) -> Option<EventKind> {
        let last =
            record.storage.history.rollbacks.last().filter(|last| Some(last.at_ms) != self.rollback_ms)?;
        let checkpoint =
            last.checkpoint_name.as_deref().map_or_else(|| last.checkpoint_id.to_string(), shorten);
        Some(EventKind::RolledBack { checkpoint })
    }

    fn transition(&self, record: &SandboxRecord) -> Option<EventKind> {
        let reason = record.termination.map(|termination| termination.reason);
        let detail = || record.stop_reason.as_deref().map(shorten);
        Some(match (&self.phase, &record.phase) {
            (_, Phase::Running) if self.is_warm => EventKind::Started(record.placement.node_id),
            (Phase::Running, Phase::Running) if self.termination != record.termination => {
                EventKind::Restarted { reason: reason?, detail: detail() }
            }
            (before, after) if before == after => return None,
            // These return to the state before a node loss or a failed request.
            (Phase::Lost, Phase::Running | Phase::Paused) if self.lost_while_running => return None,
            (Phase::Lost | Phase::Archiving, Phase::Stopped) if !self.lost_while_running => return None,
            (Phase::Pausing, Phase::Running) => return None,
            (Phase::Paused | Phase::Resuming, Phase::Running) => EventKind::Resumed,
            (_, Phase::Running) => EventKind::Started(record.placement.node_id),
            (_, Phase::Paused) => EventKind::Paused,
            // Without a request to stop, the termination belongs to an earlier run.
            (_, Phase::Stopped) => EventKind::Stopped {
                reason: reason.filter(|_| record.desired == Desired::Stopped),
                detail: detail(),
            },
            (_, Phase::Failed { reason: message }) => EventKind::Failed { reason, detail: shorten(message) },
            (_, Phase::Archived) => EventKind::Archived,
            _ => return None,
        })
    }

    fn failed_archive(&self, record: &SandboxRecord) -> Option<EventKind> {
        let reason = record.storage.archive_failure.as_ref().filter(|_| !self.has_archive_failure)?;
        Some(EventKind::SaveFailed { detail: shorten(reason) })
    }
}

pub(super) fn shorten(text: &str) -> String {
    text.chars().take(DETAIL_CHARS_MAX).collect()
}
