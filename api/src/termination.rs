//! The machine-readable reasons why a sandbox terminated or a request failed.

use serde::{Deserialize, Serialize};

// Old log entries identify their cause only by these messages, which therefore must not change.
/// The start of the failure message of an OOM-killed sandbox.
pub const OUT_OF_MEMORY: &str = "the sandbox ran out of memory";
/// The failure message of a sandbox whose disk is lost.
pub const DISK_GONE: &str =
    "the sandbox's container is no longer on its node; starting it again makes an empty one";
/// The failure message of a paused sandbox whose memory is lost.
pub const MEMORY_LOST: &str =
    "the paused sandbox was terminated and its memory is lost; its files are kept, start it again";

/// Why a sandbox is in the failed phase. Code decides by this value, and the message is only for people.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureCause {
    OutOfMemory,
    /// The sandbox's disk is no longer on its node.
    DiskGone,
    MemoryLost,
    #[serde(other)]
    Other,
}

/// The cause of a failed request, or of a sandbox's `error` state, on which a client can act.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum ErrorCause {
    /// The sandbox's node is down or does not respond.
    NodeLost,
    /// The processes of a paused sandbox are gone. A start uses its files.
    MemoryLost,
    /// The files are still being replicated. Repeat the request.
    SavePending,
    /// A cause that a later release has added.
    #[serde(other)]
    Other,
}

/// Why a sandbox's processes were terminated, or why the sandbox was deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum TerminationReason {
    /// A client stopped the sandbox.
    Stopped,
    /// A client deleted the sandbox.
    Deleted,
    /// The auto-stop or auto-delete interval expired.
    Idle,
    Ttl,
    Oom,
    /// The sandbox did not start, or exited unexpectedly.
    Failed,
    NodeLost,
    NodeRestarted,
    /// The sandbox moved to another node without its memory.
    Drained,
    QueueTimeout,
    /// The sandbox that this one was linked to stopped running.
    LinkEnded,
    OrganizationSuspended,
}

impl TerminationReason {
    /// Returns the reason's name in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Stopped => "stopped",
            Self::Deleted => "deleted",
            Self::Idle => "idle",
            Self::Ttl => "ttl",
            Self::Oom => "oom",
            Self::Failed => "failed",
            Self::NodeLost => "node_lost",
            Self::NodeRestarted => "node_restarted",
            Self::Drained => "drained",
            Self::QueueTimeout => "queue_timeout",
            Self::LinkEnded => "link_ended",
            Self::OrganizationSuspended => "organization_suspended",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Termination {
    pub reason: TerminationReason,
    pub at_ms: u64,
}
