//! Closes long-lived requests, such as WebSockets and log streams, when the credential that opened them is revoked.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use atoll_api::access::{Credential, Issuer, SandboxFacts};
use atoll_api::ids::SandboxId;
use atoll_api::permissions::Permission;
use atoll_api::sandbox::Phase;
use atoll_api::tokens::TokenHash;
use atoll_mesh::dial::{ByteStream, Directory};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);

type Revoked = Pin<Box<dyn Future<Output = ()> + Send>>;

/// The event that ends an admitted request's access.
#[derive(Debug, Clone, Copy)]
pub enum Revocation {
    /// The issuer loses the permission to use sandboxes.
    Issuer(Issuer),
    /// The sandbox's signed previews are revoked after this time.
    Previews { sandbox_id: SandboxId, after_ms: u64 },
    /// The sandbox is paused or its node is lost. Either can leave a connection open but silent.
    Frozen(SandboxId),
}

impl Revocation {
    /// `key` is the API key that the request has presented, if any.
    pub fn for_credential(
        credential: &Credential,
        key: Option<TokenHash>,
        facts: &SandboxFacts,
    ) -> Option<Revocation> {
        match credential {
            Credential::Caller(caller) => Some(Revocation::Issuer(caller.issuer(key))),
            Credential::Token(grant, _) => grant.issuer(facts.organization_id).map(Revocation::Issuer),
            Credential::SignedPreview(_) => Some(Revocation::Previews {
                sandbox_id: facts.sandbox_id,
                after_ms: facts.previews_revoked_at_ms,
            }),
            _ => None,
        }
    }

    /// Resolves once the event has happened.
    pub fn wait(self, directory: Arc<dyn Directory>) -> Revoked {
        Box::pin(async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let is_revoked = match self {
                    Revocation::Issuer(issuer) => {
                        !directory.issuer_may(issuer, Permission::WriteSandboxes).await
                    }
                    Revocation::Previews { sandbox_id, after_ms } => directory
                        .sandbox(sandbox_id)
                        .await
                        .is_ok_and(|facts| facts.previews_revoked_at_ms > after_ms),
                    // A replica may not know yet that the sandbox has resumed.
                    Revocation::Frozen(sandbox_id) => {
                        directory.sandbox(sandbox_id).await.is_ok_and(is_frozen)
                            && directory.sandbox_consistent(sandbox_id).await.is_ok_and(is_frozen)
                    }
                };
                if is_revoked {
                    return;
                }
            }
        })
    }

    /// Wraps a stream so that its reads and writes fail once the event has happened.
    pub fn guard(self, stream: ByteStream, directory: Arc<dyn Directory>) -> ByteStream {
        Box::new(Guarded { stream, pending: Some(self.wait(directory)) })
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
