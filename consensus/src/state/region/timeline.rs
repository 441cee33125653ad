//! The bounded history of what happened to each sandbox.
//!
//! Events are derived from changes of the sandbox's record, so only incidents need Raft entries of their own. They are
//! stored outside the record, which every lookup copies. No command's outcome depends on them.

mod changes;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, VecDeque};

use atoll_api::ids::{CheckpointId, NodeId, SandboxId};
use atoll_api::incidents::{INCIDENTS_MAX, Incident, IncidentKind};
use atoll_api::sandbox::{Desired, Placement};
use atoll_api::services::validate_name;
use atoll_api::termination::TerminationReason;
use serde::{Deserialize, Serialize};

use self::changes::{Before, shorten};
use super::apply::ApplyResult;
use super::{RegionCommand, RegionState, SandboxRecord};

/// The limit on a sandbox's recurring events, and separately on its others, so that a crash loop hides no failover.
const ENTRIES_MAX: usize = 32;
/// The number of deleted sandboxes whose timelines a region retains.
const DELETED_MAX: usize = 1_000;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Timelines {
    /// See [`RegionCommand::BootstrapRegion`].
    pub(super) is_enabled: bool,
    live: BTreeMap<SandboxId, Timeline>,
    /// In order of deletion.
    deleted: VecDeque<(SandboxId, Vec<TimelineEntry>)>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Timeline {
    /// Oldest first.
    entries: Vec<TimelineEntry>,
    last_incident_ms: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimelineEntry {
    /// The time of the last occurrence.
    pub at_ms: u64,
    pub count: u32,
    pub kind: EventKind,
}

/// A new variant requires a feature, because every replica must be able to read it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum EventKind {
    Created,
    Started(NodeId),
    Paused,
    Resumed,
    Stopped {
        reason: Option<TerminationReason>,
        detail: Option<String>,
    },
    Failed {
        reason: Option<TerminationReason>,
        detail: String,
    },
    /// The sandbox started from its files although it should have kept its processes.
    Restarted {
        reason: TerminationReason,
        detail: Option<String>,
    },
    Archived,
    RolledBack {
        checkpoint: String,
    },
    Moved {
        from: NodeId,
        to: NodeId,
        has_memory: bool,
    },
    NodeLost(NodeId),
    NodeReturned(NodeId),
    /// `lost_ms` is the interval whose changes are lost. `to` is `None` if the sandbox was archived instead.
    FailedOver {
        from: NodeId,
        to: Option<NodeId>,
        lost_ms: Option<(u64, u64)>,
    },
    /// A node has returned with changes that a failover lost, and has saved them as a checkpoint.
    ChangesKept {
        from: NodeId,
        checkpoint: String,
    },
    SaveFailed {
        detail: String,
    },
    Incident(IncidentKind),
    Deleted(TerminationReason),
}

impl EventKind {
    fn is_recurring(&self) -> bool {
        matches!(self, EventKind::SaveFailed { .. } | EventKind::Incident(_))
    }
}

impl Timeline {
    /// Adds an event. Equal recurring events share an entry unless a lifecycle event separates them.
    fn add(&mut self, at_ms: u64, kind: EventKind) {
        let entries = &mut self.entries;
        let end = entries.partition_point(|entry| entry.at_ms <= at_ms);
        let mut adjacent = (0..end).rev().take_while(|index| entries[*index].kind.is_recurring());
        let repeated = adjacent.find(|index| entries[*index].kind == kind);
        let count = repeated.map_or(1, |index| entries[index].count.saturating_add(1));
        let is_recurring = kind.is_recurring();
        entries.reserve_exact(1);
        entries.insert(end, TimelineEntry { at_ms, count, kind });

        let mut alike =
            (0..entries.len()).filter(|index| entries[*index].kind.is_recurring() == is_recurring);
        let oldest = alike.next();
        let is_full = alike.count() >= ENTRIES_MAX;
        if let Some(index) = repeated.or(oldest.filter(|_| is_full)) {
            entries.remove(index);
        }
    }
}

impl Timelines {
    pub fn is_disabled(&self) -> bool {
        !self.is_enabled
    }

    /// Returns the time of the sandbox's last recorded incident, or 0.
    pub fn last_incident_ms(&self, sandbox_id: SandboxId) -> u64 {
        self.live.get(&sandbox_id).map_or(0, |timeline| timeline.last_incident_ms)
    }

    /// Call this before a record changes, and pass the result to [`Timelines::record_change`].
    pub(super) fn observe(&self, record: &SandboxRecord) -> Option<Before> {
        self.is_enabled.then(|| Before::of(record))
    }

    pub(super) fn record_change(
        &mut self,
        sandbox_id: SandboxId,
        before: Option<Before>,
        record: &SandboxRecord,
    ) {
        let Some(before) = before.filter(|_| self.covers(record)) else { return };
        for (at_ms, kind) in before.events(record) {
            self.live.entry(sandbox_id).or_default().add(at_ms, kind);
        }
    }

    fn covers(&self, record: &SandboxRecord) -> bool {
        self.is_enabled && record.desired != Desired::Deleted && record.is_user_sandbox()
    }
}

impl RegionState {
    /// Returns a sandbox's events, oldest first. The caller must check who may read them.
    pub fn timeline(&self, sandbox_id: SandboxId) -> Vec<TimelineEntry> {
        let Ok(record) = self.live_record(sandbox_id) else {
            let deleted = self.timelines.deleted.iter().rfind(|(id, _)| *id == sandbox_id);
            return deleted.map(|(_, entries)| entries.clone()).unwrap_or_default();
        };
        let mut entries =
            vec![TimelineEntry { at_ms: record.created_at_ms, count: 1, kind: EventKind::Created }];
        if let Some(timeline) = self.timelines.live.get(&sandbox_id) {
            entries.extend_from_slice(&timeline.entries);
        }
        entries
    }

    /// Returns the command that records the new incidents in a daemon's response, which is untrusted.
    pub fn incident_report(
        &self,
        sandbox_id: SandboxId,
        placement: Placement,
        mut incidents: Vec<Incident>,
        now_ms: u64,
    ) -> Option<RegionCommand> {
        let record = self.reported_record(sandbox_id, placement).ok()?;
        // A fork's daemon remembers the incidents of its parent.
        let known_ms = self.timelines.last_incident_ms(sandbox_id).max(record.created_at_ms);
        incidents.retain(|incident| {
            incident.at_ms > known_ms
                && incident.at_ms <= now_ms
                && incident.kind.service().is_none_or(|name| validate_name(name).is_ok())
        });
        incidents.truncate(INCIDENTS_MAX);
        let is_due = self.timelines.covers(record) && !incidents.is_empty();
        is_due.then_some(RegionCommand::ReportIncidents { sandbox_id, placement, incidents })
    }

    pub(super) fn report_incidents(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        incidents: Vec<Incident>,
    ) -> ApplyResult {
        if self.timelines.covers(self.reported_record(sandbox_id, placement)?) {
            let timeline = self.timelines.live.entry(sandbox_id).or_default();
            for Incident { at_ms, kind } in incidents {
                if at_ms > timeline.last_incident_ms {
                    timeline.last_incident_ms = at_ms;
                    timeline.add(at_ms, EventKind::Incident(kind));
                }
            }
        }
        Ok(())
    }

    /// Records the failure, if any, of a manual checkpoint. The record does not have its time.
    pub(super) fn record_checkpoint_failure(&mut self, sandbox_id: SandboxId, id: CheckpointId, now_ms: u64) {
        if let Some(record) = self.sandboxes.get(&sandbox_id)
            && let Some((failed, reason)) = &record.storage.history.failure
            && *failed == id
        {
            self.record_event(sandbox_id, EventKind::SaveFailed { detail: shorten(reason) }, now_ms);
        }
    }

    /// Records an event that no change of the record shows.
    pub(super) fn record_event(&mut self, sandbox_id: SandboxId, kind: EventKind, now_ms: u64) {
        if self.sandboxes.get(&sandbox_id).is_some_and(|record| self.timelines.covers(record)) {
            self.timelines.live.entry(sandbox_id).or_default().add(now_ms, kind);
        }
    }

    /// Ends the timeline of a sandbox that is about to be marked deleted.
    pub(super) fn close_timeline(&mut self, sandbox_id: SandboxId, reason: TerminationReason, now_ms: u64) {
        if !self.sandboxes.get(&sandbox_id).is_some_and(|record| self.timelines.covers(record)) {
            return;
        }
        let mut entries = self.timeline(sandbox_id);
        entries.push(TimelineEntry { at_ms: now_ms, count: 1, kind: EventKind::Deleted(reason) });
        self.timelines.live.remove(&sandbox_id);
        if self.timelines.deleted.len() >= DELETED_MAX {
            self.timelines.deleted.pop_front();
        }
        self.timelines.deleted.push_back((sandbox_id, entries));
    }
}
