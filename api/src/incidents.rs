//! OOM kills and service exits, which only a sandbox's daemon can observe.

use serde::{Deserialize, Serialize};

/// Returns the daemon's latest incidents, oldest first. Daemons from earlier releases return 404.
pub const INCIDENTS_PATH: &str = "/incidents";
pub const INCIDENTS_MAX: usize = 64;
/// Limits the response from [`INCIDENTS_PATH`].
pub const RESPONSE_BYTES_MAX: usize = INCIDENTS_MAX * 256;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Incident {
    /// Later than the daemon's previous incident, so that the time identifies the incident.
    pub at_ms: u64,
    pub kind: IncidentKind,
}

/// An `exit_code` of `None` means that the command could not be started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum IncidentKind {
    OomKill,
    ServiceRestart {
        service: String,
        exit_code: Option<i32>,
    },
    /// The service's policy does not restart it.
    ServiceFailure {
        service: String,
        exit_code: Option<i32>,
    },
}

impl IncidentKind {
    pub fn service(&self) -> Option<&str> {
        match self {
            Self::OomKill => None,
            Self::ServiceRestart { service, .. } | Self::ServiceFailure { service, .. } => Some(service),
        }
    }
}
