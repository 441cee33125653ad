//! What the core is told, what it answers, and the limits and deadlines that it works with.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::sandbox::SandboxSpec;
use atoll_runtime::{Exit, Found, Incarnation};

use crate::assignment::{Assignment, CaptureRequest, Captured, CheckpointPolicy, CheckpointTaken, Report};

/// From the first create or start for a desired state until the daemon's hello.
pub const LAUNCH_DEADLINE: Duration = Duration::from_secs(30);
/// For fetching and unpacking an image. Not part of the launch, which begins when the image is here.
pub const PROVIDE_DEADLINE: Duration = Duration::from_secs(15 * 60);
/// For one stop (grace included), one removal or one adoption.
pub const STOP_DEADLINE: Duration = Duration::from_secs(30);
pub const REMOVE_DEADLINE: Duration = Duration::from_secs(60);
pub const ADOPT_DEADLINE: Duration = Duration::from_secs(5);
/// For one pause or resume, which may write or read a whole memory.
pub const PAUSE_DEADLINE: Duration = Duration::from_secs(270);
/// For one change of egress rules or of user and environment.
pub const CHANGE_DEADLINE: Duration = Duration::from_secs(10);
pub const RESIZE_DEADLINE: Duration = Duration::from_secs(60);
/// For one capture of a disk, which may be large.
pub const CAPTURE_DEADLINE: Duration = Duration::from_secs(600);
/// How long a capture may take from its request until it is reported as failed.
pub const CAPTURE_PATIENCE: Duration = Duration::from_secs(1200);
/// Per node, checkpoints included. Each keeps a disk and a CPU busy.
pub const CAPTURES_AT_ONCE: usize = 2;
/// Attempts at one operation before the sandbox is reported as failed. Removal is retried for ever: delete always wins.
pub const ATTEMPTS_MAX: u32 = 3;
pub const BACKOFF_FIRST: Duration = Duration::from_millis(200);
pub const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Sandboxes whose images may be fetched at once. Those with the same image share its download.
pub const PROVIDES_MAX: usize = 256;
/// A report is repeated when the record still differs after this.
pub const REPORT_AGAIN_AFTER: Duration = Duration::from_secs(2);
/// How long a sandbox that was never on the wanted list is left alone: the node's replica may still be catching up.
pub const ORPHAN_GRACE: Duration = Duration::from_secs(10);
/// How often the sandboxes that really exist are listed.
pub const LIST_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// Every sandbox that is placed on this node; the whole list each time.
    Wanted(Vec<Arc<Assignment>>),
    Completed {
        operation_id: OperationId,
        result: Result<(), OperationError>,
    },
    /// A capture has completed.
    Captured {
        operation_id: OperationId,
        result: Result<Captured, OperationError>,
    },
    /// A checkpoint has completed; `None`: nothing had changed.
    Checkpointed {
        operation_id: OperationId,
        result: Result<Option<CheckpointTaken>, OperationError>,
    },
    /// A container that was being watched has ended.
    Ended {
        watch: Watch,
        ended: Ended,
    },
    /// The answer to [`Action::List`]; `None` when it failed.
    Listed(Option<Vec<Found>>),
    /// This node has lost its lease, so its sandboxes are frozen and nobody may be told anything of them, or it has it again. Then the wanted
    /// list is newer than the loss.
    Fenced(bool),
    /// The node hands this sandbox to another one and does to it what is needed for that, or no longer does.
    Leaving {
        incarnation: Incarnation,
        leaves: bool,
    },
    /// The next checkpoint of this sandbox is due now.
    Save(Incarnation),
    /// Somebody has connected to these sandboxes, and may change their disks.
    Used(Vec<Incarnation>),
    Tick,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct OperationId(pub u64);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Ended {
    Exited(Exit),
    /// The container no longer exists.
    Vanished,
}

/// Why an operation failed, as far as the core must distinguish it. The texts are for the user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationError {
    /// Retrying cannot help.
    Final(String),
    /// May pass: engine restarting, host busy, deadline missed.
    Passing(String),
    /// The disk could not be read for a capture or a checkpoint. The sandbox is in the same state as before.
    Unreadable(String),
    /// The paused sandbox cannot go on, for this reason, and is stopped.
    MemoryLost(String),
    /// The sandbox is paused, and has kept its memory for this reason.
    MemoryKept(String),
    /// The container should exist but does not.
    Vanished,
    /// The image must be fetched before the create.
    ImageMissing,
    /// Everything of this node is frozen, which it has yet to hear: see [`Event::Fenced`].
    Unleased,
    /// The core cancelled it with [`Action::Cancel`].
    Cancelled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Completes with [`Event::Completed`] at `deadline` at the latest; a capture with [`Event::Captured`], a checkpoint
    /// with [`Event::Checkpointed`].
    Begin {
        operation_id: OperationId,
        incarnation: Incarnation,
        operation: Operation,
        deadline: Instant,
    },
    /// The operation still completes with an event.
    Cancel {
        operation_id: OperationId,
    },
    /// Send [`Event::Ended`] when the container ends.
    Watch(Watch),
    Send(Report),
    List,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Fetch the image and unpack it.
    Provide(Arc<SandboxSpec>),
    Create(Arc<SandboxSpec>),
    /// Create it, and give it the memory that it had on another node, or that its parent had, so that it only has to be resumed.
    Recall {
        spec: Arc<SandboxSpec>,
        memory: String,
    },
    /// Start it with a new secret, and wait for the daemon's hello.
    Start(Arc<SandboxSpec>),
    /// Check that the daemon of a running container accepts the stored secret. One that goes on from its parent's memory gets that first, and the
    /// user and the environment.
    Adopt(Arc<SandboxSpec>),
    Pause,
    /// One whose memory is on disk mounts its buckets again, so it takes their keys.
    Resume(Arc<SandboxSpec>),
    SetEgress(Arc<SandboxSpec>),
    /// Apply the resources of the current specification.
    Resize(Arc<SandboxSpec>),
    /// Save the disk as an image, and maybe the memory as another one.
    Capture {
        wish: CaptureRequest,
        how: Quiesce,
    },
    /// Save what the disk has changed since the last checkpoint.
    Checkpoint {
        wish: CheckpointPolicy,
        how: Quiesce,
    },
    /// Send the daemon the user and the environment.
    Identify(Arc<SandboxSpec>),
    Stop,
    Remove,
}

/// What keeps a disk from changing while it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quiesce {
    /// The sandbox is stopped or frozen.
    Already,
    /// The sandbox is frozen during the read and then resumed.
    ByFreezing,
}

/// One run of a sandbox, so that the end of an earlier run is not mistaken for the end of this one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watch {
    pub incarnation: Incarnation,
    /// The start or adoption that proved that it serves.
    pub since: OperationId,
}

/// Whether a sandbox can be dialled here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reachable {
    pub incarnation: Incarnation,
    pub serving: bool,
    /// It does not serve, though it should and nothing has gone wrong: this node is fenced, or was until just now.
    pub is_returning: bool,
    pub desired_version: u64,
    pub state: StartProgress,
}

/// How far the newest request for a sandbox to run has come.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartProgress {
    /// It serves with the specified user, environment and egress rules.
    Granted,
    UnderWay,
    Failed(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize)]
pub struct Counts {
    pub wanted: usize,
    pub serving: usize,
    pub stopped: usize,
    pub failed: usize,
    pub operations_running: usize,
    pub operations_waiting: usize,
}

/// What becomes of sandboxes that ran when this machine was restarted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AfterRestart {
    /// They are stopped, and the reason is reported.
    #[default]
    Stop,
    /// They start again. One that was paused is stopped, as its memory is lost.
    Start,
}
