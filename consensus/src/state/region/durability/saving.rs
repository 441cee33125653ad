//! What must be replicated before an operation reports that it has saved a sandbox.

use std::collections::BTreeSet;

use atoll_api::durability::CHECKPOINT_INTERVAL;
use atoll_api::ids::{NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};
use atoll_api::termination::FailureCause;

use crate::state::region::{Failover, RegionState, RestorePointFailure, SandboxRecord, SavedDisk};

/// The number of nodes that must have an image for it to survive the loss of any one of them.
const HOLDERS_MIN: usize = 2;
/// A region of this size commits nothing without two nodes, so a state in which only one is up is about to change.
const QUORUM_REGION_SIZE: usize = 3;

/// The nodes of a region that can store a replica now.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LiveNodes {
    up: BTreeSet<NodeId>,
    /// The number of nodes, including those that are down.
    region_size: usize,
}

impl LiveNodes {
    pub fn can_replicate(&self) -> bool {
        self.up.len() >= HOLDERS_MIN || self.region_size >= QUORUM_REGION_SIZE
    }

    /// Returns whether an image on these nodes survives the loss of any one node. One copy is enough in a region
    /// that cannot replicate.
    pub fn is_redundant(&self, holders: &BTreeSet<NodeId>) -> bool {
        !self.can_replicate() || self.up.intersection(holders).count() >= HOLDERS_MIN
    }

    /// Returns whether a restore point counts as saved. Unlike snapshots and named checkpoints, a restore point may
    /// rely on the bucket.
    pub fn is_saved(&self, restore_point: &SavedDisk) -> bool {
        restore_point.is_in_bucket() || self.is_redundant(&restore_point.holders)
    }
}

/// What it takes to save a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SaveNeed {
    /// The disk cannot have changed since its restore point.
    Nothing,
    /// The owner must take a restore point.
    RestorePoint,
    /// The disk may have changes, and its node is lost.
    NodeLost,
    /// The owner takes no restore points while it archives the disk.
    Archiving,
    /// The sandbox never has restore points; see [`SandboxRecord::takes_restore_points`].
    Unsupported,
}

/// What must have a write before a reply acknowledges it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protection {
    /// The owner's disk, so that the write survives a power cut.
    LocalDisk,
    /// Also a saved restore point.
    Replica,
}

/// Whether the restore point is up to date, as the API reports it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RestorePointState<'a> {
    /// There is no restore point yet.
    None,
    InProgress,
    Completed,
    Error(&'a RestorePointFailure),
}

/// A request to save a disk, which remembers the record as it was when the request was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PendingSave {
    placement: Placement,
    failure: Option<RestorePointFailure>,
    failover: Option<Failover>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SaveProgress {
    Saved,
    Waiting,
    /// A restore point has failed for this reason.
    Failed(String),
    /// The owner was lost, possibly with changes that the request had to save.
    NodeLost,
    /// A planned move or a rollback has replaced the instance. Nothing was lost, and the request must start over.
    Replaced,
}

impl PendingSave {
    pub fn new(record: &SandboxRecord) -> PendingSave {
        PendingSave {
            placement: record.placement,
            failure: record.storage.restore_point_failure.clone(),
            failover: record.storage.failover.clone(),
        }
    }

    /// Returns whether the disk was replaced by a saved disk since the request was made.
    pub fn has_failed_over(&self, record: &SandboxRecord) -> bool {
        record.storage.failover != self.failover
    }

    /// Returns the state of the request. `due_ms` comes from the owner: a restore point with that time or a later one
    /// was read after the request was made.
    pub fn progress(&self, record: &SandboxRecord, live: &LiveNodes, due_ms: u64) -> SaveProgress {
        if self.has_failed_over(record) {
            return SaveProgress::NodeLost;
        }
        if record.placement != self.placement {
            return SaveProgress::Replaced;
        }
        // A stopped sandbox does not fail over until it is marked as saved.
        let is_marked = !record.storage.is_unsaved || record.desired != Desired::Stopped;
        if is_marked && record.is_saved_as_of(due_ms, live) {
            return SaveProgress::Saved;
        }
        match &record.storage.restore_point_failure {
            _ if record.phase == Phase::Lost => SaveProgress::NodeLost,
            Some(failure) if Some(failure) != self.failure.as_ref() => {
                SaveProgress::Failed(failure.reason.clone())
            }
            _ => SaveProgress::Waiting,
        }
    }
}

impl SandboxRecord {
    /// Returns `false` for the sandboxes that never fail over: warm pool members and linked sandboxes.
    pub fn takes_restore_points(&self) -> bool {
        self.warm_pool().is_none() && self.spec.link.is_none()
    }

    /// Returns whether replies have acknowledged changes that the restore point may lack.
    pub fn is_ahead(&self) -> bool {
        self.storage.ahead_at == Some(self.placement) && !self.is_archived()
    }

    /// Returns whether the sandbox waits for its node because it [is ahead](SandboxRecord::is_ahead). See also
    /// [`RegionState::accept_loss`].
    pub fn withholds_failover(&self) -> bool {
        self.is_ahead() && self.durability().saves_before_reply
    }

    /// Returns whether the restore point is saved, and has every change up to `time_ms` on the owner's clock.
    pub fn is_saved_as_of(&self, time_ms: u64, live: &LiveNodes) -> bool {
        self.restore_point().is_some_and(|last| last.taken_at_ms >= time_ms && live.is_saved(last))
    }

    /// Returns the mark of a restore point that is saved. A disk without changes since that mark needs no new one.
    pub fn saved_mark(&self, live: &LiveNodes) -> Option<u64> {
        let is_complete = self.restore_point_state() == RestorePointState::Completed;
        self.storage.last_restore_point.as_ref().filter(|last| is_complete && live.is_saved(last))?.mark
    }

    pub fn restore_point_state(&self) -> RestorePointState<'_> {
        match (self.desired, &self.storage.restore_point_failure) {
            (Desired::Archived, _) if self.is_archive_awaited() => RestorePointState::InProgress,
            (Desired::Archived, _) => RestorePointState::Completed,
            (_, Some(failure)) => RestorePointState::Error(failure),
            _ if self.storage.is_unsaved || self.is_ahead() => RestorePointState::InProgress,
            _ if self.storage.last_restore_point.is_some() => RestorePointState::Completed,
            _ => RestorePointState::None,
        }
    }
}

impl RegionState {
    /// Returns the nodes that are up. `is_member` excludes a node that has left the cluster, which the region learns
    /// only when the node's heartbeats end.
    pub fn live_nodes(&self, is_member: impl Fn(&NodeId) -> bool) -> LiveNodes {
        let members = self.nodes.keys().copied().filter(|node_id| is_member(node_id));
        LiveNodes {
            up: members.clone().filter(|node_id| self.is_up(node_id)).collect(),
            region_size: members.filter(|node_id| !self.is_given_up(node_id)).count(),
        }
    }

    /// Returns `None` if the sandbox's replies do not wait for its writes.
    pub fn protection(&self, record: &SandboxRecord) -> Option<Protection> {
        let durability = record.durability();
        let has_replicas = record.takes_restore_points()
            && durability.can_fail_over()
            && durability.checkpoint_interval_s > 0
            && self.nodes.values().filter(|node| !node.is_given_up).nth(HOLDERS_MIN - 1).is_some();
        durability.saves_before_reply.then_some(if has_replicas {
            Protection::Replica
        } else {
            Protection::LocalDisk
        })
    }

    /// Returns whether the owner saves the disk's changes within about a second, instead of at an interval.
    pub fn saves_continuously(&self, record: &SandboxRecord) -> bool {
        (record.desired, &record.phase) == (Desired::Running, &Phase::Running)
            && !record.labels.contains_key(CHECKPOINT_INTERVAL)
            && self.protection(record) == Some(Protection::Replica)
    }

    /// Returns nodes for which one copy of a restore point counts as saved, because a backup makes its own copy.
    pub fn live_nodes_for_backup(&self) -> LiveNodes {
        self.live_nodes(|_| false)
    }

    /// Returns whether a backup must ask the owner for the changes since the restore point.
    pub fn may_have_changes(&self, record: &SandboxRecord) -> bool {
        match self.save_need(record) {
            SaveNeed::Nothing | SaveNeed::Unsupported | SaveNeed::Archiving => false,
            SaveNeed::RestorePoint | SaveNeed::NodeLost => {
                !record.has_final_restore_point() && record.failure_cause() != Some(FailureCause::DiskGone)
            }
        }
    }

    /// Returns the volumes that an operation must save together with the sandbox: those that it can write to.
    pub fn volumes_to_save(
        &self,
        record: &SandboxRecord,
    ) -> impl Iterator<Item = (SandboxId, &SandboxRecord)> {
        let writable = record.spec.kind.mounts().iter().filter(|mount| !mount.read_only);
        let volumes: BTreeSet<SandboxId> = writable.map(|mount| mount.volume).collect();
        volumes.into_iter().filter_map(|volume| Some((volume, self.sandboxes.get(&volume)?)))
    }

    pub fn save_need(&self, record: &SandboxRecord) -> SaveNeed {
        match record.phase {
            _ if !record.takes_restore_points() => SaveNeed::Unsupported,
            // A sandbox can write to a volume before the region has recorded that the volume is mounted again.
            Phase::Pending
                if record.is_volume() && record.has_node() && self.is_up(&record.placement.node_id) =>
            {
                SaveNeed::RestorePoint
            }
            Phase::Archived | Phase::Pending => SaveNeed::Nothing,
            _ if record.is_disk_awaited() => SaveNeed::Nothing,
            Phase::Lost if record.desired == Desired::Running => SaveNeed::NodeLost,
            Phase::Lost
                if self.is_given_up(&record.placement.node_id) && record.restore_point().is_some() =>
            {
                SaveNeed::Nothing
            }
            Phase::Lost if *record.phase_for_users() != Phase::Lost && !self.awaits_owner(record) => {
                SaveNeed::Nothing
            }
            Phase::Lost => SaveNeed::NodeLost,
            Phase::Archiving => SaveNeed::Archiving,
            _ => SaveNeed::RestorePoint,
        }
    }
}
