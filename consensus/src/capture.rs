//! Plans what an owner does with an image of a disk: where to replicate it, what to refuse, and what to report.
//!
//! These functions have no I/O. The node and the deterministic simulation both execute their plans.

mod requested;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use atoll_api::ids::{ImageRef, NodeId, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Placement};

pub use requested::CapturePlan;

use crate::state::region::{CaptureKind, CaptureOutcome, LiveNodes, RegionCommand, SandboxRecord, SavedDisk};

/// The reason why an image that must survive its node was not saved.
pub const NO_REPLICA: &str = "no other node accepted a replica; check their logs and free disk space";

/// The replicas that an image needs on other nodes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Replicas {
    pub count: usize,
    /// The nodes that already have the disk's earlier layers.
    pub preferred: BTreeSet<NodeId>,
    pub retention: Retention,
    pub tie_breaker: TieBreaker,
}

/// Orders the nodes that are equally good for a replica. The order differs between disks, which spreads the replicas.
/// It is the same for all images of one disk, so saves that overlap do not send their shared layers to several nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TieBreaker(u64);

impl TieBreaker {
    pub fn of(disk: impl Hash) -> TieBreaker {
        TieBreaker(BuildHasherDefault::<DefaultHasher>::default().hash_one(disk))
    }

    pub fn rank(self, node_id: NodeId) -> u64 {
        TieBreaker::of((self.0, node_id)).0
    }
}

/// How a node keeps its replica until the cluster's state refers to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Retention {
    /// Without a name. The image that it supersedes may be evicted.
    Unnamed { supersedes: Option<ImageRef> },
    /// With a name, because the image may outlive its sandbox.
    Named,
}

impl Replicas {
    fn of(record: &SandboxRecord, retention: Retention) -> Replicas {
        let earlier =
            record.restore_point().or(record.storage.history.entries.last().map(|entry| &entry.disk));
        let preferred = earlier.map(|earlier| earlier.holders.clone()).unwrap_or_default();
        let tie_breaker = TieBreaker::of((&record.name, record.created_at_ms));
        Replicas { count: record.durability().copies, preferred, retention, tie_breaker }
    }

    /// Returns the replicas of an image that is to become the restore point.
    pub fn of_restore_point(record: &SandboxRecord, image: &ImageRef) -> Replicas {
        let supersedes = record.restore_point().map(|last| last.image.clone()).filter(|last| last != image);
        Replicas::of(record, Retention::Unnamed { supersedes })
    }

    /// Returns the replicas of an image that is to become a snapshot or an archive.
    pub fn of_snapshot(record: &SandboxRecord) -> Replicas {
        Replicas::of(record, Retention::Named)
    }

    /// Returns the replicas of a paused sandbox's memory, which supersedes that of its previous pause.
    pub fn of_memory(record: &SandboxRecord, supersedes: Option<ImageRef>) -> Replicas {
        Replicas::of(record, Retention::Unnamed { supersedes })
    }

    /// Returns the replicas of an image that is to be listed in the history.
    pub fn of_history_entry(record: &SandboxRecord) -> Replicas {
        Replicas::of(record, Retention::Unnamed { supersedes: None })
    }
}

/// Decides whether a saved disk becomes the restore point, given the nodes that have confirmed it.
pub fn restore_point_outcome(
    record: &SandboxRecord,
    saved: SavedDisk,
    live: &LiveNodes,
    has_bucket: bool,
) -> CaptureOutcome {
    // Until the upload is done, a failover uses the bucket's copy, which must not be older than the data that was saved.
    let may_await_upload = has_bucket
        && record.restore_point().is_none_or(|last| last.is_in_bucket() || !live.is_redundant(&last.holders));
    match live.is_redundant(&saved.holders) || may_await_upload {
        true => CaptureOutcome::Taken(saved),
        false => CaptureOutcome::Failed { reason: NO_REPLICA.to_owned() },
    }
}

/// Returns the command that records a new restore point, or the failure to take one.
pub fn report_restore_point(
    sandbox_id: SandboxId,
    placement: Placement,
    outcome: CaptureOutcome,
    now_ms: u64,
) -> RegionCommand {
    let (kind, refused) = (CaptureKind::RestorePoint, BTreeMap::new());
    RegionCommand::ReportCapture { sandbox_id, placement, kind, outcome, refused, now_ms, memory: None }
}

/// Returns whether the owner must now mark a stopped sandbox as saved. `final_ms` is the time of its final restore
/// point, or `None` if its runtime takes none.
pub fn is_stop_saved(record: &SandboxRecord, live: &LiveNodes, final_ms: Option<u64>) -> bool {
    // The report of the stop itself may still be in flight.
    let is_unmarked = record.storage.is_unsaved
        || record.storage.restore_point_failure.is_some()
        || matches!(record.phase, Phase::Stopping | Phase::Lost);
    record.desired == Desired::Stopped
        && is_unmarked
        && final_ms.is_none_or(|final_ms| record.is_saved_as_of(final_ms, live))
}
