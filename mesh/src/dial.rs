//! The seams of the doors: [`Directory`] finds what a credential or id means, [`Dial`] reaches into a sandbox.
//! Edge and SSH know nothing else of the cluster.

use async_trait::async_trait;
use atoll_api::access::{AuthorizedSandbox, Caller, Issuer, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::ids::{OrganizationId, RequestId, SandboxId};
use atoll_api::permissions::Permission;
use atoll_api::tokens::{ApiKey, Login, SignedPreviewToken, SshToken};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncRead, AsyncWrite};

/// Bytes both ways. Shutdown of the write half is an end-of-file for the other side.
pub trait Duplex: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Duplex for T {}
pub type ByteStream = Box<dyn Duplex>;

#[async_trait]
pub trait Dial: Send + Sync + 'static {
    /// Connects to the proof's target, here or through one tunnel. Bounded: it answers within [`DIAL_DEADLINE_MS`].
    async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError>;
}

/// Judges what was signed with a version of the sandbox's key. The nearest replica may not know yet that the key was replaced, so a mismatch is
/// checked against the current version, if the signature could be anybody's.
pub async fn signed<T>(
    directory: &dyn Directory,
    facts: &SandboxFacts,
    could_be_right: bool,
    verify: impl Fn(u32) -> Option<T>,
) -> Result<Option<T>, DirectoryError> {
    if let Some(grant) = verify(facts.signing_key_version) {
        return Ok(Some(grant));
    }
    if !could_be_right {
        return Ok(None);
    }
    let version = directory.sandbox_now(facts.sandbox_id).await?.signing_key_version;
    Ok(if version == facts.signing_key_version { None } else { verify(version) })
}

/// What bytes on a connection do to the time after which its sandbox is stopped as idle. The sandbox's owner keeps that time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum IdleTimer {
    #[default]
    Reset,
    Ignore,
}

/// Longer than a region takes to give a dead node's sandbox another one, also when that node was its leader: 8 to 10 s.
pub const DIAL_DEADLINE_MS: u64 = 15_000;

/// Named by what the visitor can do about it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DialError {
    #[error("sandbox not found")]
    NotFound,
    /// It exists and is not running. The words are what integrators match to start it again.
    #[error("sandbox is {state}. Is the Sandbox started?")]
    NotRunning { state: String },
    /// It runs, but nothing listens on that port.
    #[error("nothing listens on port {port} in the sandbox")]
    PortClosed { port: u16 },
    /// Its node, or its region, cannot be reached now.
    #[error("the sandbox's node cannot be reached: {0}")]
    Unreachable(String),
    #[error("too many connections to this sandbox")]
    Overloaded,
    #[error("the sandbox did not accept the connection in time")]
    TimedOut,
    #[error("internal error: {0}")]
    Internal(String),
}

#[async_trait]
pub trait Directory: Send + Sync + 'static {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError>;
    /// The same, if it is known without waiting. Spares most requests a future and its deadline.
    fn sandbox_at_hand(&self, _: SandboxId) -> Option<SandboxFacts> {
        None
    }
    /// The same, not from a replica that may lag behind.
    async fn sandbox_now(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError>;
    async fn signed_preview(&self, token: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError>;
    async fn ssh_token(&self, token: &SshToken) -> Result<SshGrant, DirectoryError>;
    async fn api_key(&self, key: &ApiKey) -> Result<Caller, DirectoryError>;
    /// Only where the cluster has a provider of logins.
    async fn login(&self, _: &Login) -> Result<Caller, DirectoryError> {
        Err(no_logins())
    }
    /// Whether the issuer of a token or a connection still has the permission.
    async fn issuer_may(&self, _: Issuer, _: Permission) -> bool {
        true
    }
    /// The sandbox and port that a custom domain leads to.
    fn domain(&self, _name: &str) -> Option<(SandboxId, u16)> {
        None
    }
    /// Whether certificates that this public key has signed open the organization's sandboxes.
    fn is_ssh_authority(&self, _: OrganizationId, _key: &str) -> bool {
        false
    }
    /// Resolves when the SSH token has been revoked, has expired, or its sandbox is gone: cut its sessions.
    async fn ssh_token_ended(&self, grant: &SshGrant);
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DirectoryError {
    #[error("not found")]
    NotFound,
    /// A login that says nothing, or nothing any more.
    #[error("{0}")]
    Refused(String),
    /// It says who somebody is, and they may not do this.
    #[error("{0}")]
    Forbidden(String),
    /// The region that would know cannot be reached now.
    #[error("region unreachable: {0}")]
    Unreachable(String),
}

pub fn no_logins() -> DirectoryError {
    DirectoryError::Refused(
        "this cluster has no identity provider and does not accept JWTs; use an API key".to_owned(),
    )
}
