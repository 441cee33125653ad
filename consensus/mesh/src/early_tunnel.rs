//! A tunnel that carries the start of a request before the owner has accepted it, which saves a round trip.
//!
//! An owner that refuses a tunnel reads none of its data, so the data can be sent again after an ordinary dial. If the
//! tunnel breaks without a response, the request may have run.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadBuf, ReadHalf, WriteHalf, split};
use tokio::time::timeout;

use crate::dial::{ByteStream, DIAL_DEADLINE_MS, DialError};
use crate::link::ConnectionLost;
use crate::stream::read_message;
use crate::tunnel::{TUNNEL_RESPONSE_BYTES_MAX, TunnelResponse};

/// Further writes wait for the owner's response.
const EARLY_BYTES_MAX: usize = 128 * 1024;

/// A tunnel whose [`TunnelResponse`] has not been read.
pub struct Unconfirmed {
    pub tunnel: ByteStream,
    /// Whether the owner was heard from within the last second.
    pub is_owner_alive: bool,
}

/// Whether a request may run twice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Replay {
    Safe,
    Unsafe,
}

pub type Redial = BoxFuture<'static, Result<ByteStream, DialError>>;

/// Until the first read has returned, one task must poll both directions.
pub struct EarlyTunnel(State);

enum State {
    Waiting(Waiting),
    Redialing(Redial),
    Open(ByteStream),
    Refused(DialError),
    Lost,
}

struct Waiting {
    response: BoxFuture<'static, (ReadHalf<ByteStream>, Option<TunnelResponse>)>,
    writer: WriteHalf<ByteStream>,
    sent: Vec<u8>,
    /// How many more bytes may be sent early.
    budget: usize,
    replay: Replay,
    redial: Redial,
}

impl EarlyTunnel {
    /// `redial` is polled only if the owner does not accept the tunnel.
    pub fn new(unconfirmed: Unconfirmed, replay: Replay, redial: Redial) -> EarlyTunnel {
        // A request that was sent to a dead owner could not wait for the failover.
        let budget = if unconfirmed.is_owner_alive || replay == Replay::Safe { EARLY_BYTES_MAX } else { 0 };
        let (mut reader, writer) = split(unconfirmed.tunnel);
        let response = Box::pin(async move {
            let read = read_message::<_, TunnelResponse>(&mut reader, TUNNEL_RESPONSE_BYTES_MAX);
            let response = timeout(Duration::from_millis(DIAL_DEADLINE_MS), read).await;
            (reader, response.ok().and_then(Result::ok))
        });
        EarlyTunnel(State::Waiting(Waiting { response, writer, sent: Vec::new(), budget, replay, redial }))
    }

    /// Polls `operation` once the stream to the sandbox is open.
    fn poll_open<T>(
        &mut self,
        cx: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut ByteStream>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        loop {
            match &mut self.0 {
                State::Waiting(waiting) => {
                    let (reader, response) = ready!(waiting.response.as_mut().poll(cx));
                    if let State::Waiting(waiting) = std::mem::replace(&mut self.0, State::Lost) {
                        self.0 = waiting.resolve(reader, response);
                    }
                }
                State::Redialing(redial) => {
                    self.0 = ready!(redial.as_mut().poll(cx)).map_or_else(State::Refused, State::Open);
                }
                State::Open(stream) => return operation(Pin::new(stream), cx),
                State::Refused(error) => return Poll::Ready(Err(io::Error::other(error.clone()))),
                State::Lost => {
                    let cause = ConnectionLost("the sandbox's node did not respond".into());
                    return Poll::Ready(Err(io::Error::new(io::ErrorKind::ConnectionAborted, cause)));
                }
            }
            // The other direction may have been waiting for the same transition.
            cx.waker().wake_by_ref();
        }
    }
}

impl Waiting {
    fn resolve(self, reader: ReadHalf<ByteStream>, response: Option<TunnelResponse>) -> State {
        let Waiting { writer, sent, replay, redial, .. } = self;
        match response {
            Some(TunnelResponse::Connected) => return State::Open(reader.unsplit(writer)),
            Some(TunnelResponse::Refused(fault)) => {
                let error = DialError::from(fault);
                // Neither a start nor a failover resolves these.
                if matches!(
                    error,
                    DialError::PortClosed { .. } | DialError::Overloaded | DialError::Unresponsive
                ) {
                    return State::Refused(error);
                }
            }
            None if replay == Replay::Unsafe && !sent.is_empty() => return State::Lost,
            Some(TunnelResponse::Moved { .. }) | None => {}
        }
        State::Redialing(Box::pin(async move {
            let mut stream = redial.await?;
            // The next operation reports a failure. The server may also respond without reading the request.
            let _ = stream.write_all(&sent).await;
            Ok(stream)
        }))
    }
}

impl AsyncRead for EarlyTunnel {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.poll_open(cx, |stream, cx| stream.poll_read(cx, buf))
    }
}

impl AsyncWrite for EarlyTunnel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if let State::Waiting(Waiting { writer, sent, budget, .. }) = &mut self.0
            && *budget > 0
        {
            match Pin::new(writer).poll_write(cx, &bytes[..bytes.len().min(*budget)]) {
                Poll::Ready(Ok(written)) => {
                    sent.extend_from_slice(&bytes[..written]);
                    *budget -= written;
                    return Poll::Ready(Ok(written));
                }
                // The response tells why the owner does not read.
                Poll::Ready(Err(_)) | Poll::Pending => *budget = 0,
            }
        }
        self.poll_open(cx, |stream, cx| stream.poll_write(cx, bytes))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // A mesh stream sends its data without a flush.
        if matches!(self.0, State::Waiting(_)) {
            return Poll::Ready(Ok(()));
        }
        self.poll_open(cx, |stream, cx| stream.poll_flush(cx))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Callers shut down when they abandon a request, which must not make it run somewhere else.
        if let State::Open(stream) = &mut self.0 {
            return Pin::new(stream).poll_shutdown(cx);
        }
        self.0 = State::Lost;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};

    use super::*;
    use crate::stream::write_message;
    use crate::tunnel::DialFault;

    /// Returns the tunnel, its owner's end, and the far end of the ordinary dial.
    fn open(is_owner_alive: bool, replay: Replay) -> (EarlyTunnel, DuplexStream, DuplexStream) {
        let ((first, owner), (second, successor)) = (duplex(2 * EARLY_BYTES_MAX), duplex(1024));
        let unconfirmed = Unconfirmed { tunnel: Box::new(first), is_owner_alive };
        let redial: Redial = Box::pin(async move { Ok(Box::new(second) as ByteStream) });
        (EarlyTunnel::new(unconfirmed, replay, redial), owner, successor)
    }

    #[tokio::test]
    async fn a_bounded_part_of_the_request_precedes_the_response() {
        let (mut tunnel, mut owner, _successor) = open(true, Replay::Unsafe);

        tunnel.write_all(&vec![1; EARLY_BYTES_MAX]).await.unwrap();
        tunnel.flush().await.unwrap();
        assert!(tunnel.write_u8(1).now_or_never().is_none());
        assert_eq!(owner.read_u8().await.unwrap(), 1);

        write_message(&mut owner, &TunnelResponse::Connected).await.unwrap();
        owner.write_u8(2).await.unwrap();
        assert_eq!(tunnel.read_u8().await.unwrap(), 2);
    }

    #[tokio::test]
    async fn a_request_is_sent_again_only_if_that_is_safe() {
        let refused = |fault| Some(TunnelResponse::Refused(fault));
        for (response, replay, is_repeated) in [
            (Some(TunnelResponse::Moved { current: None }), Replay::Unsafe, true),
            (refused(DialFault::NotRunning { state: "stopped".into() }), Replay::Unsafe, true),
            (refused(DialFault::PortClosed { port: 80 }), Replay::Safe, false),
            (None, Replay::Safe, true),
            (None, Replay::Unsafe, false),
        ] {
            let (mut tunnel, mut owner, mut successor) = open(true, replay);
            tunnel.write_u8(1).await.unwrap();
            successor.write_u8(2).await.unwrap();
            if let Some(response) = &response {
                write_message(&mut owner, response).await.unwrap();
            }
            drop(owner);

            let read = tunnel.read_u8().await;

            assert_eq!(successor.read_u8().await.ok(), is_repeated.then_some(1), "{response:?}");
            match read {
                Ok(byte) => assert_eq!(byte, 2),
                Err(error) if response.is_some() => assert!(DialError::cause_of(&error).is_some()),
                Err(error) => assert!(ConnectionLost::is_cause_of(&error)),
            }
        }
    }

    #[tokio::test]
    async fn an_unsafe_request_waits_for_a_silent_owner_and_survives_its_loss() {
        let (mut tunnel, owner, mut successor) = open(false, Replay::Unsafe);
        assert!(tunnel.write_u8(1).now_or_never().is_none());

        drop(owner);
        tunnel.write_u8(1).await.unwrap();

        assert_eq!(successor.read_u8().await.unwrap(), 1);
    }
}
