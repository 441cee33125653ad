//! Webhook events for sandboxes and volumes. Each command emits an event for every stage that it changes.

use atoll_api::ids::{Generation, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use serde::{Deserialize, Serialize};

use crate::state::outbox::{Event, SandboxChange};
use crate::state::region::{Failover, RegionState, SandboxRecord};

/// The inputs from which a sandbox's public state is derived. Events store these instead of the public state,
/// so that releases agree on the outbox even if they name states differently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    pub desired: Desired,
    /// The phase shown to users, without any failure reason.
    pub phase: Phase,
    pub beginning: StartKind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub work: Option<ActiveOperation>,
}

/// How the sandbox's current run started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum StartKind {
    Create,
    Start,
    /// The parent's disk has not been captured yet.
    Fork,
    /// The image has not been built yet.
    Build,
    /// The sandbox was restored from an archive.
    Restore,
}

/// An operation that the owner is performing on the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ActiveOperation {
    Snapshot,
    Resize,
}

impl SandboxRecord {
    pub fn stage(&self) -> Stage {
        // The desired state is unchanged since the create, and the sandbox has not moved.
        let untouched = self.desired_version <= 1 && self.placement.generation <= Generation::FIRST;
        let beginning = if self.is_disk_awaited() && self.origin.build.is_some() {
            StartKind::Build
        } else if self.is_disk_awaited() {
            StartKind::Fork
        } else if self.storage.restored_version == Some(self.desired_version) {
            StartKind::Restore
        } else if untouched {
            StartKind::Create
        } else {
            StartKind::Start
        };
        let work = if self.is_being_snapshotted() {
            Some(ActiveOperation::Snapshot)
        } else {
            self.resize.previous.is_some().then_some(ActiveOperation::Resize)
        };
        let phase = match self.phase_for_users() {
            Phase::Failed { .. } => Phase::Failed { reason: String::new() },
            other => other.clone(),
        };
        Stage { desired: self.desired, phase, beginning, work }
    }
}

/// A sandbox as it was before the current command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct SandboxBefore {
    organization_id: OrganizationId,
    volume: Option<String>,
    created_at_ms: u64,
    /// `None` if the sandbox did not exist or was a warm pool member.
    stage: Option<Stage>,
    failover: Option<Failover>,
    /// The event time to use if the record is removed.
    removed_at_ms: u64,
}

impl SandboxBefore {
    fn of(record: &SandboxRecord) -> SandboxBefore {
        SandboxBefore {
            organization_id: record.organization_id,
            volume: record.is_volume().then(|| record.name.clone()),
            created_at_ms: record.created_at_ms,
            stage: record.warm_pool().is_none().then(|| record.stage()),
            failover: record.storage.failover.clone(),
            removed_at_ms: record.updated_at_ms,
        }
    }
}

impl RegionState {
    /// Saves a record's previous state. Call this before any change that can affect its stage.
    pub(crate) fn track_change(&mut self, sandbox_id: SandboxId) {
        let Some(record) = self.sandboxes.get(&sandbox_id) else { return };
        self.index.changes.push(sandbox_id);
        if self.outbox.watches(record.organization_id) {
            self.index.previous_states.entry(sandbox_id).or_insert_with(|| SandboxBefore::of(record));
        }
    }

    /// Tracks a newly created record.
    pub(super) fn track_creation(&mut self, sandbox_id: SandboxId, record: &SandboxRecord) {
        self.index.changes.push(sandbox_id);
        if self.outbox.watches(record.organization_id) {
            let previous = SandboxBefore { stage: None, ..SandboxBefore::of(record) };
            self.index.previous_states.entry(sandbox_id).or_insert(previous);
        }
    }

    /// Sets the removal time of a record. Call this after [`RegionState::track_change`].
    pub(super) fn track_removal(&mut self, sandbox_id: SandboxId, at_ms: u64) {
        if let Some(previous) = self.index.previous_states.get_mut(&sandbox_id) {
            previous.removed_at_ms = previous.removed_at_ms.max(at_ms);
        }
    }

    /// Emits events for the tracked changes at the end of a command.
    pub(crate) fn emit_events(&mut self) {
        for (sandbox_id, previous) in std::mem::take(&mut self.index.previous_states) {
            let SandboxBefore {
                organization_id,
                volume,
                created_at_ms,
                stage: before,
                failover: earlier,
                removed_at_ms,
            } = previous;
            let current = self.sandboxes.get(&sandbox_id).filter(|record| record.warm_pool().is_none());
            let after = current.map(SandboxRecord::stage);
            if before == after {
                continue;
            }
            let at_ms = current.map_or(removed_at_ms, |record| record.updated_at_ms);
            // Claiming a warm pool member resets its creation time.
            let created_at_ms = current.map_or(created_at_ms, |record| record.created_at_ms);
            let isolation = current.map(|record| record.spec.isolation).unwrap_or_default();
            let node_isolation = current.map(|record| record.node_isolation).unwrap_or_default();
            let failover = current.and_then(|record| record.storage.failover.clone());
            let failover = failover.filter(|failover| Some(failover) != earlier.as_ref()).map(Box::new);
            let termination = match current {
                Some(record) => record.termination,
                None => self.terminations.get(organization_id, sandbox_id),
            };
            let change = SandboxChange {
                sandbox_id,
                volume,
                isolation,
                node_isolation,
                created_at_ms,
                before,
                after,
                failover,
                termination,
            };
            self.outbox.push(organization_id, at_ms, Event::Sandbox(change));
        }
    }
}
