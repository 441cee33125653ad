//! The replicated record of one sandbox or volume.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::{ImageRef, OrganizationId, SandboxId, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_api::sandbox::{Desired, Phase, Placement, Resources, SandboxSpec};
use atoll_api::termination::{FailureCause, Termination};
use atoll_api::tokens::TokenHash;
use serde::{Deserialize, Serialize};

use super::{
    CapturePurpose, Disk, History, IdempotencyKey, Intervals, SavedDisk, SnapshotTaken, SupersededDisk,
    Suspension, Waiting, Warm,
};

mod stored;

/// Everything that a region knows about a sandbox or a volume.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "stored::StoredRecord", into = "stored::StoredRecord")]
pub struct SandboxRecord {
    pub organization_id: OrganizationId,
    pub name: String,
    pub spec: SandboxSpec,
    pub labels: BTreeMap<String, String>,
    /// The keys of the labels that a client gave as fields. Replacing the labels does not remove them.
    pub pinned_labels: BTreeSet<String>,
    pub desired: Desired,
    /// Incremented by every new request for a desired state, so that reports about an earlier one are recognized as
    /// stale.
    pub desired_version: u64,
    pub phase: Phase,
    /// Why the sandbox stopped or restarted its processes, if no user requested that. The next desired state clears it.
    pub stop_reason: Option<String>,
    /// The most recent termination. It outlasts a restart, so that clients can detect one.
    pub termination: Option<Termination>,
    /// The cause that the owner reported with the failed phase. Read it with [`SandboxRecord::failure_cause`].
    pub reported_cause: Option<FailureCause>,
    /// The placement and `desired_version` at which the daemon stopped responding. Read it with
    /// [`SandboxRecord::is_unresponsive`].
    pub unresponsive_at: Option<(Placement, u64)>,
    /// The minimum level of the sandbox's node when its processes started. Read it with [`SandboxRecord::isolation`].
    pub node_isolation: Isolation,
    pub placement: Placement,
    /// Set while no node has capacity for the sandbox. `placement` then has generation 0 and no meaning.
    pub waiting: Option<Waiting>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    /// The value of `updated_at_ms` before the sandbox was lost or moved, until something else changes the record.
    pub untouched_since_ms: Option<u64>,
    /// When the sandbox is deleted regardless of its state, in Unix milliseconds.
    pub destroy_at_ms: Option<u64>,
    /// An `auto_pause_minutes` of 0 means never. An `auto_delete_minutes` of −1 means never, and 0 means on stop.
    pub intervals: Intervals,
    pub access: Access,
    pub storage: Storage,
    pub origin: Origin,
    pub resize: Resize,
}

/// The settings and keys that control access to a sandbox's previews and file links.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Access {
    /// Whether all previews are open without a credential.
    pub public: bool,
    /// The ports whose previews are open without a credential even if `public` is false.
    pub public_ports: BTreeSet<u16>,
    pub preview_token_hash: TokenHash,
    /// The version of the key that signs file links; see [`atoll_api::file_link`].
    pub signing_key_version: u32,
    /// Signed preview URLs issued up to this time are revoked.
    pub previews_revoked_at_ms: u64,
}

/// The source of a sandbox's disk, and the copies that are made of it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Storage {
    pub disk: Disk,
    /// The latest restore point while the sandbox has an owner. The sandbox restarts from it if the owner is lost.
    pub last_restore_point: Option<SavedDisk>,
    /// Set from a failed restore point until the next successful one.
    pub restore_point_failure: Option<RestorePointFailure>,
    /// Set from a stop until `last_restore_point` has the final contents of the disk. Meanwhile the sandbox does not
    /// fail over.
    pub is_unsaved: bool,
    /// The placement whose disk has acknowledged changes that the restore point lacks. See [`SandboxRecord::is_ahead`].
    pub ahead_at: Option<Placement>,
    /// The latest restart from a restore point after the loss of a node. No decision of the state machine depends on
    /// it.
    pub failover: Option<Failover>,
    /// The disks that failovers have left on nodes that may return, oldest first.
    pub superseded: Vec<SupersededDisk>,
    /// The memory image to resume from after a move, a fork or a create from a snapshot. Cleared once the sandbox runs.
    pub memory: Option<ImageRef>,
    /// Set while the sandbox's memory is on disk.
    pub suspension: Option<Suspension>,
    /// The placement that an eviction has created. See [`SandboxRecord::is_evicted`].
    pub evicted_at: Option<Placement>,
    /// Pending requests to save the disk as an image, by sequence number.
    pub captures: BTreeMap<u64, CapturePurpose>,
    /// The number of captures requested so far.
    pub captures_asked: u64,
    /// The result of the last snapshot that has finished.
    pub snapshot_taken: Option<SnapshotTaken>,
    /// The placement at which the sandbox is frozen for lack of disk space. See [`SandboxRecord::is_frozen_for_disk`].
    pub frozen_at: Option<Placement>,
    /// Why the last attempt to archive the sandbox failed.
    pub archive_failure: Option<String>,
    /// The `desired_version` of the last restore from a saved disk.
    pub restored_version: Option<u64>,
    /// The checkpoints that the sandbox can roll back to.
    pub history: History,
}

/// The latest failed attempt to take or replicate a restore point.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestorePointFailure {
    pub reason: String,
    pub at_ms: u64,
}

/// A restart on another node. Changes made after the restore point are lost.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failover {
    pub at_ms: u64,
    pub checkpoint_image: ImageRef,
    pub checkpoint_taken_at_ms: u64,
}

impl Failover {
    pub(super) fn from_saved_disk(saved: &SavedDisk, at_ms: u64) -> Failover {
        Failover { at_ms, checkpoint_image: saved.image.clone(), checkpoint_taken_at_ms: saved.taken_at_ms }
    }
}

/// How a sandbox was created.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Origin {
    /// The sandbox that this one was forked from, which may no longer exist.
    pub parent: Option<SandboxId>,
    /// The snapshot that is built as this sandbox's image, which may no longer exist.
    pub build: Option<SnapshotId>,
    /// Set if the sandbox was created for a warm pool.
    pub warm: Option<Warm>,
    /// Set if the create request had an idempotency key.
    pub request: Option<IdempotencyKey>,
}

/// The state of the latest resize.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Resize {
    /// The resources before a resize to `spec.resources`, until the owner reports the result.
    pub previous: Option<Resources>,
    /// Why the last resize failed.
    pub failure: Option<String>,
}

impl Access {
    /// Returns the access settings of a new sandbox.
    pub fn new(public: bool, preview_token_hash: TokenHash) -> Access {
        Access {
            public,
            public_ports: BTreeSet::new(),
            preview_token_hash,
            signing_key_version: 0,
            previews_revoked_at_ms: 0,
        }
    }
}

impl SandboxRecord {
    /// Returns whether the current owner has reported that it froze the sandbox for lack of disk space.
    pub fn is_frozen_for_disk(&self) -> bool {
        self.storage.frozen_at == Some(self.placement)
    }

    /// Returns whether the owner has reported that the daemon does not respond. The report expires when the sandbox
    /// stops, pauses, moves or fails over.
    pub fn is_unresponsive(&self) -> bool {
        self.phase == Phase::Running && self.unresponsive_at == Some((self.placement, self.desired_version))
    }

    pub fn is_volume(&self) -> bool {
        self.spec.kind.is_volume()
    }

    /// Returns whether clients know this record as a sandbox. It is neither a volume nor a member of a warm pool.
    pub fn is_user_sandbox(&self) -> bool {
        !self.is_volume() && self.warm_pool().is_none()
    }
}
