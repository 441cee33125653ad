//! Remote forwarding (`-R`) of ports and sockets, and agent forwarding (`-A`).
//!
//! ```text
//! a program ──▶ port or socket ──▶ daemon ── Arrived ──▶ Listener ──▶ a server-initiated channel
//!                                     └───────── Take, on a separate connection ─────────┘
//! ```

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use atoll_api::access::DAEMON_PORT;
use atoll_api::channel::{ChannelProgram, FrameKind, IncomingConnection, ListenAt, Listening};
use atoll_daemon_client::channel::{FrameReader, FrameWriter};
use russh::server::{Handle, Msg};
use russh::{Channel, Error};
use tokio::sync::{Mutex, Semaphore};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{Instrument, debug};

use crate::access::Access;
use crate::forward::pump_framed;
use crate::pending_channels::PendingChannels;
use crate::program::{self, ClientEnd};
use crate::refusal::Refusal;

/// The environment variable that holds the agent's socket path.
pub(crate) const AGENT_VARIABLE: &str = "SSH_AUTH_SOCK";
const SOCKET_PATH_BYTES_MAX: usize = 107;

/// The per-connection state that remote forwarding needs.
pub(crate) struct Connection {
    pub(crate) pending_channels: PendingChannels,
    pub(crate) session_permits: Arc<Semaphore>,
    /// Limits forwarded connections, regardless of which side opened them.
    pub(crate) tunnel_permits: Arc<Semaphore>,
    pub(crate) tasks: TaskTracker,
    pub(crate) ended: CancellationToken,
    /// Cancelled when a remote forward's listener closes although the client did not cancel it.
    pub(crate) broken: CancellationToken,
}

/// A remote forward as the client specified it. The client matches incoming channels against these values.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Forwarded {
    Port { address: String, port: u32 },
    Socket { path: String },
}

impl Forwarded {
    pub(crate) fn port(address: &str, port: u32) -> Result<Forwarded, Refusal> {
        let number = u16::try_from(port).map_err(|_| Refusal::BadPort(port))?;
        if number == DAEMON_PORT {
            return Err(Refusal::DaemonPort);
        }
        Ok(Forwarded::Port { address: address.to_owned(), port })
    }

    pub(crate) fn socket(path: &str) -> Result<Forwarded, Refusal> {
        Ok(Forwarded::Socket { path: socket_path(path)? })
    }

    fn listen_at(&self) -> ListenAt {
        match self {
            Forwarded::Port { address, port } => ListenAt::Tcp {
                host: address.clone(),
                port: u16::try_from(*port).expect("the port was validated"),
            },
            Forwarded::Socket { path } => ListenAt::Unix { path: path.clone() },
        }
    }
}

/// Validates a Unix socket path inside a sandbox.
pub(crate) fn socket_path(path: &str) -> Result<String, Refusal> {
    let is_valid = path.starts_with('/') && path.len() <= SOCKET_PATH_BYTES_MAX && !path.contains('\0');
    if is_valid { Ok(path.to_owned()) } else { Err(Refusal::BadSocketPath) }
}

/// The remote forwards of one connection.
#[derive(Default)]
pub(crate) struct Forwards {
    open: HashMap<Forwarded, CancellationToken>,
}

impl Forwards {
    /// Starts listening in the sandbox. Returns the bound port, or 0 for a socket.
    pub(crate) async fn open(
        &mut self,
        forwarded: Forwarded,
        forwards_max: usize,
        access: Arc<Access>,
        connection: Arc<Connection>,
        session: Handle,
    ) -> Result<u16, Refusal> {
        self.open.retain(|_, cancelled| !cancelled.is_cancelled());
        if self.open.len() >= forwards_max {
            return Err(Refusal::TooManyForwards(forwards_max));
        }
        let listener = Listener::open(&access, forwarded.listen_at()).await?;
        let (port, forwarded) = match (&listener.listening, forwarded) {
            (Listening::Port(port), Forwarded::Port { address, .. }) => {
                (*port, Forwarded::Port { address, port: (*port).into() })
            }
            (_, forwarded) => (0, forwarded),
        };
        debug!(?forwarded, "forwarding to the client");
        let cancelled = connection.ended.child_token();
        self.open.insert(forwarded.clone(), cancelled.clone());
        let broken = connection.broken.clone();
        let client = Client {
            kind: ForwardKind::Forwarded(forwarded),
            access,
            connection: connection.clone(),
            session,
        };
        let serving = async move {
            let closed = cancelled.clone().drop_guard();
            if cancelled.run_until_cancelled(listener.serve(client)).await.is_some() {
                broken.cancel();
            }
            drop(closed);
        };
        connection.tasks.spawn(serving.in_current_span());
        Ok(port)
    }

    /// Stops a forward and returns whether it existed. Established connections stay open.
    pub(crate) fn cancel(&mut self, forwarded: &Forwarded) -> bool {
        self.open.remove(forwarded).inspect(CancellationToken::cancel).is_some()
    }
}

/// The forwarded agent. All channels of a connection share one socket.
pub(crate) struct Agent {
    connection: Arc<Connection>,
    socket: Mutex<Option<(String, CancellationToken)>>,
}

impl Agent {
    pub(crate) fn new(connection: Arc<Connection>) -> Agent {
        Agent { connection, socket: Mutex::new(None) }
    }

    /// Returns the socket's path. The socket is created on first use, and again after the sandbox restarts.
    pub(crate) async fn path(&self, access: &Arc<Access>, session: &Handle) -> Result<String, Refusal> {
        let mut socket = self.socket.lock().await;
        if let Some((path, _)) = socket.as_ref().filter(|(_, closed)| !closed.is_cancelled()) {
            return Ok(path.clone());
        }
        let listener = Listener::open(access, ListenAt::Agent).await?;
        let Listening::Path(path) = listener.listening.clone() else {
            return Err(Refusal::Protocol("a port for the agent".into()));
        };
        let closed = self.connection.ended.child_token();
        *socket = Some((path.clone(), closed.clone()));
        let client = Client {
            kind: ForwardKind::Agent,
            access: access.clone(),
            connection: self.connection.clone(),
            session: session.clone(),
        };
        let serving = async move {
            let _guard = closed.clone().drop_guard();
            closed.run_until_cancelled(listener.serve(client)).await;
        };
        self.connection.tasks.spawn(serving.in_current_span());
        Ok(path)
    }
}

struct Listener {
    reader: FrameReader,
    /// The daemon keeps listening while this writer is open.
    _writer: FrameWriter,
    listening: Listening,
}

impl Listener {
    async fn open(access: &Access, at: ListenAt) -> Result<Listener, Refusal> {
        let (reader, writer, payload) = program::connect(access, ChannelProgram::Listen(at)).await?;
        let listening =
            serde_json::from_slice(&payload).map_err(|error| Refusal::Protocol(error.to_string()))?;
        Ok(Listener { reader, _writer: writer, listening })
    }

    /// Forwards incoming connections until the daemon stops listening.
    async fn serve(mut self, client: Client) {
        let connection = client.connection.clone();
        let client = Arc::new(client);
        while let Ok(Some((FrameKind::Incoming, arrival))) = self.reader.next().await {
            let arrival = match serde_json::from_slice::<IncomingConnection>(&arrival) {
                Ok(arrival) => arrival,
                Err(error) => return debug!(%error, "malformed Arrived frame"),
            };
            let Ok(permit) = connection.tunnel_permits.clone().acquire_owned().await else { return };
            let (client, ended) = (client.clone(), connection.ended.clone());
            let forwarding = async move {
                let _permit = permit;
                if let Some(Err(error)) = ended.run_until_cancelled(client.forward(arrival)).await {
                    debug!(%error, "cannot forward a connection to the client");
                }
            };
            connection.tasks.spawn(forwarding.in_current_span());
        }
    }
}

/// The client side of a listener's connections.
struct Client {
    kind: ForwardKind,
    access: Arc<Access>,
    connection: Arc<Connection>,
    session: Handle,
}

enum ForwardKind {
    Forwarded(Forwarded),
    Agent,
}

impl Client {
    async fn forward(&self, arrival: IncomingConnection) -> anyhow::Result<()> {
        let from = arrival.from;
        // Take the connection before opening the channel, so that it is closed if the client rejects the
        // channel.
        let take = ChannelProgram::Take { ticket: arrival.ticket };
        let (reader, writer, _) = program::connect(&self.access, take).await?;
        let channel = self.open_channel(from).await?;
        let opened = self.connection.pending_channels.rendezvous(channel.id());
        let _done = opened.ended.clone().drop_guard();
        // Drop the read half, which is russh's own queue. Input arrives through the session handler.
        let output = channel.split().1;
        let client = ClientEnd { input: opened.input, output, session: self.session.clone() };
        let forwarding = async {
            pump_framed(reader, writer, &client).await;
            // This fails only when the session has ended.
            let _ = client.output.close().await;
        };
        opened.ended.run_until_cancelled(forwarding).await;
        Ok(())
    }

    async fn open_channel(&self, from: Option<SocketAddr>) -> Result<Channel<Msg>, Error> {
        match &self.kind {
            ForwardKind::Agent => self.session.channel_open_agent().await,
            ForwardKind::Forwarded(Forwarded::Socket { path }) => {
                self.session.channel_open_forwarded_streamlocal(path).await
            }
            ForwardKind::Forwarded(Forwarded::Port { address, port }) => {
                let from = from.unwrap_or_else(|| SocketAddr::from(([127, 0, 0, 1], 0)));
                let (ip, from_port) = (from.ip().to_string(), from.port().into());
                self.session.channel_open_forwarded_tcpip(address, *port, ip, from_port).await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn daemon_port_and_invalid_targets_are_rejected() {
        assert_eq!(Forwarded::port("", 2280), Err(Refusal::DaemonPort));
        assert_eq!(Forwarded::port("", 65_536), Err(Refusal::BadPort(65_536)));
        assert!(Forwarded::port("localhost", 0).is_ok());
        for path in ["", "relative", "/a\0b", &format!("/{}", "x".repeat(107))] {
            assert_eq!(Forwarded::socket(path), Err(Refusal::BadSocketPath), "{path:?}");
        }
    }
}
