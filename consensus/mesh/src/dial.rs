//! The only interfaces through which the edge and the SSH gateway use the cluster. [`Directory`] resolves
//! credentials and IDs, and [`Dial`] connects to a sandbox.

use async_trait::async_trait;
use atoll_api::access::{AuthorizedSandbox, Caller, Issuer, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::ids::{OrganizationId, RequestId, SandboxId};
use atoll_api::permissions::Permission;
use atoll_api::tokens::{ApiKey, Login, SignedPreviewToken, SshToken};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

use crate::early_tunnel::Unconfirmed;

/// A bidirectional byte stream. Shutting down the write half sends EOF to the peer.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
pub type ByteStream = Box<dyn Duplex>;

#[async_trait]
pub trait Dial: Send + Sync + 'static {
    /// Connects to the authorized target, locally or through one tunnel. Returns within [`DIAL_DEADLINE_MS`],
    /// or [`WAKE_DEADLINE_MS`] if it waits for a start.
    async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError>;

    /// Opens a tunnel for HTTP requests to a distant owner, without waiting for its response. If this returns `None`,
    /// use `dial`.
    async fn dial_early(&self, _: &AuthorizedSandbox, _: &RequestId, _: IdleTimer) -> Option<Unconfirmed> {
        None
    }
}

/// Verifies a signature made with the sandbox's versioned key. The nearest replica may not have seen a key
/// rotation yet, so a mismatch is retried with the current version if `is_plausible` is set.
pub async fn verify_signed<T>(
    directory: &dyn Directory,
    facts: &SandboxFacts,
    is_plausible: bool,
    verify: impl Fn(u32) -> Option<T>,
) -> Result<Option<T>, DirectoryError> {
    if let Some(grant) = verify(facts.signing_key_version) {
        return Ok(Some(grant));
    }
    if !is_plausible {
        return Ok(None);
    }
    let version = directory.sandbox_consistent(facts.sandbox_id).await?.signing_key_version;
    Ok(if version == facts.signing_key_version { None } else { verify(version) })
}

/// Whether traffic on a connection resets the sandbox's idle timer, which the owner node maintains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum IdleTimer {
    #[default]
    Reset,
    Ignore,
}

/// Longer than a failover, which takes 8 to 10 s even if the failed node was the region's leader.
pub const DIAL_DEADLINE_MS: u64 = 15_000;
/// How long a dial may wait for a sandbox to start or wake. Dozens may do so at once, or wait for others to pause.
pub const WAKE_DEADLINE_MS: u64 = 120_000;

/// An error from connecting to a sandbox, classified by how the client can react.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    #[error("sandbox not found")]
    NotFound,
    /// The sandbox is not running. Integrators match this message to restart it.
    #[error("sandbox is {state}. Is the Sandbox started?")]
    NotRunning { state: String },
    /// The sandbox is not running yet, but will run without any further request.
    #[error("the sandbox is starting; try again in a moment")]
    Starting,
    /// The sandbox is running, but nothing listens on the port.
    #[error("nothing listens on port {port} in the sandbox")]
    PortClosed { port: u16 },
    /// The sandbox's node or region is currently unreachable.
    #[error("the sandbox's node cannot be reached: {0}")]
    Unreachable(String),
    /// The sandbox's node is down or no longer responds. It may return.
    #[error("the sandbox's node was lost and cannot be reached")]
    NodeLost,
    /// The sandbox is running, but its daemon is hung. Other ports may still work.
    #[error("{}", atoll_api::daemon::Unresponsive)]
    Unresponsive,
    #[error("too many connections to this sandbox")]
    Overloaded,
    #[error("the sandbox did not accept the connection in time")]
    TimedOut,
    #[error("internal error: {0}")]
    Internal(String),
}

impl DialError {
    /// Returns the error of a dial that has failed after [`Dial::dial_early`] returned.
    pub fn cause_of(error: &std::io::Error) -> Option<&DialError> {
        error.get_ref()?.downcast_ref()
    }
}

#[async_trait]
pub trait Directory: Send + Sync + 'static {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError>;
    /// Like `sandbox`, but only if the result is available without waiting. Saves most requests a future and
    /// a timer.
    fn sandbox_cached(&self, _: SandboxId) -> Option<SandboxFacts> {
        None
    }
    /// Like `sandbox`, but never reads from a stale replica.
    async fn sandbox_consistent(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError>;
    async fn signed_preview(&self, token: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError>;
    async fn ssh_token(&self, token: &SshToken) -> Result<SshGrant, DirectoryError>;
    async fn api_key(&self, key: &ApiKey) -> Result<Caller, DirectoryError>;
    /// Authenticates a login token. Fails unless the cluster has an identity provider.
    async fn login(&self, _: &Login) -> Result<Caller, DirectoryError> {
        Err(no_identity_provider())
    }
    /// Whether the issuer of a token or a connection is still valid and, unless the list is empty, has one of the
    /// permissions.
    async fn issuer_may(&self, _: Issuer, _any_of: &[Permission]) -> bool {
        true
    }
    /// Returns an issuer for each of the organization's API keys and members.
    fn issuers(&self, _: OrganizationId) -> Vec<Issuer> {
        Vec::new()
    }
    /// Waits until `issuers` includes the keys and members that were just added through other nodes, if possible.
    async fn refresh_issuers(&self) {}
    /// Whether every node understands this release's credentials.
    fn is_upgraded(&self) -> bool {
        true
    }

    /// Resolves a custom domain to its sandbox and port.
    fn domain(&self, _name: &str) -> Option<(SandboxId, u16)> {
        None
    }
    /// Returns whether the organization trusts this public key as an SSH CA.
    fn is_ssh_authority(&self, _: OrganizationId, _key: &str) -> bool {
        false
    }
    /// Resolves when the SSH token is revoked or expires, or its sandbox is deleted. The caller must then
    /// close the token's sessions.
    async fn ssh_token_ended(&self, grant: &SshGrant);
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryError {
    #[error("not found")]
    NotFound,
    /// The login token is invalid or expired.
    #[error("{0}")]
    Refused(String),
    /// The user is authenticated but not authorized.
    #[error("{0}")]
    Forbidden(String),
    /// The region that holds the record is currently unreachable.
    #[error("region unreachable: {0}")]
    Unreachable(String),
}

pub fn no_identity_provider() -> DirectoryError {
    DirectoryError::Refused(
        "this cluster has no identity provider and does not accept JWTs; use an API key".to_owned(),
    )
}
