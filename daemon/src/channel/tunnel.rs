//! Forwards one connection between the sandbox and an SSH client. The connection is opened in the sandbox for
//! `-L`, or accepted there for `-R` and `-A`. Either side may half-close.

use std::io;
use std::path::Path;
use std::time::Duration;

use atoll_api::channel::{ChannelExit, FrameKind};
use bytes::Bytes;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpStream, UnixStream};
use tokio::sync::{Notify, mpsc};

use super::frames::{Frame, FrameReader};
use super::resolve::resolve;
use crate::child::output::CHUNK_BYTES;
use crate::sys::accounts::Account;
use crate::sys::as_user::as_user;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

pub enum Connection {
    Tcp(TcpStream),
    Unix(UnixStream),
}

pub async fn connect(host: &str, port: u16) -> Result<Connection, String> {
    let addresses: Vec<_> = resolve(host).await?.into_iter().map(|address| (address, port).into()).collect();
    TcpStream::connect(&addresses[..]).await.map(Connection::Tcp).map_err(|error| error.to_string())
}

/// Connects as the user, so that the user's permissions apply and the server sees the user's credentials.
pub async fn connect_unix(account: &Account, path: &str) -> Result<Connection, String> {
    let socket = path.to_owned();
    let connecting = as_user(account, move || connect_nonblocking(Path::new(&socket)));
    let stream = connecting.await.map_err(|error| format!("{path}: {error}"))?;
    UnixStream::from_std(stream).map(Connection::Unix).map_err(|error| error.to_string())
}

/// Connects without blocking. Fails if the server is not accepting connections.
fn connect_nonblocking(path: &Path) -> io::Result<std::os::unix::net::UnixStream> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
    rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)?;
    Ok(socket.into())
}

/// Forwards the connection until it closes. Fails only if it cannot be established.
pub async fn run<R: AsyncRead + Unpin>(
    connecting: impl Future<Output = Result<Connection, String>>,
    frames: &mut FrameReader<R>,
    output: &mpsc::Sender<Frame>,
) -> Result<(), String> {
    let connection =
        tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(|_| "timed out".to_owned())??;
    let _ = output.send(Frame::new(FrameKind::Opened, Bytes::new())).await;
    match connection {
        Connection::Tcp(stream) => {
            // Failure only affects latency.
            let _ = stream.set_nodelay(true);
            let (reader, writer) = stream.into_split();
            forward(reader, writer, frames, output).await;
        }
        Connection::Unix(stream) => {
            let (reader, writer) = stream.into_split();
            forward(reader, writer, frames, output).await;
        }
    }
    Ok(())
}

async fn forward<R: AsyncRead + Unpin>(
    mut reader: impl AsyncRead + Unpin,
    mut writer: impl AsyncWrite + Unpin,
    frames: &mut FrameReader<R>,
    output: &mpsc::Sender<Frame>,
) {
    // Notified when the client sends EOF or a write to the peer fails.
    let input_closed = Notify::new();
    let sending = async {
        let mut is_open = true;
        loop {
            match frames.next().await {
                Ok(Some(Frame { kind: FrameKind::Stdin, payload })) if is_open => {
                    is_open = writer.write_all(&payload).await.is_ok();
                }
                Ok(Some(Frame { kind: FrameKind::StdinEof, .. })) if is_open => {
                    let _ = writer.shutdown().await;
                    is_open = false;
                }
                Ok(Some(_)) => {}
                Ok(None) | Err(_) => return,
            }
            if !is_open {
                input_closed.notify_one();
            }
        }
    };
    let receiving = async {
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            match reader.read(&mut buffer).await {
                Ok(0) => {
                    let _ = output.send(Frame::new(FrameKind::StdoutEof, Bytes::new())).await;
                    input_closed.notified().await;
                    break;
                }
                Ok(read) => {
                    if output.send(Frame::new(FrameKind::Stdout, buffer[..read].to_vec())).await.is_err() {
                        return;
                    }
                }
                Err(_) => break,
            }
        }
        let exit = serde_json::to_vec(&ChannelExit::Code(0)).expect("a number is always JSON");
        let _ = output.send(Frame::new(FrameKind::Exit, exit)).await;
    };
    tokio::select! {
        () = sending => {}
        () = receiving => {}
    }
}
