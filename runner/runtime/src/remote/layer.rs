//! Streams a layer through a pipe, followed by a final reply on the connection that confirms completion.
//! Without that reply, the reader gets an error instead of EOF.

use std::io;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use rustix::pipe::{PipeFlags, fcntl_setpipe_size, pipe_with};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::net::UnixStream;
use tokio::net::unix::pipe;

use crate::remote::frames;
use crate::remote::wire::{Reply, runtime_error};
use crate::runtime::LayerTar;

/// Larger than the default 64 KiB, to reduce context switches. The host may allow less.
const PIPE_BYTES: usize = 1 << 20;
const CHUNK_BYTES: usize = 128 * 1024;

pub(super) fn pipe() -> io::Result<(OwnedFd, OwnedFd)> {
    let (read, write) = pipe_with(PipeFlags::CLOEXEC)?;
    let _ = fcntl_setpipe_size(&write, PIPE_BYTES);
    Ok((read, write))
}

/// Copies the layer into the pipe. Fails on a read error or if the pipe is closed.
pub(super) async fn pump(mut layer: LayerTar, write: OwnedFd) -> io::Result<()> {
    let mut pipe = pipe::Sender::from_owned_fd(write)?;
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        match layer.read(&mut chunk).await? {
            0 => return Ok(()),
            count => pipe.write_all(&chunk[..count]).await?,
        }
    }
}

/// The node's reader for a streamed layer.
pub(super) struct RemoteLayer {
    state: State,
}

enum State {
    Streaming(pipe::Receiver, UnixStream),
    AwaitingReply(Pin<Box<dyn Future<Output = io::Result<()>> + Send>>),
    Complete,
}

impl RemoteLayer {
    /// The final reply arrives on `stream`.
    pub(super) fn new(read: OwnedFd, stream: UnixStream) -> io::Result<RemoteLayer> {
        Ok(RemoteLayer { state: State::Streaming(pipe::Receiver::from_owned_fd(read)?, stream) })
    }
}

impl AsyncRead for RemoteLayer {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            match &mut self.state {
                State::Streaming(pipe, _) => {
                    let before = buffer.filled().len();
                    ready!(Pin::new(pipe).poll_read(context, buffer))?;
                    if buffer.filled().len() > before || buffer.remaining() == 0 {
                        return Poll::Ready(Ok(()));
                    }
                    let State::Streaming(_, stream) = std::mem::replace(&mut self.state, State::Complete)
                    else {
                        unreachable!("matched above")
                    };
                    self.state = State::AwaitingReply(Box::pin(read_final_reply(stream)));
                }
                State::AwaitingReply(reply) => {
                    let reply = ready!(reply.as_mut().poll(context));
                    if let Err(error) = reply {
                        // Further reads must fail, too.
                        let sticky_error = io::Error::new(error.kind(), error.to_string());
                        self.state = State::AwaitingReply(Box::pin(std::future::ready(Err(sticky_error))));
                        return Poll::Ready(Err(error));
                    }
                    self.state = State::Complete;
                }
                State::Complete => return Poll::Ready(Ok(())),
            }
        }
    }
}

const FINAL_REPLY_BYTES_MAX: usize = 64 * 1024;

async fn read_final_reply(stream: UnixStream) -> io::Result<()> {
    let broken =
        || io::Error::new(io::ErrorKind::UnexpectedEof, "the runner disconnected in the middle of a layer");
    let frame = frames::receive(&stream, FINAL_REPLY_BYTES_MAX).await?.ok_or_else(broken)?;
    match atoll_api::wire::decode(&frame.payload) {
        Ok(Reply::Done) => Ok(()),
        Ok(Reply::Failed(error)) => Err(io::Error::other(runtime_error(error))),
        Ok(_) => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "unexpected message from the runner at the end of a layer",
        )),
        Err(error) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
    }
}
