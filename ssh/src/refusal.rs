//! The client-facing error messages. Each says what went wrong and what to do.

use atoll_api::access::Denied;
use atoll_daemon_client::DaemonError;
use atoll_mesh::dial::{DialError, DirectoryError};

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// Malformed and unknown tokens get the same message, so that guessing reveals nothing.
    #[error(
        "Wrong, expired or revoked SSH token. The user name must be the token that POST /api/sandbox/{{id}}/ssh-access returned; ask for a new one there."
    )]
    WrongToken,
    #[error(
        "A sandbox ID as the user name requires a valid certificate from one of its organization's SSH CAs."
    )]
    WrongCertificate,
    #[error(
        "The certificate must be a user certificate with the sandbox ID or organization ID among its principals."
    )]
    WrongPrincipal,
    #[error("The certificate has restrictions, which cannot be enforced here. Have it signed without -O.")]
    RestrictedCertificate,
    #[error("The sandbox of this SSH token no longer exists.")]
    SandboxGone,
    #[error("Cannot check the SSH token now: {0}. Try again in a moment.")]
    DirectoryUnreachable(String),
    #[error("Cannot reach the sandbox: {0}")]
    Dial(DialError),
    /// The daemon rejected the request.
    #[error("The sandbox refused: {0}")]
    Daemon(String),
    #[error("The sandbox did not respond as expected: {0}")]
    Protocol(String),
    #[error("The connection to the sandbox was lost.")]
    Lost,
    #[error("The command is not UTF-8 text, or too long.")]
    BadCommand,
    #[error("Port 2280 of a sandbox belongs to its daemon and cannot be forwarded.")]
    DaemonPort,
    #[error("{0} is not a port that can be forwarded.")]
    BadPort(u32),
    #[error("A socket path in a sandbox must be absolute and at most 107 bytes long.")]
    BadSocketPath,
    #[error("At most {0} ports and sockets of one connection can be forwarded to its client.")]
    TooManyForwards(usize),
    #[error("This SSH connection has too many sessions. Close some, or open another SSH connection.")]
    TooManySessions,
    #[error("This SSH connection forwards too many connections. Close some, or open another SSH connection.")]
    TooManyTunnels,
    #[error(
        "The sandbox was started by an earlier release that does not support this. Stop and start it to upgrade it."
    )]
    OlderDaemon,
}

pub(crate) const REVOKED: &str = "This SSH token or certificate was revoked or has expired, or its sandbox was deleted. Ask for a new token.";
pub(crate) const FORWARD_BROKEN: &str = "The sandbox no longer listens for your forwarded port or socket: it has stopped or moved. Connect again.";
pub(crate) const SHUTTING_DOWN: &str =
    "This node is shutting down. Connect again: any other node serves the same token.";

/// The exit status that the OpenSSH client uses for connection failures.
pub(crate) const EXIT_NOT_RUN: u32 = 255;

impl From<DirectoryError> for Refusal {
    fn from(error: DirectoryError) -> Refusal {
        match error {
            DirectoryError::NotFound | DirectoryError::Refused(_) | DirectoryError::Forbidden(_) => {
                Refusal::WrongToken
            }
            DirectoryError::Unreachable(cause) => Refusal::DirectoryUnreachable(cause),
        }
    }
}

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Refusal {
        match denied {
            Denied::Unauthorized | Denied::Expired | Denied::Forbidden | Denied::OutOfScope => {
                Refusal::WrongToken
            }
            Denied::NotFound => Refusal::SandboxGone,
        }
    }
}

impl From<DaemonError> for Refusal {
    fn from(error: DaemonError) -> Refusal {
        match error {
            DaemonError::Unresponsive => Refusal::Dial(DialError::Unresponsive),
            DaemonError::Closed => Refusal::Lost,
            DaemonError::RequestTooLarge { .. } => Refusal::BadCommand,
            DaemonError::Refused(reason) => Refusal::Daemon(reason),
            DaemonError::Unsupported => Refusal::OlderDaemon,
            DaemonError::TimedOut
            | DaemonError::Malformed(_)
            | DaemonError::ResponseTooLarge { .. }
            | DaemonError::Status(_) => Refusal::Protocol(error.to_string()),
        }
    }
}

impl From<DialError> for Refusal {
    fn from(error: DialError) -> Refusal {
        match error {
            DialError::NotFound => Refusal::SandboxGone,
            other => Refusal::Dial(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopped_sandbox_message_is_stable() {
        let refusal = Refusal::from(DialError::NotRunning { state: "stopped".into() });

        assert_eq!(
            refusal.to_string(),
            "Cannot reach the sandbox: sandbox is stopped. Is the Sandbox started?"
        );
    }
}
