//! Connects from inside a sandbox's network namespace, which reaches servers that listen only on localhost,
//! even if the sandbox has no network.
//!
//! A socket belongs to the namespace in which it was created. Dedicated threads enter the namespace, create
//! the socket and return to the host's namespace. Tokio then connects, so the threads never block on a
//! sandbox. Each dial enters its namespace explicitly, so a failure to return does not affect the next dial.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::time::Duration;

use atoll_api::access::DAEMON_PORT;
use atoll_api::daemon::relay;
use parking_lot::Mutex;
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with};
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tokio::io::unix::AsyncFd;
use tokio::io::{AsyncReadExt, AsyncWriteExt, Interest};
use tokio::net::{TcpSocket, TcpStream};
use tokio::sync::oneshot;

use crate::runtime::RuntimeError;

const THREADS: usize = 2;
/// Maximum queued socket requests. Each takes tens of microseconds.
const JOBS_MAX: usize = 1024;
/// Connecting blocks when a program in the sandbox does not accept and its backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The first process of a running sandbox and its network namespace, held open in case the process id is reused.
#[derive(Debug)]
pub(crate) struct NamespaceHandle {
    process: OwnedFd,
    network: OwnedFd,
}

impl NamespaceHandle {
    /// `process` is a pidfd.
    pub(crate) fn new(process: OwnedFd, network: OwnedFd) -> NamespaceHandle {
        NamespaceHandle { process, network }
    }

    pub(crate) fn clone_network(&self) -> io::Result<OwnedFd> {
        self.network.try_clone()
    }

    /// Fails with `NotRunning` if the process has exited, even if its PID was reused.
    pub(crate) fn open(pid: i32, container_id: &str) -> Result<NamespaceHandle, RuntimeError> {
        let opened = NamespaceHandle::try_open(pid, container_id).map_err(|error| match error.kind() {
            // ESRCH too: opening a file in `/proc/<pid>` fails with it once the process is gone.
            io::ErrorKind::NotFound => RuntimeError::NotRunning,
            _ if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => RuntimeError::NotRunning,
            _ => RuntimeError::Host(format!(
                "cannot enter a sandbox's network namespace: {error}; the runner must run as root in the host's \
                 process namespace"
            )),
        })?;
        opened.ok_or(RuntimeError::NotRunning)
    }

    fn try_open(pid: i32, container_id: &str) -> io::Result<Option<NamespaceHandle>> {
        let process = pidfd_open(Pid::from_raw(pid).ok_or(io::ErrorKind::NotFound)?, PidfdFlags::NONBLOCK)?;
        // Everything below this descriptor belongs to one process, even if its id is reused.
        let dir = openat(
            CWD,
            format!("/proc/{pid}"),
            OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        let read = OFlags::RDONLY | OFlags::CLOEXEC;
        let cgroup = io::read_to_string(std::fs::File::from(openat(&dir, "cgroup", read, Mode::empty())?))?;
        // The engine names a container's cgroup after its id, and no process of a sandbox can leave its cgroup.
        if !cgroup.contains(container_id) {
            return Ok(None);
        }
        let network = openat(&dir, "ns/net", read, Mode::empty())?;
        Ok(Some(NamespaceHandle { process, network }))
    }

    /// Waits for the process to exit, without polling or querying the engine.
    pub(crate) async fn wait_for_exit(&self) -> Result<(), RuntimeError> {
        let watched = async {
            // This constructor is deprecated because some types can close or swap a registered descriptor.
            // This type cannot.
            #[expect(deprecated)]
            let process = AsyncFd::with_interest(self.process.try_clone()?, Interest::READABLE)?;
            process.readable().await.map(|_| ())
        };
        watched.await.map_err(|error: io::Error| {
            RuntimeError::Host(format!("cannot watch a sandbox's first process: {error}"))
        })
    }
}

/// A handle to the worker threads, which exit when it is dropped.
pub(crate) struct Namespaces {
    jobs: SyncSender<Job>,
}

struct Job {
    live: Arc<NamespaceHandle>,
    family: AddressFamily,
    reply: oneshot::Sender<io::Result<OwnedFd>>,
}

impl Namespaces {
    pub(crate) fn spawn() -> io::Result<Namespaces> {
        let (jobs, queue) = sync_channel(JOBS_MAX);
        let queue = Arc::new(Mutex::new(queue));
        for number in 0..THREADS {
            let queue = queue.clone();
            std::thread::Builder::new().name(format!("netns-{number}")).spawn(move || serve(&queue))?;
        }
        Ok(Namespaces { jobs })
    }

    /// Connects to the port on the sandbox's 127.0.0.1, or on its ::1 if that refuses.
    pub(crate) async fn connect(
        &self,
        live: &Arc<NamespaceHandle>,
        port: u16,
    ) -> Result<TcpStream, RuntimeError> {
        let attempt = async {
            match self.connect_to(live, AddressFamily::INET, Ipv4Addr::LOCALHOST.into(), port).await {
                Err(RuntimeError::Refused) => {
                    self.connect_to(live, AddressFamily::INET6, Ipv6Addr::LOCALHOST.into(), port).await
                }
                other => other,
            }
        };
        with_timeout(port, attempt).await
    }

    /// Connects through the daemon's relay, for a sandbox that uses gVisor's network stack.
    pub(crate) async fn connect_by_relay(
        &self,
        live: &Arc<NamespaceHandle>,
        port: u16,
    ) -> Result<TcpStream, RuntimeError> {
        let relayed = async {
            match self.request_relay(live, port).await? {
                (stream, relay::CONNECTED) => Ok(stream),
                _ => Err(RuntimeError::Refused),
            }
        };
        with_timeout(port, relayed).await
    }

    /// Asks the relay whether a program listens in a network namespace of its own. Returns `false` if the daemon
    /// does not respond.
    pub(crate) async fn has_nested_listeners(&self, live: &Arc<NamespaceHandle>) -> bool {
        let reply = tokio::time::timeout(CONNECT_TIMEOUT, self.request_relay(live, relay::QUERY)).await;
        matches!(reply, Ok(Ok((_, relay::NESTED_LISTENERS))))
    }

    /// Returns a new connection to the relay, and its reply to `request`.
    async fn request_relay(
        &self,
        live: &Arc<NamespaceHandle>,
        request: u16,
    ) -> Result<(TcpStream, u8), RuntimeError> {
        let mut stream =
            self.connect_to(live, AddressFamily::INET, relay::SANDBOX.into(), DAEMON_PORT).await?;
        stream.write_u16(request).await.map_err(|_| RuntimeError::Refused)?;
        let reply = stream.read_u8().await.map_err(|_| RuntimeError::Refused)?;
        Ok((stream, reply))
    }

    async fn connect_to(
        &self,
        live: &Arc<NamespaceHandle>,
        family: AddressFamily,
        address: IpAddr,
        port: u16,
    ) -> Result<TcpStream, RuntimeError> {
        let (reply, created) = oneshot::channel();
        self.jobs.try_send(Job { live: live.clone(), family, reply }).map_err(|error| match error {
            TrySendError::Full(_) => RuntimeError::Overloaded,
            TrySendError::Disconnected(_) => RuntimeError::Host("the dialling threads have exited".into()),
        })?;
        let created =
            created.await.map_err(|_| RuntimeError::Host("a dialling thread was interrupted".into()))?;
        let socket = match created {
            Ok(socket) => socket,
            // No IPv6 in this sandbox.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) => {
                return Err(RuntimeError::Refused);
            }
            Err(error) => {
                return Err(RuntimeError::Host(format!("cannot create a socket inside a sandbox: {error}")));
            }
        };
        let connected =
            TcpSocket::from_std_stream(socket.into()).connect(SocketAddr::new(address, port)).await;
        let stream = connected.map_err(|error| match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => RuntimeError::Refused,
            io::ErrorKind::AddrNotAvailable if family == AddressFamily::INET6 => RuntimeError::Refused,
            // The sandbox has used up its own ephemeral ports.
            io::ErrorKind::AddrNotAvailable => RuntimeError::Overloaded,
            io::ErrorKind::TimedOut => RuntimeError::TimedOut(format!("port {port} of the sandbox")),
            _ => RuntimeError::Host(format!("cannot connect inside a sandbox: {error}")),
        })?;
        // Disable Nagle's algorithm, which would delay small terminal and API writes.
        let _ = stream.set_nodelay(true);
        Ok(stream)
    }
}

async fn with_timeout(
    port: u16,
    connecting: impl Future<Output = Result<TcpStream, RuntimeError>>,
) -> Result<TcpStream, RuntimeError> {
    tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.unwrap_or_else(|_| {
        Err(RuntimeError::TimedOut(format!("port {port} of the sandbox does not accept connections")))
    })
}

fn serve(queue: &Mutex<Receiver<Job>>) {
    let host_netns = openat(CWD, "/proc/thread-self/ns/net", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty());
    loop {
        let job = queue.lock().recv();
        let Ok(Job { live, family, reply }) = job else { return };
        let created = socket_inside(&live, family);
        // An idle thread must not keep a dead sandbox's namespace alive.
        if let Ok(host_netns) = &host_netns
            && let Err(error) =
                move_into_link_name_space(host_netns.as_fd(), Some(LinkNameSpaceType::Network))
        {
            tracing::error!(%error, "a dialling thread cannot return to the host's network namespace");
        }
        // If the caller is gone, the socket is closed.
        let _ = reply.send(created);
    }
}

fn socket_inside(live: &NamespaceHandle, family: AddressFamily) -> io::Result<OwnedFd> {
    move_into_link_name_space(live.network.as_fd(), Some(LinkNameSpaceType::Network))?;
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    Ok(socket_with(family, SocketType::STREAM, flags, None)?)
}
