//! Listeners for SSH remote forwarding (`-R`) and agent forwarding (`-A`).
//!
//! A listener lives as long as the channel that requested it. Accepted connections wait in
//! [`PendingConnections`] until the SSH gateway claims them.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::channel::{FrameKind, IncomingConnection, ListenAt, Listening};
use parking_lot::{Mutex, MutexGuard};
use rustix::io::Errno;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, socket_with};
use tokio::io::AsyncRead;
use tokio::net::{TcpListener, UnixListener};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use uuid::Uuid;

use super::ChannelState;
use super::frames::{Frame, FrameReader};
use super::tunnel::Connection;
use crate::state_dir::ScratchDir;
use crate::sys::accounts::Account;
use crate::sys::as_user::as_user;
use crate::sys::workers::Workers;

/// Maximum number of unclaimed connections per listener. Further ones wait in the kernel's backlog.
const PENDING_MAX: usize = 16;
/// The gateway claims a connection immediately, unless its client has too many open.
const CLAIM_TIMEOUT: Duration = Duration::from_secs(60);
const ACCEPT_BACK_OFF: Duration = Duration::from_millis(50);

/// Accepted connections that the gateway has not claimed yet.
#[derive(Default)]
pub struct PendingConnections {
    pending: Mutex<HashMap<String, PendingConnection>>,
}

struct PendingConnection {
    connection: Connection,
    listener: Uuid,
    since: Instant,
    _permit: OwnedSemaphorePermit,
}

impl PendingConnections {
    pub fn take(&self, ticket: &str) -> Result<Connection, String> {
        let pending = self.lock().remove(ticket);
        pending.map(|pending| pending.connection).ok_or_else(|| "the connection has closed".to_owned())
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, PendingConnection>> {
        self.pending.lock()
    }
}

/// Runs a listener until the channel closes. Fails only if it cannot listen.
pub async fn run<R: AsyncRead + Unpin>(
    state: &ChannelState,
    at: &ListenAt,
    frames: &mut FrameReader<R>,
    output: &mpsc::Sender<Frame>,
) -> Result<(), String> {
    let listener = Listener::open(state, at).await.map_err(|error| match at {
        ListenAt::Tcp { port, .. } => format!("port {port}: {error}"),
        ListenAt::Unix { path } => format!("{path}: {error}"),
        ListenAt::Agent => format!("a socket for the agent: {error}"),
    })?;
    let opened = serde_json::to_vec(&listener.listening()).expect("a number or a path is always JSON");
    let _ = output.send(Frame::new(FrameKind::Opened, opened)).await;
    let queue = Queue {
        id: Uuid::new_v4(),
        arrivals: state.pending_connections.clone(),
        permits: Semaphore::new(PENDING_MAX).into(),
    };
    let closed = async { while let Ok(Some(_)) = frames.next().await {} };
    tokio::select! {
        () = closed => {}
        () = announce(&listener, &queue, output) => {}
    }
    Ok(())
}

/// Accepts connections and announces them to the gateway until the channel closes.
async fn announce(listener: &Listener, queue: &Queue, output: &mpsc::Sender<Frame>) {
    let mut tick = tokio::time::interval(CLAIM_TIMEOUT / 2);
    loop {
        let accept = async {
            let permit = queue.permits.clone().acquire_owned().await.expect("the semaphore is never closed");
            (listener.accept().await, permit)
        };
        tokio::select! {
            _ = tick.tick() => queue.remove_if(|pending| pending.since.elapsed() > CLAIM_TIMEOUT),
            (accepted, permit) = accept => match accepted {
                Ok((connection, from)) => {
                    let ticket = queue.push(connection, permit);
                    let arrival = serde_json::to_vec(&IncomingConnection { ticket, from }).expect("text is always JSON");
                    if output.send(Frame::new(FrameKind::Incoming, arrival)).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "accept for an SSH client");
                    tokio::time::sleep(ACCEPT_BACK_OFF).await;
                }
            },
        }
    }
}

/// The pending connections of one listener. Dropping the queue closes them.
struct Queue {
    id: Uuid,
    arrivals: Arc<PendingConnections>,
    permits: Arc<Semaphore>,
}

impl Queue {
    fn push(&self, connection: Connection, permit: OwnedSemaphorePermit) -> String {
        let ticket = Uuid::new_v4().simple().to_string();
        let pending =
            PendingConnection { connection, listener: self.id, since: Instant::now(), _permit: permit };
        self.arrivals.lock().insert(ticket.clone(), pending);
        ticket
    }

    fn remove_if(&self, predicate: impl Fn(&PendingConnection) -> bool) {
        self.arrivals.lock().retain(|_, pending| pending.listener != self.id || !predicate(pending));
    }
}

impl Drop for Queue {
    fn drop(&mut self) {
        self.remove_if(|_| true);
    }
}

enum Listener {
    /// `localhost` needs two listeners, for IPv4 and IPv6.
    Tcp(TcpListener, Option<TcpListener>),
    Unix(UnixListener, SocketFile),
}

impl Listener {
    async fn open(state: &ChannelState, at: &ListenAt) -> io::Result<Listener> {
        let account = state.sandbox.launcher.account();
        match at {
            ListenAt::Tcp { host, port } => {
                let (host, port) = (host.clone(), *port);
                let (first, second) = as_user(account, move || bind_tcp(&host, port)).await?;
                Ok(Listener::Tcp(
                    TcpListener::from_std(first)?,
                    second.map(TcpListener::from_std).transpose()?,
                ))
            }
            ListenAt::Unix { path } => {
                let path = PathBuf::from(path);
                let socket = path.clone();
                let (bound, inode) = as_user(account, move || bind_unix(&socket)).await?;
                let file = SocketFile { path, inode, user: Some(state.sandbox.workers.clone()), _dir: None };
                Ok(Listener::Unix(UnixListener::from_std(bound)?, file))
            }
            ListenAt::Agent => {
                let (dir, bound) = state.state_dir.create(|dir| UnixListener::bind(dir.join("agent")))?;
                let path = dir.join("agent");
                let file = SocketFile { inode: inode(&path), path, user: None, _dir: Some(dir) };
                restrict_to_user(account, &file.path)?;
                Ok(Listener::Unix(bound, file))
            }
        }
    }

    fn listening(&self) -> Listening {
        match self {
            Listener::Tcp(listener, _) => {
                Listening::Port(listener.local_addr().map_or(0, |address| address.port()))
            }
            Listener::Unix(_, file) => Listening::Path(file.path.to_string_lossy().into_owned()),
        }
    }

    async fn accept(&self) -> io::Result<(Connection, Option<SocketAddr>)> {
        let (stream, from) = match self {
            Listener::Unix(listener, _) => return Ok((Connection::Unix(listener.accept().await?.0), None)),
            Listener::Tcp(listener, None) => listener.accept().await?,
            Listener::Tcp(first, Some(second)) => tokio::select! {
                accepted = first.accept() => accepted?,
                accepted = second.accept() => accepted?,
            },
        };
        Ok((Connection::Tcp(stream), Some(SocketAddr::new(from.ip().to_canonical(), from.port()))))
    }
}

type BoundTcp = (std::net::TcpListener, Option<std::net::TcpListener>);

/// Binds an address as sshd does, except that host names other than `localhost` are rejected instead of
/// resolved.
fn bind_tcp(host: &str, port: u16) -> io::Result<BoundTcp> {
    let bind = |ip: IpAddr, port| {
        let listener = std::net::TcpListener::bind((ip, port))?;
        listener.set_nonblocking(true)?;
        Ok::<_, io::Error>(listener)
    };
    match host {
        "localhost" => {
            let first = bind(Ipv4Addr::LOCALHOST.into(), port)?;
            let port = first.local_addr()?.port();
            // Some sandboxes have no IPv6.
            Ok((first, bind(Ipv6Addr::LOCALHOST.into(), port).ok()))
        }
        "" | "*" => {
            let dual_stack = bind(Ipv6Addr::UNSPECIFIED.into(), port);
            Ok((dual_stack.or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into(), port))?, None))
        }
        _ => {
            let ip = host.parse().map_err(|_| {
                io::Error::new(io::ErrorKind::InvalidInput, "listen on localhost, on * or on an IP address")
            })?;
            Ok((bind(ip, port)?, None))
        }
    }
}

/// Binds a Unix socket, replacing a stale socket file such as a stopped sandbox leaves behind.
fn bind_unix(path: &Path) -> io::Result<(std::os::unix::net::UnixListener, Option<u64>)> {
    let bind = || std::os::unix::net::UnixListener::bind(path);
    let listener = match bind() {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse && is_stale(path) => {
            std::fs::remove_file(path)?;
            bind()
        }
        bound => bound,
    }?;
    listener.set_nonblocking(true)?;
    Ok((listener, inode(path)))
}

fn is_stale(path: &Path) -> bool {
    let probe = |kind| {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, kind, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(path)?)
    };
    // Probe with a datagram socket first: Linux reports a type mismatch without disturbing a live stream
    // server. gVisor returns ECONNREFUSED instead, so only a real connection is conclusive there. For the other
    // types, gVisor reports a mismatch even if the server has closed its socket.
    std::fs::symlink_metadata(path).is_ok_and(|meta| meta.file_type().is_socket())
        && probe(SocketType::DGRAM) == Err(Errno::CONNREFUSED)
        && [SocketType::STREAM, SocketType::SEQPACKET]
            .into_iter()
            .all(|kind| matches!(probe(kind), Err(Errno::CONNREFUSED | Errno::PROTOTYPE)))
}

fn restrict_to_user(account: &Account, socket: &Path) -> io::Result<()> {
    std::fs::set_permissions(socket, std::fs::Permissions::from_mode(0o600))?;
    std::os::unix::fs::chown(socket, Some(account.uid), Some(account.gid))
}

/// Removes a socket file on drop, unless another file has replaced it.
struct SocketFile {
    path: PathBuf,
    inode: Option<u64>,
    /// Removes the file as the user. `None` for a socket in the daemon's own directory.
    user: Option<Workers>,
    /// The directory of an agent socket.
    _dir: Option<ScratchDir>,
}

fn inode(path: &Path) -> Option<u64> {
    std::fs::symlink_metadata(path).ok().map(|meta| meta.ino())
}

impl Drop for SocketFile {
    fn drop(&mut self) {
        let (path, bound_inode) = (std::mem::take(&mut self.path), self.inode);
        let remove = move || {
            if bound_inode.is_some() && inode(&path) == bound_inode {
                let _ = std::fs::remove_file(&path);
            }
        };
        match &self.user {
            Some(workers) => workers.detach(remove),
            None => remove(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::{UnixDatagram, UnixListener};

    use super::*;

    #[test]
    fn socket_is_stale_only_without_a_server() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let listener = UnixListener::bind(&path).unwrap();
        listener.set_nonblocking(true).unwrap();

        assert!(!is_stale(&path));
        assert!(listener.accept().is_err(), "the probe must not connect to the server");
        drop(listener);
        // Another test's child process inherits the listener until `exec`.
        let dropped_at = std::time::Instant::now();
        while !is_stale(&path) {
            assert!(dropped_at.elapsed().as_secs() < 10, "a socket without a server must be stale");
            std::thread::yield_now();
        }

        std::fs::remove_file(&path).unwrap();
        let _datagrams = UnixDatagram::bind(&path).unwrap();
        assert!(!is_stale(&path));
    }
}
