//! Which state a sandbox or volume is restored from, and when another node may restore it.

use std::collections::BTreeSet;

use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase};
use atoll_api::termination::FailureCause;

use crate::state::region::{
    BUCKET_LAG_MS_MAX, BucketCopy, Disk, Failover, NodeHealth, RegionCommand, RegionState, SandboxRecord,
    SavedDisk,
};

impl SandboxRecord {
    /// Returns the newest recorded image of the current disk: the last restore point, or else the archive or fork that
    /// the disk was created from. Failovers and backups restore this image.
    pub fn restore_point(&self) -> Option<&SavedDisk> {
        match (&self.storage.last_restore_point, &self.storage.disk) {
            (Some(saved), _) | (None, Disk::Saved(saved)) => Some(saved),
            (None, Disk::Image | Disk::Awaited) => None,
        }
    }

    /// Returns the restore point that replaces a disk which has disappeared from a live node. A failure that an earlier
    /// release has reported has none, because that release applies the next start differently.
    pub fn replacement_disk(&self) -> Option<&SavedDisk> {
        self.restore_point().filter(|_| self.reported_cause == Some(FailureCause::DiskGone))
    }

    /// Fails over to the [replacement disk](SandboxRecord::replacement_disk), if there is one, on the same node.
    pub(crate) fn replace_missing_disk(&mut self, now_ms: u64) {
        let Some(last) = self.replacement_disk().map(|last| SavedDisk { mark: None, ..last.clone() }) else {
            return;
        };
        self.placement.generation = self.placement.generation.next();
        self.storage.failover = Some(Failover::from_saved_disk(&last, now_ms));
        self.storage.last_restore_point = Some(last.clone());
        self.storage.disk = Disk::Saved(last);
        self.storage.restored_version = Some(self.desired_version);
        self.storage.restore_point_failure = None;
        self.storage.is_unsaved = false;
    }

    /// Returns the phase shown to users. A stopped or paused sandbox on a lost node keeps that phase if its disk and
    /// memory are available elsewhere.
    pub fn phase_for_users(&self) -> &Phase {
        let owner = self.placement.node_id;
        let has_replica =
            |saved: &SavedDisk| saved.is_in_bucket() || saved.holders.iter().any(|node_id| *node_id != owner);
        let is_recoverable = self.phase == Phase::Lost
            && !self.storage.is_unsaved
            && self.storage.last_restore_point.as_ref().is_some_and(has_replica)
            && self.durability().can_fail_over();
        match self.desired {
            Desired::Stopped if is_recoverable => &Phase::Stopped,
            Desired::Paused if is_recoverable && self.replicated_memory().is_some() => &Phase::Paused,
            _ => &self.phase,
        }
    }
}

impl RegionState {
    /// Returns whether another node may start this sandbox from its restore point now.
    pub fn may_restart(&self, record: &SandboxRecord) -> bool {
        // A failed sandbox keeps its phase when its node goes down, so a later start finds it there.
        let is_stranded = record.phase == Phase::Starting && !self.is_up(&record.placement.node_id);
        (record.phase == Phase::Lost || is_stranded) && self.can_fail_over(record)
    }

    /// Returns whether an unreachable sandbox may soon be available on another node, because it was just
    /// rescheduled or is eligible for failover.
    pub fn may_return(&self, record: &SandboxRecord) -> bool {
        let was_rescheduled = matches!(record.phase, Phase::Pending | Phase::Starting)
            && record.storage.last_restore_point.as_ref().is_some_and(|saved| saved.mark.is_none());
        let may_fail_over = matches!(record.phase, Phase::Running | Phase::Lost)
            && self.can_fail_over(record)
            && !self.awaits_volume(record);
        record.desired == Desired::Running && (was_rescheduled || may_fail_over)
    }

    /// Returns whether a volume of the sandbox waits for its lost node, because it is ahead of its restore point.
    fn awaits_volume(&self, record: &SandboxRecord) -> bool {
        let mut volumes =
            record.spec.kind.mounts().iter().filter_map(|mount| self.sandboxes.get(&mount.volume));
        volumes.any(|volume| {
            volume.phase == Phase::Lost && volume.withholds_failover() && !self.can_fail_over(volume)
        })
    }

    /// Returns the commands that let a lost sandbox and its volumes fail over without their latest changes.
    pub fn accept_loss(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> Vec<RegionCommand> {
        let disks = record.spec.kind.mounts().iter().map(|mount| mount.volume).chain([sandbox_id]);
        let release = |sandbox_id| {
            let disk = self
                .sandboxes
                .get(&sandbox_id)
                .filter(|disk| disk.phase == Phase::Lost && disk.is_ahead())?;
            Some(RegionCommand::ReportAhead { sandbox_id, placement: disk.placement, is_ahead: false })
        };
        disks.filter_map(release).collect()
    }

    /// Returns whether the sandbox's node is down, and the region restarts it as soon as another node has capacity.
    pub fn is_failing_over(&self, record: &SandboxRecord) -> bool {
        record.phase == Phase::Lost && self.may_return(record)
    }

    /// Returns whether the sandbox is eligible for failover. Another node or the bucket must have its disk.
    fn can_fail_over(&self, record: &SandboxRecord) -> bool {
        let owner = record.placement.node_id;
        let has_replica =
            |saved: &SavedDisk| self.has_other_replica(owner, saved) || self.may_start_from_bucket(saved);
        let is_given_up = self.is_given_up(&owner);
        let can_restore = match (&record.storage.last_restore_point, &record.storage.disk) {
            (Some(saved), _) => has_replica(saved),
            // A restored archive fails over to its archive. A new fork waits for its node, like any new sandbox.
            (None, Disk::Saved(source)) => {
                (is_given_up || record.storage.restored_version.is_some())
                    && (self.has_other_replica(owner, source) || source.is_in_bucket())
            }
            (None, Disk::Image | Disk::Awaited) => false,
        };
        let is_current = !record.storage.is_unsaved && !record.withholds_failover();
        can_restore && (is_given_up || is_current) && self.may_replace_owner(record)
    }

    /// Returns whether the sandbox may get another owner once its node is down. The old instance must be unable to
    /// run, because the node either fences it or is permanently gone.
    fn may_replace_owner(&self, record: &SandboxRecord) -> bool {
        let owner = record.placement.node_id;
        let is_fenced = || {
            self.nodes.get(&owner).is_some_and(|node| node.fences)
                && !self.is_mostly_down()
                && record.durability().can_fail_over()
        };
        record.takes_restore_points() && (self.is_given_up(&owner) || is_fenced())
    }

    /// Returns whether a rollback may place the sandbox on any node. A rollback discards the current disk, so
    /// unlike a failover it needs no replica of that disk.
    pub fn may_roll_back_elsewhere(&self, record: &SandboxRecord) -> bool {
        let is_stranded = !self.is_up(&record.placement.node_id) && record.desired != Desired::Archived;
        record.is_archived() || is_stranded && self.may_replace_owner(record)
    }

    /// Returns the image of a sandbox whose node is down, if the sandbox had stopped and a live node has its final
    /// contents. Forks, snapshots and checkpoints use this image instead of a capture.
    pub fn disk_without_owner(&self, record: &SandboxRecord) -> Option<SavedDisk> {
        let owner = record.placement.node_id;
        let is_final = !self.is_up(&owner)
            && (record.desired, &record.phase) == (Desired::Stopped, &Phase::Lost)
            && !self.awaits_owner(record);
        let last = record
            .storage
            .last_restore_point
            .as_ref()
            .filter(|last| is_final && self.has_other_replica(owner, last))?;
        Some(SavedDisk { mark: None, in_bucket: None, ..last.clone() })
    }

    /// Returns whether a lost node that may still return has the only copy of the sandbox's latest changes.
    pub fn awaits_owner(&self, record: &SandboxRecord) -> bool {
        record.phase == Phase::Lost
            && (record.was_lost_while_running() || record.storage.is_unsaved)
            && !self.is_given_up(&record.placement.node_id)
    }

    /// Returns whether at least half of the nodes are down, which suggests a network partition instead of
    /// node failures.
    fn is_mostly_down(&self) -> bool {
        let members = || self.nodes.values().filter(|node| !node.is_given_up);
        let down = members().filter(|node| node.health == NodeHealth::Down).count();
        down * 2 >= members().count()
    }

    /// Returns the restore point that completes an archive whose node was lost.
    pub(crate) fn archive_source<'a>(&self, record: &'a SandboxRecord) -> Option<&'a SavedDisk> {
        let owner = record.placement.node_id;
        let is_given_up = self.is_given_up(&owner);
        let is_due = record.desired == Desired::Archived && self.may_restart(record);
        // The bucket's copy may be older, so it is used only if the owner can never return.
        record.restore_point().filter(|last| is_due && (is_given_up || self.has_other_replica(owner, last)))
    }

    /// Returns whether a sandbox without other replicas may start from the bucket. The copy must be recent
    /// and not discarded by a rollback, unless no node with newer data can return.
    fn may_start_from_bucket(&self, saved: &SavedDisk) -> bool {
        let may_return = |node_id: &NodeId| self.nodes.get(node_id).is_some_and(|node| !node.is_given_up);
        saved.in_bucket.as_ref().is_some_and(|copy| {
            let is_recent = saved.taken_at_ms.saturating_sub(copy.taken_at_ms) <= BUCKET_LAG_MS_MAX;
            saved.is_in_bucket() || (is_recent && !copy.is_discarded) || !saved.holders.iter().any(may_return)
        })
    }

    /// Returns the best restore point to use when the owner is unavailable.
    pub(crate) fn failover_restore_point(&self, owner: NodeId, saved: &SavedDisk) -> SavedDisk {
        // The mark is only meaningful to the previous owner.
        let saved = SavedDisk { mark: None, ..saved.clone() };
        match saved.in_bucket.clone() {
            Some(copy) if !saved.is_in_bucket() && !self.has_other_replica(owner, &saved) => {
                let in_bucket = Some(BucketCopy { is_discarded: false, ..copy.clone() });
                let BucketCopy { image, bytes, taken_at_ms, .. } = copy;
                SavedDisk { image, bytes, taken_at_ms, holders: BTreeSet::new(), in_bucket, ..saved }
            }
            _ => saved,
        }
    }
}
