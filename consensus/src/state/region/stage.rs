//! Webhook events for sandboxes and volumes. Each command emits an event for every stage that it changes.

use atoll_api::ids::{Generation, OrganizationId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use serde::{Deserialize, Serialize};

use super::{Failover, RegionState, SandboxRecord};
use crate::state::outbox::{Event, SandboxChange};

/// The inputs from which a sandbox's public state is derived. Events store these instead of the public state,
/// so that releases agree on the outbox even if they name states differently.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Stage {
    pub desired: Desired,
    /// The phase shown to users, without any failure reason.
    pub phase: Phase,
    pub beginning: Beginning,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub work: Option<Work>,
}

/// How the sandbox's current run started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Beginning {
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
pub enum Work {
    Snapshot,
    Resize,
}

impl SandboxRecord {
    pub fn stage(&self) -> Stage {
        // The desired state is unchanged since the create, and the sandbox has not moved.
        let untouched = self.desired_version <= 1 && self.placement.generation <= Generation::FIRST;
        let beginning = if self.is_disk_awaited() && self.origin.build.is_some() {
            Beginning::Build
        } else if self.is_disk_awaited() {
            Beginning::Fork
        } else if self.storage.restored_version == self.desired_version {
            Beginning::Restore
        } else if untouched {
            Beginning::Create
        } else {
            Beginning::Start
        };
        let work = if self.is_being_snapshotted() {
            Some(Work::Snapshot)
        } else {
            self.resize.previous.is_some().then_some(Work::Resize)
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
pub(super) struct SandboxBefore {
    organization_id: OrganizationId,
    volume: Option<String>,
    created_at_ms: u64,
    /// `None` if the sandbox did not exist or was a warm pool member.
    stage: Option<Stage>,
    failover: Option<Failover>,
    /// The event time to use if the record is removed.
    gone_at_ms: u64,
}

impl SandboxBefore {
    fn of(record: &SandboxRecord) -> SandboxBefore {
        SandboxBefore {
            organization_id: record.organization_id,
            volume: record.is_volume().then(|| record.name.clone()),
            created_at_ms: record.created_at_ms,
            stage: record.member_of().is_none().then(|| record.stage()),
            failover: record.storage.failover.clone(),
            gone_at_ms: record.updated_at_ms,
        }
    }
}

impl RegionState {
    /// Saves a record's previous state. Call this before any change that can affect its stage.
    pub(super) fn note_before(&mut self, sandbox_id: SandboxId) {
        let Some(record) = self.sandboxes.get(&sandbox_id) else { return };
        self.index.recent.note(sandbox_id);
        if self.outbox.watches(record.organization_id) {
            self.index.glimpses.entry(sandbox_id).or_insert_with(|| SandboxBefore::of(record));
        }
    }

    /// Tracks a newly created record.
    pub(super) fn glimpse_new(&mut self, sandbox_id: SandboxId, record: &SandboxRecord) {
        self.index.recent.note(sandbox_id);
        if self.outbox.watches(record.organization_id) {
            let glimpse = SandboxBefore { stage: None, ..SandboxBefore::of(record) };
            self.index.glimpses.entry(sandbox_id).or_insert(glimpse);
        }
    }

    /// Sets the removal time of a record. Call this after [`RegionState::track_change`].
    pub(super) fn note_removal(&mut self, sandbox_id: SandboxId, at_ms: u64) {
        if let Some(glimpse) = self.index.glimpses.get_mut(&sandbox_id) {
            glimpse.gone_at_ms = glimpse.gone_at_ms.max(at_ms);
        }
    }

    /// Emits events for the tracked changes at the end of a command.
    pub(super) fn note_events(&mut self) {
        for (sandbox_id, glimpse) in std::mem::take(&mut self.index.glimpses) {
            let SandboxBefore {
                organization_id,
                volume,
                created_at_ms,
                stage: before,
                failover: earlier,
                gone_at_ms,
            } = glimpse;
            let now = self.sandboxes.get(&sandbox_id).filter(|record| record.member_of().is_none());
            let after = now.map(SandboxRecord::stage);
            if before == after {
                continue;
            }
            let at_ms = now.map_or(gone_at_ms, |record| record.updated_at_ms);
            // Claiming a warm pool member resets its creation time.
            let created_at_ms = now.map_or(created_at_ms, |record| record.created_at_ms);
            let isolation = now.map(|record| record.spec.isolation).unwrap_or_default();
            let failover = now.and_then(|record| record.storage.failover.clone());
            let failover = failover.filter(|failover| Some(failover) != earlier.as_ref()).map(Box::new);
            let change =
                SandboxChange { sandbox_id, volume, isolation, created_at_ms, before, after, failover };
            self.outbox.note(organization_id, at_ms, Event::Sandbox(change));
        }
    }
}
