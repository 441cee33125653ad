//! The reason why a sandbox terminated.

use atoll_api::termination::{Termination, TerminationReason};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::Timestamp;

/// Why and when a sandbox last terminated. A restart does not clear it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SandboxTermination {
    pub reason: TerminationReason,
    pub at: Timestamp,
}

impl From<Termination> for SandboxTermination {
    fn from(Termination { reason, at_ms }: Termination) -> Self {
        SandboxTermination { reason, at: Timestamp(at_ms) }
    }
}
