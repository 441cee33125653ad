//! A tunnel to a daemon that explains its failure if the daemon is unresponsive.
//!
//! The owner resets the tunnels of an unresponsive daemon, and a reset carries no reason. After a reset, this stream
//! therefore asks the owner for another tunnel, because a refusal does carry one.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use atoll_api::daemon::Unresponsive;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::ConnectionLost;
use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Asks the owner whether the daemon is unresponsive.
type Check = Arc<dyn Fn() -> BoxFuture<'static, bool> + Send + Sync>;
/// Resolves to the error that a failed operation returns.
type Diagnosis = Option<BoxFuture<'static, io::Error>>;

pub(super) struct DaemonTunnel {
    tunnel: ByteStream,
    check: Check,
    /// Each direction has its own diagnosis, because different tasks may poll them.
    read: Diagnosis,
    write: Diagnosis,
}

impl DaemonTunnel {
    pub(super) fn new(
        tunnel: ByteStream,
        is_unresponsive: impl Fn() -> BoxFuture<'static, bool> + Send + Sync + 'static,
    ) -> DaemonTunnel {
        DaemonTunnel { tunnel, check: Arc::new(is_unresponsive), read: None, write: None }
    }
}

/// Polls an operation, and holds back its error until the owner has been asked.
fn poll_diagnosed<T>(
    diagnosis: &mut Diagnosis,
    check: &Check,
    cx: &mut Context<'_>,
    operation: impl FnOnce(&mut Context<'_>) -> Poll<io::Result<T>>,
) -> Poll<io::Result<T>> {
    let mut pending: BoxFuture<'static, io::Error> = match diagnosis.take() {
        Some(pending) => pending,
        None => match ready!(operation(cx)) {
            Err(error) if !ConnectionLost::is_cause_of(&error) => {
                let is_unresponsive = check();
                Box::pin(
                    async move { if is_unresponsive.await { io::Error::from(Unresponsive) } else { error } },
                )
            }
            result => return Poll::Ready(result),
        },
    };
    let polled = pending.as_mut().poll(cx);
    *diagnosis = polled.is_pending().then_some(pending);
    polled.map(Err)
}

impl AsyncRead for DaemonTunnel {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let DaemonTunnel { tunnel, check, read, .. } = self.get_mut();
        poll_diagnosed(read, check, cx, |cx| Pin::new(tunnel).poll_read(cx, buffer))
    }
}

impl AsyncWrite for DaemonTunnel {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let DaemonTunnel { tunnel, check, write, .. } = self.get_mut();
        poll_diagnosed(write, check, cx, |cx| Pin::new(tunnel).poll_write(cx, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let DaemonTunnel { tunnel, check, write, .. } = self.get_mut();
        poll_diagnosed(write, check, cx, |cx| Pin::new(tunnel).poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tunnel).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn an_error_is_replaced_only_if_the_owner_says_that_the_daemon_is_unresponsive() {
        for is_unresponsive in [false, true] {
            let (near, far) = duplex(16);
            let mut tunnel = DaemonTunnel::new(Box::new(near), move || {
                Box::pin(async move {
                    tokio::task::yield_now().await;
                    is_unresponsive
                })
            });
            tunnel.write_all(b"request").await.unwrap();
            drop(far);

            let error = tunnel.write_all(b"more").await.unwrap_err();

            assert_eq!(Unresponsive::is_cause_of(&error), is_unresponsive, "{error}");
        }
    }
}
