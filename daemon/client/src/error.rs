//! The ways in which a request to a daemon fails.

use std::io;

use atoll_api::daemon::Unresponsive;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DaemonError {
    /// The sandbox's node has found that the daemon is hung. The user must restart the sandbox.
    #[error("{}", Unresponsive)]
    Unresponsive,
    #[error("the daemon did not respond in time")]
    TimedOut,
    #[error("the connection to the daemon was closed")]
    Closed,
    #[error("the daemon's response is invalid: {0}")]
    Malformed(String),
    #[error("the daemon's response is larger than {bytes_max} bytes")]
    ResponseTooLarge { bytes_max: usize },
    #[error("the request is larger than {bytes_max} bytes")]
    RequestTooLarge { bytes_max: usize },
    #[error("the daemon responded with HTTP status {0}")]
    Status(u16),
    /// The daemon did not start a channel's program, for this reason.
    #[error("{0}")]
    Refused(String),
    /// The daemon is from a release that does not have a channel's program.
    #[error("the sandbox was started by an earlier release that does not support this")]
    Unsupported,
}

impl From<io::Error> for DaemonError {
    fn from(error: io::Error) -> DaemonError {
        if Unresponsive::is_cause_of(&error) { DaemonError::Unresponsive } else { DaemonError::Closed }
    }
}
