//! Closes long-lived requests, such as WebSockets and log streams, when the access that admitted them ends.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_api::access::{self, Issuer, SandboxFacts, Target};
use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Phase;
use atoll_api::sandbox_token::ToolboxScope;
use atoll_mesh::dial::ByteStream;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::gateway::Gateway;
use crate::policy::admission::unix_now_ms;
use crate::policy::credentials::Presented;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

type Revoked = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The event that ends an admitted request's access.
#[derive(Debug)]
pub enum Revocation {
    /// The same request would no longer be admitted.
    Denied(Admission),
    /// The sandbox is paused or its node is lost. Either can leave a connection open but silent.
    Frozen(SandboxId),
}

/// How a request was admitted.
#[derive(Debug)]
pub struct Admission {
    pub presented: Presented,
    pub issuer: Option<Issuer>,
    pub sandbox_id: SandboxId,
    pub target: Target,
    pub scope: ToolboxScope,
    pub at_ms: u64,
}

impl Admission {
    /// A failed lookup does not count as revocation.
    async fn has_ended(&self, gateway: &Gateway) -> bool {
        let facts = gateway.facts(self.sandbox_id).await;
        if facts.as_ref().is_ok_and(|facts| facts.is_public(self.target)) {
            return false;
        }
        if !gateway.may_use_sandboxes(self.issuer).await {
            return true;
        }
        // These depend only on their issuer. A login's token is replaced every few minutes.
        if matches!(self.presented, Presented::ApiKey(_) | Presented::Login(_)) {
            return false;
        }
        let Ok(facts) = facts else { return false };
        // Daytona's SDK 2 runs commands with an access token, and they may take longer than the token's hour.
        let now_ms = if self.target == Target::Daemon { self.at_ms } else { unix_now_ms() };
        match gateway.authenticate(&self.presented, &facts, self.scope, None, now_ms).await {
            Ok(Some(valid)) => access::authorize(&valid.credential, &facts, self.target, now_ms).is_err(),
            Ok(None) => true,
            Err(_) => false,
        }
    }
}

impl Revocation {
    /// Resolves once the event has happened.
    pub async fn wait(&self, gateway: &Gateway) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            // Most requests finish before the first check, so the box keeps their futures small.
            if Box::pin(self.has_happened(gateway)).await {
                return;
            }
        }
    }

    async fn has_happened(&self, gateway: &Gateway) -> bool {
        match self {
            Revocation::Denied(admission) => admission.has_ended(gateway).await,
            // A replica may not know yet that the sandbox has resumed.
            Revocation::Frozen(sandbox_id) => {
                gateway.directory.sandbox(*sandbox_id).await.is_ok_and(is_frozen)
                    && gateway.directory.sandbox_consistent(*sandbox_id).await.is_ok_and(is_frozen)
            }
        }
    }

    /// Wraps a stream so that its reads and writes fail once the event has happened.
    pub fn guard(self, stream: ByteStream, gateway: Arc<Gateway>) -> ByteStream {
        let revoked = Box::pin(async move { self.wait(&gateway).await });
        Box::new(Guarded { stream, pending: Some(revoked) })
    }
}

fn is_frozen(facts: SandboxFacts) -> bool {
    matches!(facts.phase, Phase::Paused | Phase::Lost)
}

struct Guarded {
    stream: ByteStream,
    /// `None` after the revocation.
    pending: Option<Revoked>,
}

impl Guarded {
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<Pin<&mut ByteStream>> {
        self.pending.take_if(|revoked| revoked.as_mut().poll(cx).is_ready());
        match self.pending {
            Some(_) => Ok(Pin::new(&mut self.stream)),
            None => Err(io::Error::new(io::ErrorKind::ConnectionAborted, "the credential was revoked")),
        }
    }
}

impl AsyncRead for Guarded {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(cx)?.poll_read(cx, buf)
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?.poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
