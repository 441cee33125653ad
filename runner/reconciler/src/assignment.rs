//! Runtime-independent messages between the node and the runner.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{Generation, ImageRef, SandboxId};
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::{Desired, Phase, Resources};
use atoll_api::termination::{FailureCause, TerminationReason};

use atoll_runtime::{CommittedImage, Incarnation, LayerFormat};

/// A sandbox that is placed on this node, according to the node's replica of the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    pub sandbox_id: SandboxId,
    pub generation: Generation,
    pub spec: Arc<RunnerSpec>,
    pub desired: Desired,
    /// Counts changes of `desired`. A failed sandbox is retried when it grows.
    pub desired_version: u64,
    /// The phase in the record. A report is repeated until the record agrees with it.
    pub phase: Phase,
    /// The `desired_version` at which the disk was created: initially, or by the last restore from the
    /// archive.
    pub created_at_version: u64,
    /// A pending request for an image of the disk. An archived sandbox without a request already has its
    /// checkpoint, so its disk is removed.
    pub capture: Option<CaptureRequest>,
    /// `None` disables checkpoints.
    pub checkpoint: Option<CheckpointPolicy>,
    /// The resources in `spec` have changed, and the result of the resize is not recorded yet.
    pub resizing: bool,
    /// The memory image to resume from, taken on the previous node or from the parent of a fork.
    pub memory: Option<ImageRef>,
    /// Whether the sandbox is missing on purpose. It is created when it must run, or for a capture.
    pub is_evicted: bool,
    /// Whether the sandbox keeps running and serving while this node is fenced.
    pub is_fence_exempt: bool,
    pub origin: Origin,
}

/// Everything that this node must keep.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Assignments {
    pub placed: Vec<Arc<Assignment>>,
    /// Sandboxes that have failed over. They are neither run nor removed, because their disks are not saved yet.
    pub superseded: BTreeSet<Incarnation>,
}

impl From<Vec<Arc<Assignment>>> for Assignments {
    fn from(placed: Vec<Arc<Assignment>>) -> Assignments {
        Assignments { placed, superseded: BTreeSet::new() }
    }
}

/// A request to save a disk as an image. The disk must be read after the request was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaptureRequest {
    /// Sequence number. A capture satisfies its own request and all earlier requests.
    pub number: u64,
    /// The image's name in the node's store.
    pub name: String,
    /// Whether to capture the memory at the same point in time.
    pub with_memory: bool,
    /// The checkpoint in the record.
    pub last: Option<CheckpointTaken>,
    /// See [`CheckpointPolicy::restore_point_ms`].
    pub restore_point_ms: u64,
    pub format: LayerFormat,
}

/// The result of a [`CaptureRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Captured {
    pub disk: CommittedImage,
    /// See [`CheckpointTaken::mark`]. `None` if the runtime has no checkpoints, and keeps the image in its own engine.
    pub mark: Option<u64>,
    /// See [`ReportKind::Checkpointed`].
    pub taken_at_ms: u64,
    /// The memory image for a fork's [`Assignment::memory`], or the reason it is unavailable. `None` if it
    /// was not requested or the sandbox uses the shared kernel.
    pub memory: Option<Result<CommittedImage, String>>,
}

/// How the sandbox's disk is checkpointed to survive the loss of this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointPolicy {
    /// The image's name in the node's store.
    pub name: String,
    /// Interval between checkpoints while the sandbox runs. If `None`, checkpoints are taken only after a
    /// stop.
    pub interval: Option<Duration>,
    /// The checkpoint in the record.
    pub last: Option<CheckpointTaken>,
    /// The time of the record's restore point. Later images get later times, even if the clock of an earlier owner was
    /// ahead of this one's.
    pub restore_point_ms: u64,
    /// Whether the record marks `last` as stale. If so, the next check is reported even if it finds no
    /// changes.
    pub is_stale: bool,
    /// Whether checkpoints show the same moment as those of the volumes that the sandbox can write to, and of their other
    /// writers.
    pub is_joint: bool,
    pub format: LayerFormat,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointTaken {
    pub image: CommittedImage,
    /// See [`atoll_runtime::Changes::mark`].
    pub mark: u64,
}

/// Whether a sandbox was started on request or claimed from a warm pool.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// Started with the user and environment in its specification.
    Requested,
    /// Possibly started in a warm pool with a different user and environment. It is unreachable until its
    /// daemon has received the values in the specification.
    Claimed,
}

impl Assignment {
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { sandbox_id: self.sandbox_id, generation: self.generation }
    }
}

/// The state or result of an assignment. Reports may be repeated, and the newest wins.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub sandbox_id: SandboxId,
    pub generation: Generation,
    /// The version of the desired state that this report applies to.
    pub desired_version: u64,
    pub kind: ReportKind,
    /// Accompanies the failed phase, unless this process took that phase from the record.
    pub failure_cause: Option<FailureCause>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReportKind {
    Phase(Phase),
    /// The sandbox is running, but was restarted instead of resumed. The reason is user-facing.
    ColdStarted {
        reason: String,
        cause: TerminationReason,
    },
    /// The sandbox is paused, but its memory could not be released. The reason is user-facing.
    OnlyFrozen {
        reason: String,
    },
    /// The sandbox has been completely removed from this node.
    Deleted,
    /// A reboot terminated the sandbox, which should stay stopped until it is explicitly started. The reason
    /// is user-facing.
    Interrupted {
        reason: String,
    },
    /// The result of a [`CaptureRequest`]. The error is user-facing.
    Captured {
        number: u64,
        result: Result<Captured, String>,
    },
    /// This image has every change made to the disk before `taken_at_ms`. It is the recorded checkpoint if nothing has
    /// changed. The times of one disk increase strictly, so they order reports that arrive late or twice.
    Checkpointed {
        checkpoint: CheckpointTaken,
        taken_at_ms: u64,
    },
    /// The [`ReportKind::Checkpointed`] reports of disks that were read at one moment, because this sandbox was due. They
    /// must be recorded together.
    CheckpointedJointly(Vec<Report>),
    /// The sandbox has stopped, and a [`ReportKind::FinalCheckpoint`] will follow.
    StoppedUnsaved,
    /// Like [`ReportKind::Checkpointed`], for a stopped sandbox. `checkpoint` is `None` if the runtime takes none.
    FinalCheckpoint {
        checkpoint: Option<CheckpointTaken>,
        taken_at_ms: u64,
    },
    /// A checkpoint failed and will be retried. The reason is user-facing.
    CheckpointFailed {
        reason: String,
    },
    /// The result of a resize. On failure, the sandbox keeps its old resources and the error is user-facing.
    Resized {
        resources: Resources,
        result: Result<(), String>,
    },
}
