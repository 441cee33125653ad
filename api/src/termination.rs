//! The machine-readable reason why a sandbox terminated.

use serde::{Deserialize, Serialize};

/// The start of the failure message of an OOM-killed sandbox. Owners of all releases report this text.
pub const OUT_OF_MEMORY: &str = "the sandbox ran out of memory";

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
