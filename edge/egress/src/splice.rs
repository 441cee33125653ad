//! Relays a connection with `splice(2)`, so that its bytes are not copied through this process.

use std::io;
use std::os::fd::OwnedFd;

use atoll_linger::LINGER;
use parking_lot::Mutex;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::io::{AsyncWriteExt, Interest};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;

const PIPE_BYTES: usize = 256 << 10;
const IDLE_PIPES_MAX: usize = 16;

/// The kernel limits the total size of a user's pipes, so a connection holds one only while it has data in it.
static IDLE_PIPES: Mutex<Vec<Pipe>> = Mutex::new(Vec::new());

struct Pipe {
    reader: OwnedFd,
    writer: OwnedFd,
    /// False if the pipe was created above the kernel's limit, which makes it small.
    is_reusable: bool,
}

enum PumpError {
    Read(io::Error),
    Write(io::Error),
}

/// Relays both directions until they end. A response still arrives if the server closes without reading the request.
pub(crate) async fn relay(client: &mut TcpStream, server: &mut TcpStream) -> io::Result<()> {
    let ((mut from_client, mut to_client), (from_server, mut to_server)) = (client.split(), server.split());
    let downloaded = Notify::new();
    let download = async {
        match pump(&from_server, &to_client).await {
            Ok(()) | Err(PumpError::Read(_)) => downloaded.notify_one(),
            Err(PumpError::Write(error)) => return Err(error),
        }
        to_client.shutdown().await
    };
    let upload = async {
        let error = match pump(&from_client, &to_server).await {
            Ok(()) => return to_server.shutdown().await.or(Ok(())),
            Err(PumpError::Read(error)) => return Err(error),
            Err(PumpError::Write(error)) => error,
        };
        // Closing the client's socket with unread data would reset it, and the client could lose the response.
        let mut sink = tokio::io::sink();
        let delivered = async {
            downloaded.notified().await;
            tokio::time::sleep(LINGER).await;
        };
        tokio::select! {
            discarded = tokio::io::copy(&mut from_client, &mut sink) => discarded.map(drop),
            () = delivered => Err(error),
        }
    };
    tokio::try_join!(download, upload).map(drop)
}

/// Moves bytes until `from` ends.
async fn pump(from: &ReadHalf<'_>, to: &WriteHalf<'_>) -> Result<(), PumpError> {
    let (from, to): (&TcpStream, &TcpStream) = (from.as_ref(), to.as_ref());
    let flags = SpliceFlags::NONBLOCK | SpliceFlags::MOVE;
    loop {
        let fill = || {
            let pipe = Pipe::take()?;
            match splice(from, None, &pipe.writer, None, PIPE_BYTES, flags) {
                Ok(length) => Ok((pipe, length)),
                Err(error) => {
                    pipe.release();
                    Err(io::Error::from(error))
                }
            }
        };
        let (pipe, length) = from.async_io(Interest::READABLE, fill).await.map_err(PumpError::Read)?;
        let mut unsent = length;
        while unsent > 0 {
            let drain = || Ok(splice(&pipe.reader, None, to, None, unsent, flags)?);
            unsent -= to.async_io(Interest::WRITABLE, drain).await.map_err(PumpError::Write)?;
        }
        pipe.release();
        if length == 0 {
            return Ok(());
        }
    }
}

impl Pipe {
    fn take() -> io::Result<Pipe> {
        if let Some(pipe) = IDLE_PIPES.lock().pop() {
            return Ok(pipe);
        }
        let (reader, writer) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        let is_reusable = fcntl_setpipe_size(&writer, PIPE_BYTES).is_ok();
        Ok(Pipe { reader, writer, is_reusable })
    }

    /// Offers the pipe to other connections. It must be empty.
    fn release(self) {
        let mut idle = IDLE_PIPES.lock();
        if self.is_reusable && idle.len() < IDLE_PIPES_MAX {
            idle.push(self);
        }
    }
}
