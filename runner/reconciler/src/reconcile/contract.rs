//! The reconciler core's events, actions, limits and timeouts.

use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::ImageRef;
use atoll_api::runner::RunnerSpec;
use atoll_runtime::{Exit, Found, Incarnation};

use crate::assignment::{Assignments, CaptureRequest, Captured, CheckpointPolicy, CheckpointTaken, Report};

/// Timeout from the first create or start for a desired state until the daemon's hello, without time in the queue.
pub const LAUNCH_DEADLINE: Duration = Duration::from_secs(30);
/// How much longer a start may take while the sandbox's kernel or daemon keeps working.
pub const SLOW_BOOT_DEADLINE: Duration = Duration::from_secs(120);
/// Timeout for fetching and unpacking an image. The launch timeout starts afterwards.
pub const IMAGE_FETCH_DEADLINE: Duration = Duration::from_secs(15 * 60);
/// Timeout for one stop, including the grace period.
pub const STOP_DEADLINE: Duration = Duration::from_secs(30);
pub const REMOVE_DEADLINE: Duration = Duration::from_secs(60);
pub const ADOPT_DEADLINE: Duration = Duration::from_secs(5);
/// Timeout for a pause or resume, which may write or read all of the sandbox's memory.
pub const PAUSE_DEADLINE: Duration = Duration::from_secs(270);
/// Timeout for updating the egress rules, or the user and environment.
pub const CHANGE_DEADLINE: Duration = Duration::from_secs(10);
pub const RESIZE_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout for one attempt to capture a disk, which may be large.
pub const CAPTURE_DEADLINE: Duration = Duration::from_secs(600);
/// How long a capture may take from its request until it is reported as failed.
pub const CAPTURE_REQUEST_TIMEOUT: Duration = Duration::from_secs(1200);
/// The default limit per node (see `capture_turns`), because each capture saturates a disk and a CPU. Background checkpoints have their own limit of
/// the same size, so that a fork does not wait for those of other sandboxes.
pub const MAX_CONCURRENT_CAPTURES: usize = 2;
/// Attempts per operation before the sandbox is reported as failed. Removal is retried indefinitely.
pub const ATTEMPTS_MAX: u32 = 3;
/// How long a start waits for a resource of the node before its attempts count as failures.
pub const SHORTAGE_TIMEOUT: Duration = Duration::from_secs(15 * 60);
pub const BACKOFF_MIN: Duration = Duration::from_millis(200);
pub const BACKOFF_MAX: Duration = Duration::from_secs(15);
/// Maximum number of sandboxes fetching images concurrently. Sandboxes with the same image share its
/// download.
pub const MAX_CONCURRENT_FETCHES: usize = 256;
/// A report is resent at this interval until the record matches.
pub const REPORT_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Grace period before removing a sandbox that was never assigned, because the node's replica may still be
/// catching up.
pub const ORPHAN_GRACE: Duration = Duration::from_secs(10);
/// Interval between full listings of the runtime's sandboxes.
pub const LIST_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The complete list of sandboxes assigned to this node.
    Assignments(Assignments),
    Completed {
        operation_id: OperationId,
        result: Result<(), OperationError>,
    },
    /// A capture has completed.
    Captured {
        operation_id: OperationId,
        result: Result<Captured, OperationError>,
    },
    /// A checkpoint has completed. The result is `None` if nothing had changed.
    Checkpointed {
        operation_id: OperationId,
        result: Result<Option<CheckpointTaken>, OperationError>,
        /// When the operation began; see [`crate::ReportKind::Checkpointed`].
        taken_at_ms: u64,
    },
    /// A watched container has exited or disappeared.
    Ended {
        watch: Watch,
        ended: Ended,
    },
    /// The result of [`Action::List`], or `None` if it failed.
    Listed(Option<Vec<Found>>),
    /// `true`: this node has lost its lease, so its sandboxes are frozen and must not be reported on.
    /// `false`: it has regained the lease, and its assignments are newer than the loss.
    Fenced(bool),
    /// The node has started or cancelled a migration, during which it controls the sandbox directly.
    Migrating {
        incarnation: Incarnation,
        is_migrating: bool,
    },
    /// A caller waits for a checkpoint of this sandbox that begins after now. It is reported even without changes.
    Save(Incarnation),
    /// Clients have connected to these sandboxes and may modify their disks.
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

/// Operation failures, classified by how the core handles them. The messages are user-facing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OperationError {
    /// Retrying cannot help.
    Permanent(String),
    /// The sandbox was OOM-killed while it started. Retrying cannot help.
    OutOfMemory(String),
    /// A retry may succeed, for example after an engine restart, a busy host or a timeout.
    Transient(String),
    /// The node lacks a resource that another sandbox may release. This does not count as an attempt.
    Shortage(String),
    /// The disk could not be read for a capture or a checkpoint. The sandbox is in the same state as before.
    Unreadable(String),
    /// The paused sandbox cannot be resumed and is now stopped.
    MemoryLost(String),
    /// The sandbox is paused, but its memory was not released.
    MemoryKept(String),
    /// The container should exist but does not.
    Vanished,
    /// The image must be fetched before the create.
    ImageMissing,
    /// The lease has expired and all sandboxes are frozen, but [`Event::Fenced`] has not arrived yet.
    LeaseExpired,
    /// The daemon has not responded because it could not run, for example while it is swapped in. This is not a failure.
    DaemonStarved,
    /// The core cancelled it with [`Action::Cancel`].
    Cancelled,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Start an operation. It completes by `deadline` with [`Event::Completed`], or with [`Event::Captured`]
    /// or [`Event::Checkpointed`] for captures and checkpoints.
    Begin {
        operation_id: OperationId,
        incarnation: Incarnation,
        operation: Operation,
        deadline: Instant,
    },
    /// Cancel an operation. It still produces a completion event.
    Cancel {
        operation_id: OperationId,
    },
    /// Send [`Event::Ended`] when the container exits.
    Watch(Watch),
    Send(Report),
    List,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// Fetch the image and unpack it.
    Provide(Arc<RunnerSpec>),
    Create(Arc<RunnerSpec>),
    /// Create the sandbox and restore its memory from another node or from its parent, leaving it ready to
    /// resume.
    Recall {
        spec: Arc<RunnerSpec>,
        memory: ImageRef,
        /// Whether a fault of the node fails the operation, instead of giving up the memory.
        is_evicted: bool,
    },
    /// Start the sandbox with a new secret, and wait for the daemon's hello.
    Start(Arc<RunnerSpec>),
    /// Check that the daemon of a running container accepts the stored secret. A fork resumed from its
    /// parent's memory first receives its secret, user and environment.
    Adopt(Arc<RunnerSpec>),
    Pause,
    /// Resume the sandbox. The specification supplies bucket credentials, because restoring memory from disk
    /// remounts the buckets.
    Resume(Arc<RunnerSpec>),
    SetEgress(Arc<RunnerSpec>),
    /// Apply the resources of the current specification.
    Resize(Arc<RunnerSpec>),
    /// Save the disk as an image, and optionally the memory as a second image.
    Capture {
        request: CaptureRequest,
        mode: Quiesce,
    },
    /// Save the disk changes since the last checkpoint.
    Checkpoint {
        policy: CheckpointPolicy,
        mode: Quiesce,
        /// The number of consecutive checkpoints, including this one, that must read their disks at one moment.
        disks: usize,
    },
    /// Send the daemon the user and the environment.
    Identify(Arc<RunnerSpec>),
    Stop,
    Remove,
}

/// How a disk is kept consistent while it is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Quiesce {
    /// The sandbox is stopped or frozen.
    Already,
    /// The sandbox is frozen during the read and then resumed.
    ByFreezing,
}

/// Identifies one run of a sandbox, so that an exit from an earlier run is ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Watch {
    pub incarnation: Incarnation,
    /// The start or adoption that verified this run.
    pub since: OperationId,
}

/// Whether a sandbox can be dialled here.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reachability {
    pub incarnation: Incarnation,
    pub serving: bool,
    /// The sandbox is healthy but temporarily not serving, because this node is or just was fenced.
    pub is_recovering: bool,
    pub desired_version: u64,
    pub state: StartProgress,
}

/// Progress of the latest request to run a sandbox.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StartProgress {
    /// The sandbox is serving with the specified user, environment and egress rules.
    Ready,
    Pending,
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

/// What to do with sandboxes that were running when the machine rebooted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum AfterRestart {
    /// Resume those whose memory was saved, and restart those that have services or an entrypoint.
    Auto,
    /// Leave them stopped and report the reason.
    Stop,
    /// Resume or restart them. A failover also restarts them, so the length of an outage makes no difference.
    #[default]
    Start,
}

impl AfterRestart {
    /// Returns whether a sandbox that has lost its processes starts again.
    pub(super) fn restarts(self, spec: &RunnerSpec) -> bool {
        match self {
            // No client can start a volume.
            _ if spec.kind.is_volume() => true,
            AfterRestart::Auto => !spec.services.specs.is_empty() || !spec.entrypoint.is_empty(),
            AfterRestart::Stop => false,
            AfterRestart::Start => true,
        }
    }
}
