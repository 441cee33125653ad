//! Failover rules for sandboxes whose node is lost.

use std::collections::BTreeMap;

use atoll_api::durability::{Durability, OnPartition};
use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};

use crate::state::region::apply::ApplyResult;
use crate::state::region::{
    CapturePurpose, Checkpoint, Disk, Failover, NodeHealth, RegionRejection, RegionState, SandboxRecord,
};

impl SandboxRecord {
    /// Returns the durability settings from the labels. New labels are validated before they are proposed;
    /// invalid ones from an earlier release yield the defaults.
    pub fn durability(&self) -> Durability {
        Durability::from_labels(&self.labels).unwrap_or_default()
    }

    /// The newest image of the disk: the last checkpoint, or else the archive or fork that the disk was created from.
    pub fn restore_point(&self) -> Option<&Checkpoint> {
        match (&self.storage.checkpoint, &self.storage.disk) {
            (Some(checkpoint), _) | (None, Disk::Checkpoint(checkpoint)) => Some(checkpoint),
            (None, Disk::Image | Disk::Awaited) => None,
        }
    }

    /// Returns the phase shown to users. A stopped sandbox on a lost node still appears stopped if its disk
    /// is available elsewhere.
    pub fn phase_for_users(&self) -> &Phase {
        let owner = self.placement.node_id;
        let has_replica = |checkpoint: &Checkpoint| {
            checkpoint.is_in_bucket() || checkpoint.holders.iter().any(|node_id| *node_id != owner)
        };
        let is_recoverable = self.phase == Phase::Lost
            && self.desired == Desired::Stopped
            && !self.storage.is_unsaved
            && self.storage.checkpoint.as_ref().is_some_and(has_replica)
            && self.durability().can_fail_over();
        if is_recoverable { &Phase::Stopped } else { &self.phase }
    }
}

impl RegionState {
    pub(crate) fn set_labels(
        &mut self,
        sandbox_id: SandboxId,
        labels: BTreeMap<String, String>,
        now_ms: u64,
    ) -> ApplyResult {
        let record = self.live_record(sandbox_id)?;
        let on_partition = Durability::from_labels(&labels).unwrap_or_default().on_partition;
        let is_unfenced = record.durability().on_partition == OnPartition::KeepRunning;
        if is_unfenced && on_partition == OnPartition::Fence && record.phase != Phase::Stopped {
            return Err(RegionRejection::RunningUnfenced);
        }
        self.set_setting(sandbox_id, now_ms, |record| {
            record.labels = labels;
            record.trim_history();
        })
    }

    pub(crate) fn archive_lost(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        let is_allowed = record.desired == Desired::Stopped && self.may_restart(record);
        let last =
            record.storage.checkpoint.as_ref().filter(|_| is_allowed).ok_or(RegionRejection::NotStopped)?;
        self.archive_from(sandbox_id, self.failover_checkpoint(record.placement.node_id, last), now_ms);
        Ok(())
    }

    /// Returns the sandboxes for which [`RegionCommand::CompleteArchive`](crate::state::region::RegionCommand::CompleteArchive) is due.
    pub fn interrupted_archives(&self) -> impl Iterator<Item = SandboxId> {
        let down = self.nodes.keys().filter(|node_id| !self.is_up(node_id));
        down.flat_map(|node_id| self.assignments(*node_id))
            .filter_map(|(sandbox_id, record)| self.archive_source(record).map(|_| sandbox_id))
    }

    fn archive_source<'a>(&self, record: &'a SandboxRecord) -> Option<&'a Checkpoint> {
        let owner = record.placement.node_id;
        let is_given_up = self.nodes.get(&owner).is_some_and(|node| node.is_given_up);
        let is_due = record.desired == Desired::Archived && self.may_restart(record);
        // The bucket's copy may be older, so it is used only if the owner can never return.
        record.restore_point().filter(|last| is_due && (is_given_up || self.has_other_replica(owner, last)))
    }

    pub(crate) fn complete_archive(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        let record = self.sandboxes.get(&sandbox_id).ok_or(RegionRejection::NotFound)?;
        let last = self.archive_source(record).ok_or(RegionRejection::InTransition)?;
        self.archive_from(sandbox_id, self.failover_checkpoint(record.placement.node_id, last), now_ms);
        Ok(())
    }

    fn archive_from(&mut self, sandbox_id: SandboxId, last: Checkpoint, now_ms: u64) {
        self.update_record(sandbox_id, |record| {
            (record.desired, record.phase) = (Desired::Archived, Phase::Archived);
            record.desired_version = record.desired_version.saturating_add(1);
            record.storage.failover = Some(Failover::from_checkpoint(&last, now_ms));
            (record.storage.disk, record.storage.checkpoint) = (Disk::Checkpoint(last), None);
            (record.storage.memory, record.resize.previous, record.storage.archive_failure) =
                (None, None, None);
            record.storage.is_unsaved = false;
            record.storage.captures.retain(|_, purpose| *purpose != CapturePurpose::Archive);
            record.touch(now_ms);
        });
    }

    /// Returns the node's sandboxes whose checkpoint has no replica on another live node.
    pub fn unreplicated_checkpoints(
        &self,
        owner: NodeId,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let is_unreplicated = move |checkpoint: &Checkpoint| !self.has_other_replica(owner, checkpoint);
        self.assignments(owner)
            .filter(move |(_, record)| record.storage.checkpoint.as_ref().is_some_and(is_unreplicated))
    }

    /// Returns whether a live node other than the owner has the checkpoint. The bucket does not count.
    pub fn has_other_replica(&self, owner: NodeId, checkpoint: &Checkpoint) -> bool {
        checkpoint.holders.iter().any(|node_id| *node_id != owner && self.is_up(node_id))
    }

    pub(super) fn is_up(&self, node_id: &NodeId) -> bool {
        self.nodes.get(node_id).is_some_and(|node| node.health != NodeHealth::Down)
    }

    /// Returns the user sandboxes that would lose data if this node were removed now.
    pub fn lost_if_removed(&self, owner: NodeId) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let has_replica = move |checkpoint: &Checkpoint| {
            checkpoint.is_in_bucket() || self.has_other_replica(owner, checkpoint)
        };
        self.assignments(owner).filter(move |(_, record)| {
            let is_recoverable =
                record.spec.link.is_none() && record.storage.checkpoint.as_ref().is_some_and(has_replica);
            record.desired != Desired::Deleted && record.warm_pool().is_none() && !is_recoverable
        })
    }

    /// Returns whether another node may start this sandbox from its checkpoint now.
    pub fn may_restart(&self, record: &SandboxRecord) -> bool {
        // A failed sandbox keeps its phase when its node goes down, so a later start finds it there.
        let is_stranded = record.phase == Phase::Starting && !self.is_up(&record.placement.node_id);
        (record.phase == Phase::Lost || is_stranded) && self.can_fail_over(record)
    }

    /// Returns whether an unreachable sandbox may soon be available on another node, because it was just
    /// rescheduled or is eligible for failover.
    pub fn may_return(&self, record: &SandboxRecord) -> bool {
        let was_rescheduled = matches!(record.phase, Phase::Pending | Phase::Starting)
            && record.storage.checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.mark.is_none());
        let may_fail_over =
            matches!(record.phase, Phase::Running | Phase::Lost) && self.can_fail_over(record);
        record.desired == Desired::Running && (was_rescheduled || may_fail_over)
    }

    /// Returns whether the sandbox is eligible for failover. Its node must support fencing or be permanently
    /// gone, and another node or the bucket must have its disk.
    fn can_fail_over(&self, record: &SandboxRecord) -> bool {
        let owner = record.placement.node_id;
        let has_replica = |checkpoint: &Checkpoint| {
            self.has_other_replica(owner, checkpoint) || self.may_start_from_bucket(checkpoint)
        };
        let node = self.nodes.get(&owner);
        let is_given_up = node.is_some_and(|node| node.is_given_up);
        let can_restore = match (&record.storage.checkpoint, &record.storage.disk) {
            (Some(checkpoint), _) => has_replica(checkpoint),
            // A restored archive fails over to its archive. A new fork waits for its node, like any new sandbox.
            (None, Disk::Checkpoint(source)) => {
                (is_given_up || record.storage.restored_version.is_some())
                    && (self.has_other_replica(owner, source) || source.is_in_bucket())
            }
            (None, Disk::Image | Disk::Awaited) => false,
        };
        let is_safe = || {
            node.is_some_and(|node| node.fences)
                && !self.is_mostly_down()
                && !record.storage.is_unsaved
                && record.durability().can_fail_over()
        };
        record.spec.link.is_none()
            && record.warm_pool().is_none()
            && can_restore
            && (is_given_up || is_safe())
    }

    /// Returns whether at least half of the nodes are down, which suggests a network partition instead of
    /// node failures.
    fn is_mostly_down(&self) -> bool {
        let members = || self.nodes.values().filter(|node| !node.is_given_up);
        let down = members().filter(|node| node.health == NodeHealth::Down).count();
        down * 2 >= members().count()
    }
}
