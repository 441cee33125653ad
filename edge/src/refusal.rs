//! The reasons why the edge does not forward a request. Only `local_reply` maps them to status codes.

use atoll_api::access::Denied;
use atoll_mesh::dial::{DialError, DirectoryError};

const HOW_TO_START: &str = "Start it with `atoll sandbox start SANDBOX`. With the label \
                            atoll/wake-on-request=true, a request starts a stopped or paused sandbox.";

/// The reason for rejecting a request. Variants are grouped by who must act.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    // The client must act.
    #[error("bad request: {0}")]
    BadRequest(&'static str),
    #[error("the request target is too long")]
    TargetTooLong,
    #[error("the request head is too large")]
    HeadTooLarge,
    #[error("this method is not allowed here")]
    MethodNotAllowed,
    #[error("the request body did not arrive in time")]
    BodyTimedOut,
    #[error("a valid credential is required")]
    Unauthorized,
    #[error("invalid signature: the link was modified, or its signing key was rotated")]
    WrongSignature,
    #[error("the link or token has expired")]
    Expired,
    #[error("the API key needs the permission write:sandboxes")]
    Forbidden,
    #[error("the token does not grant this operation or port")]
    OutOfScope,
    /// Below the preview domain, but not `{port}-{id or token}`.
    #[error("no such preview: the host must be <port>-<sandbox id or token>.<preview domain>")]
    NoSuchPreview,
    #[error("sandbox not found")]
    SandboxNotFound,
    #[error("not found")]
    NotFound,
    #[error("this node was removed from the cluster; use another node")]
    NodeRemoved,

    // The sandbox's owner must act.
    #[error("sandbox is {state}. Is the Sandbox started? {HOW_TO_START}")]
    NotRunning { state: String },
    /// The API v2 form of `NotRunning`.
    #[error("the sandbox is {state}: start it first")]
    Stopped { state: String },
    #[error("nothing listens on port {port} in the sandbox")]
    PortClosed { port: u16 },
    #[error("the connection to the sandbox was closed without a valid response")]
    InvalidResponse,
    /// Most HTTPS servers just close the connection on a plain request, as a server that crashes does.
    #[error(
        "the connection to the sandbox was closed without a valid response. If the server on port {port} speaks only \
         HTTPS, add the port to the label atoll/https-ports, or to https_ports in E2B's SDKs"
    )]
    NotPlainHttp { port: u16 },
    #[error(
        "the TLS handshake with the server in the sandbox failed. If the server speaks plain HTTP, remove its port \
         from the label atoll/https-ports, or from https_ports in E2B's SDKs"
    )]
    TlsHandshakeFailed,
    /// A request that was in flight may have been carried out, so the client is not asked to retry it.
    #[error("{}", atoll_api::daemon::Unresponsive)]
    Unresponsive,

    // Transient errors: the client can retry later.
    #[error("the sandbox is starting, try again")]
    Starting,
    #[error("the sandbox cannot be reached now, try again")]
    Unreachable,
    #[error("the sandbox's node was lost and cannot be reached; the request was not sent")]
    NodeLost,
    /// The request may have been carried out, so the client is not asked to retry it.
    #[error("the sandbox's node was lost during the request, which may have been carried out")]
    NodeLostInFlight,
    #[error("too many connections to this sandbox, try again")]
    Overloaded,
    #[error("this node has reached its connection limit; try again, or use another node")]
    Full,
    #[error("the sandbox did not respond in time")]
    TimedOut,
    #[error("the API of this node is not responding, try again")]
    ApiUnavailable,

    // Internal errors.
    /// The request may have been carried out, so it is not retried, and the client is not asked to retry it.
    #[error("the API of this node closed the connection without a valid response")]
    ApiBroken,
    #[error("internal error")]
    Internal,
}

impl Refusal {
    /// Returns whether to close the client's connection, to free capacity or so that the client reaches another node.
    pub fn closes_connection(&self) -> bool {
        matches!(self, Refusal::Overloaded | Refusal::Full | Refusal::NodeRemoved)
    }

    /// Converts the refusal to its API v2 form.
    pub fn for_v2(&self) -> Refusal {
        match self {
            Refusal::NotRunning { state } => Refusal::Stopped { state: state.clone() },
            other => other.clone(),
        }
    }
}

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Refusal {
        match denied {
            Denied::Unauthorized => Refusal::Unauthorized,
            Denied::NotFound => Refusal::SandboxNotFound,
            Denied::Expired => Refusal::Expired,
            Denied::Forbidden => Refusal::Forbidden,
            Denied::OutOfScope => Refusal::OutOfScope,
        }
    }
}

impl From<DialError> for Refusal {
    fn from(error: DialError) -> Refusal {
        match error {
            DialError::NotFound => Refusal::SandboxNotFound,
            DialError::NotRunning { state } => Refusal::NotRunning { state },
            DialError::Starting => Refusal::Starting,
            DialError::PortClosed { port } => Refusal::PortClosed { port },
            DialError::Unreachable(_) => Refusal::Unreachable,
            DialError::NodeLost => Refusal::NodeLost,
            DialError::Unresponsive => Refusal::Unresponsive,
            DialError::Overloaded => Refusal::Overloaded,
            DialError::TimedOut => Refusal::TimedOut,
            DialError::Internal(_) => Refusal::Internal,
        }
    }
}

impl From<DirectoryError> for Refusal {
    fn from(error: DirectoryError) -> Refusal {
        match error {
            DirectoryError::NotFound => Refusal::SandboxNotFound,
            DirectoryError::Refused(_) | DirectoryError::Forbidden(_) => Refusal::Unauthorized,
            DirectoryError::Unreachable(_) => Refusal::Unreachable,
        }
    }
}
