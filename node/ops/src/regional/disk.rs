//! Operations on a sandbox's disk: snapshots, forks, checkpoints and archives.

use std::collections::BTreeMap;

use atoll_api::ids::{CheckpointId, RegionName};
use atoll_consensus::state::region::{HistoryEntry, IdempotencyKey};
use atoll_images::history::Diff;
use serde::{Deserialize, Serialize};

use crate::{OpError, SandboxReference, SandboxView};

regional_operations! {
    DiskOp in Disk {
        /// Adds the sandbox's disk to the catalogue as a snapshot. Includes its memory if requested and
        /// available. With `requires_memory`, it fails without memory, and new sandboxes resume by default.
        Snapshot {
            sandbox: SandboxReference,
            name: String,
            memory: Option<bool>,
            #[serde(default)]
            requires_memory: bool,
        } -> SandboxView,
        /// Creates a sandbox with a copy of this one's disk. Copying memory is required (`Some(true)`),
        /// disabled (`Some(false)`) or best effort (`None`). Returns when the fork is running or has failed,
        /// or after 30 s.
        Fork {
            sandbox: SandboxReference,
            name: Option<String>,
            request: Option<IdempotencyKey>,
            memory: Option<bool>,
            /// Defaults to the parent's region. Only the receiving node reads this.
            #[serde(skip)]
            target: Option<RegionName>,
        } -> SandboxView,
        /// Creates `count` forks from one capture, spread over the region's nodes, and returns a result for
        /// each. Fails if none can be created. A fork that fails to start is deleted. If `request` has the key
        /// of a different request, the only result is a sandbox of that request. `names` is empty or has `count`
        /// distinct names. `labels` are added to the parent's.
        ForkMany {
            sandbox: SandboxReference,
            count: u32,
            #[serde(default)]
            names: Vec<String>,
            #[serde(default)]
            labels: BTreeMap<String, String>,
            request: Option<IdempotencyKey>,
            memory: Option<bool>,
        } -> Vec<Result<SandboxView, OpError>>,
        /// Adds a checkpoint to the sandbox's history, and returns once it is replicated. `memory` is as for
        /// [`Fork`]. The checkpoint `keep` is made a manual one first, so that it cannot be evicted.
        CreateCheckpoint {
            sandbox: SandboxReference,
            name: Option<String>,
            memory: Option<bool>,
            keep: Option<String>,
        } -> HistoryEntry,
        /// Deletes the checkpoint with this ID or name.
        DeleteCheckpoint { sandbox: SandboxReference, checkpoint: String } -> HistoryEntry,
        /// Restarts the sandbox from a checkpoint. Returns when it is running or has failed, or after 30 s.
        RollBack {
            sandbox: SandboxReference,
            checkpoint: String,
            memory: Option<bool>,
        } -> SandboxView as "RestoreCheckpoint",
        /// Lists up to `limit` changes at or below `path`. `from` defaults to the checkpoint before `to`. Without `to`,
        /// the new files are those on the live disk.
        DiffCheckpoints {
            sandbox: SandboxReference,
            from: Option<String>,
            to: Option<String>,
            path: String,
            limit: u32,
            #[serde(default)]
            with_patches: bool,
        } -> CheckpointDiff,
        /// The sandboxes that were forked from this one.
        Forks { sandbox: SandboxReference } -> Vec<SandboxView>,
        /// The sandbox that this one was forked from, that one's parent, and so on.
        Ancestors { sandbox: SandboxReference } -> Vec<SandboxView>,
        /// Takes a restore point unless the last one is current. Returns once it is replicated, or after a timeout.
        TakeRestorePoint { sandbox: SandboxReference } -> SandboxView as "Save",
        /// The sandbox must be stopped. `Start` restores it.
        Archive { sandbox: SandboxReference } -> SandboxView,
    }
}

/// The files that differ between a checkpoint and another one or the live disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointDiff {
    pub from: CheckpointId,
    /// `None` stands for the live disk.
    pub to: Option<CheckpointId>,
    pub diff: Diff,
}

impl DiskOp {
    /// The sandbox that the operation applies to.
    pub fn sandbox(&self) -> &SandboxReference {
        match self {
            DiskOp::Snapshot(Snapshot { sandbox, .. })
            | DiskOp::Fork(Fork { sandbox, .. })
            | DiskOp::ForkMany(ForkMany { sandbox, .. })
            | DiskOp::CreateCheckpoint(CreateCheckpoint { sandbox, .. })
            | DiskOp::DeleteCheckpoint(DeleteCheckpoint { sandbox, .. })
            | DiskOp::RollBack(RollBack { sandbox, .. })
            | DiskOp::DiffCheckpoints(DiffCheckpoints { sandbox, .. })
            | DiskOp::Forks(Forks { sandbox })
            | DiskOp::Ancestors(Ancestors { sandbox })
            | DiskOp::TakeRestorePoint(TakeRestorePoint { sandbox })
            | DiskOp::Archive(Archive { sandbox }) => sandbox,
        }
    }
}
