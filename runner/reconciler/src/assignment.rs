//! What the rest of the node sends to the runner and receives from it. Nothing here is specific to one runtime.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{Generation, SandboxId};
use atoll_api::sandbox::{Desired, Phase, Resources, SandboxSpec};

use atoll_runtime::{Incarnation, Kept};

/// A sandbox that is placed on this node, according to the node's replica of the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assignment {
    pub sandbox_id: SandboxId,
    pub generation: Generation,
    pub spec: Arc<SandboxSpec>,
    pub desired: Desired,
    /// Counts changes of `desired`. A failed sandbox is retried when it grows.
    pub desired_version: u64,
    /// The phase in the record. A report is repeated until the record agrees with it.
    pub phase: Phase,
    /// The `desired_version` that its disk was created for: the first one, or that of its last return from the archive.
    pub made_by_version: u64,
    /// Set while an image of its disk is requested. An archived sandbox without a request has its checkpoint, so its
    /// disk is removed.
    pub capture: Option<CaptureRequest>,
    /// `None` if no checkpoints are to be taken.
    pub checkpoint: Option<CheckpointPolicy>,
    /// The resources in `spec` have changed, and the result of the resize is not recorded yet.
    pub resizing: bool,
    /// The image of what it had in memory on the node before, or its parent when it was forked, from where it goes on here.
    pub memory: Option<String>,
    /// Runs and is served here even if this node is fenced.
    pub is_spared: bool,
    pub origin: Origin,
}

/// A request for an image of a disk, read no earlier than the request was made.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CaptureRequest {
    /// Grows with each request. A capture answers its own request and all earlier ones.
    pub number: u64,
    /// The image's name in the node's store.
    pub name: String,
    /// Somebody wants to go on from what it has in memory at that moment.
    pub with_memory: bool,
}

/// The answer to a [`CaptureRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Captured {
    pub disk: Kept,
    /// For [`Assignment::memory`] of a fork, or why that cannot be had. `None` if nobody wants it, or the sandbox shares its node's kernel.
    pub memory: Option<Result<Kept, String>>,
}

/// How the sandbox's disk is kept so that it outlives this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointPolicy {
    /// The image's name in the node's store.
    pub name: String,
    /// While the sandbox runs. `None`: only when it has stopped.
    pub every: Option<Duration>,
    /// The one in the record.
    pub last: Option<CheckpointTaken>,
    /// Whether the record warns that `last` lacks changes. The next check is then reported even if it finds none.
    pub is_behind: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointTaken {
    pub kept: Kept,
    /// See [`atoll_runtime::Changes::mark`].
    pub mark: u64,
}

/// Whom a running sandbox was started for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// For the user and with the environment of its specification.
    Asked,
    /// Possibly started before anybody asked for it, for another user and with another environment. Nobody may reach it
    /// until its daemon has received those of the specification.
    Claimed,
}

impl Assignment {
    pub fn incarnation(&self) -> Incarnation {
        Incarnation { sandbox_id: self.sandbox_id, generation: self.generation }
    }
}

/// The state or result of an assignment. May be repeated; the newest report counts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Report {
    pub sandbox_id: SandboxId,
    pub generation: Generation,
    /// The version of the desired state that this answers.
    pub desired_version: u64,
    pub kind: ReportKind,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReportKind {
    Phase(Phase),
    /// It runs, but not from where it was paused. The reason is for the user.
    BeganAnew {
        reason: String,
    },
    /// It is paused, but has kept the memory that it was to give back. The reason is for the user.
    OnlyFrozen {
        reason: String,
    },
    /// Nothing of the sandbox is left on this node.
    Deleted,
    /// A restart of this machine ended the sandbox, which should stay stopped until somebody starts it. The reason is
    /// for the user.
    Interrupted {
        reason: String,
    },
    /// The result of a [`CaptureRequest`], or a reason for the user why there is none.
    Captured {
        number: u64,
        result: Result<Captured, String>,
    },
    /// What the disk has changed since the checkpoint in the record is kept on this node.
    Checkpointed(CheckpointTaken),
    /// The checkpoint in the record has all changes; see [`CheckpointPolicy::is_behind`].
    CheckpointUnchanged,
    /// The sandbox has stopped, and a [`ReportKind::FinalCheckpoint`] will follow.
    StoppedUnsaved,
    /// The checkpoint of a stopped sandbox, or `None` if the one in the record already has all changes.
    FinalCheckpoint(Option<CheckpointTaken>),
    /// A checkpoint has failed and will be retried. The reason is for the user.
    CheckpointFailed {
        reason: String,
    },
    /// The sandbox now has these resources, or a reason for the user why it still has the old ones.
    Resized {
        resources: Resources,
        result: Result<(), String>,
    },
}
