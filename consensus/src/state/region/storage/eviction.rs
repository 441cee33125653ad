//! Paused and stopped sandboxes that their owner keeps only in the image store, to free disk space.
//!
//! An eviction is a move to the same node. The runner removes the old generation, and creates the new one only when a
//! start or a capture needs it.

use atoll_api::ids::{ImageRef, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{
    Disk, RegionRejection, RegionState, RestorePointState, SandboxRecord, SavedDisk, Successor,
};

impl SandboxRecord {
    /// Returns whether the runner may lack the sandbox, because its restore point and memory image have all of it.
    pub fn is_evicted(&self) -> bool {
        self.storage.evicted_at == Some(self.placement)
            && self.restore_point().is_some_and(|saved| saved.mark.is_none())
    }

    /// Returns the image from which the runner resumes the sandbox when it creates it.
    pub fn memory_to_resume(&self) -> Option<&ImageRef> {
        self.storage.memory.as_ref().or(self.replicated_memory().filter(|_| self.is_evicted()))
    }

    /// Returns whether the saved images can replace the runner's copy. A sandbox that mounts a volume stays, because
    /// it could not be created once that volume has moved.
    pub fn is_evictable(&self) -> bool {
        let is_saved = match (self.desired, &self.phase) {
            (Desired::Paused, Phase::Paused) => self.replicated_memory().is_some(),
            (Desired::Stopped, Phase::Stopped) => true,
            _ => false,
        };
        is_saved
            && !self.is_evicted()
            && self.is_user_sandbox()
            && self.restore_point_state() == RestorePointState::Completed
            && self.spec.kind.mounts().is_empty()
            && self.storage.captures.is_empty()
            && self.resize.previous.is_none()
    }

    pub(crate) fn expire_eviction(&mut self) {
        if self.phase == Phase::Running || self.storage.is_unsaved {
            self.storage.evicted_at = None;
        }
    }
}

impl RegionState {
    /// Leaves the sandbox's timestamps unchanged, so that its lifecycle timers continue.
    pub(crate) fn evict(
        &mut self,
        sandbox_id: SandboxId,
        placement: Placement,
        desired_version: u64,
        image: &ImageRef,
    ) -> ApplyResult {
        let record = self.reported_record(sandbox_id, placement)?;
        let is_current = record.desired_version == desired_version && record.is_evictable();
        let last =
            record.storage.last_restore_point.as_ref().filter(|last| is_current && last.image == *image);
        let saved = SavedDisk { mark: None, ..last.ok_or(RegionRejection::StaleReport)?.clone() };
        let to = Placement { generation: placement.generation.next(), ..placement };
        self.update_record(sandbox_id, |record| {
            record.pass_to(Successor::Move { to, memory_image: None });
            record.storage.disk = Disk::Saved(saved.clone());
            record.storage.last_restore_point = Some(saved);
            record.storage.evicted_at = Some(to);
        });
        Ok(())
    }
}
