//! Accepts SSH connections and manages their lifecycle: limits, the login deadline, revocation and shutdown.
//!
//! A client that misses the login deadline is disconnected without a message. A client is sent the reason if
//! it exceeds a connection limit, if its token is invalid or revoked, or if the server shuts down.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use atoll_api::trace::SPANS;
use atoll_mesh::dial::{Dial, Directory};
use russh::Disconnect;
use russh::server::RunningSession;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::field::{Empty, display};
use tracing::{Instrument, Span, debug, info_span, warn};

use crate::abortable_stream::AbortableStream;
use crate::access::{Access, Services};
use crate::admission::{Admission, LimitReached};
use crate::config::{SshConfig, SshLimits};
use crate::host_key::HostKey;
use crate::memory::MemoryBudget;
use crate::pending_channels::PendingChannels;
use crate::refusal::{FORWARD_BROKEN, REVOKED, SHUTTING_DOWN};
use crate::reverse::Connection;
use crate::session::Session;

pub struct SshServer;

/// A running server. Dropping it aborts all connections; use [`SshHandle::shutdown`] for a graceful shutdown.
pub struct SshHandle {
    local_addr: SocketAddr,
    host_key: HostKey,
    closing: CancellationToken,
    abort: CancellationToken,
    tasks: TaskTracker,
}

/// How long a client has to receive the disconnect message.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a failed accept, which usually means resource exhaustion.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

impl SshServer {
    /// Listens and serves until shut down. Fails when the address cannot be bound.
    pub async fn start(
        config: SshConfig,
        directory: Arc<dyn Directory>,
        dial: Arc<dyn Dial>,
    ) -> anyhow::Result<SshHandle> {
        let host_key = HostKey::new(&config.host_key_seed, config.limits.clone())?;
        let listener = TcpListener::bind(config.listen)
            .await
            .with_context(|| format!("listen for SSH on {}", config.listen))?;
        let local_addr = listener.local_addr().context("read the SSH listen address")?;
        let (closing, abort, tasks) =
            (CancellationToken::new(), CancellationToken::new(), TaskTracker::new());
        let gateway = Arc::new(Gateway {
            host_key: host_key.clone(),
            memory: MemoryBudget::new(config.limits.input_bytes_max),
            limits: config.limits,
            services: Services { directory, dial },
            closing: closing.clone(),
            abort: abort.clone(),
        });
        spawn_accept_loop(listener, gateway, &tasks);
        Ok(SshHandle { local_addr, host_key, closing, abort, tasks })
    }
}

/// Not `async`, so that the server is compiled in this crate and not in the one that awaits `start`.
fn spawn_accept_loop(listener: TcpListener, gateway: Arc<Gateway>, tasks: &TaskTracker) {
    tasks.spawn(accept(listener, gateway, tasks.clone()));
}

impl SshHandle {
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    pub fn host_key(&self) -> &HostKey {
        &self.host_key
    }

    /// Stops listening, asks all clients to reconnect elsewhere, and waits for them to disconnect. Aborts the
    /// remaining connections after `deadline`.
    pub async fn shutdown(&self, deadline: Duration) {
        self.closing.cancel();
        self.tasks.close();
        if timeout(deadline, self.tasks.wait()).await.is_err() {
            self.abort.cancel();
            // Aborted streams fail immediately, so this only waits for the tasks to be scheduled.
            let _ = timeout(DISCONNECT_TIMEOUT, self.tasks.wait()).await;
        }
    }
}

impl Drop for SshHandle {
    fn drop(&mut self) {
        self.closing.cancel();
        self.abort.cancel();
    }
}

struct Gateway {
    host_key: HostKey,
    limits: SshLimits,
    /// The input budget shared by all connections.
    memory: Arc<MemoryBudget>,
    services: Services,
    /// Stops accepting and gracefully disconnects existing clients.
    closing: CancellationToken,
    /// Aborts all connections.
    abort: CancellationToken,
}

async fn accept(listener: TcpListener, gateway: Arc<Gateway>, tasks: TaskTracker) {
    let admission =
        Admission::new(gateway.limits.connections_max, gateway.limits.connections_per_address_max);
    loop {
        let accepted = tokio::select! {
            () = gateway.closing.cancelled() => return,
            accepted = listener.accept() => accepted,
        };
        let (tcp, client) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                warn!(%error, "cannot accept SSH connections");
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };
        match admission.admit(client.ip()) {
            Ok(permit) => {
                let gateway = gateway.clone();
                let span = info_span!("ssh", %client, sandbox_id = Empty);
                // The exported span covers the whole connection, not individual channels.
                let trace_span =
                    info_span!(target: SPANS, "SSH", "otel.kind" = "server", "atoll.sandbox.id" = Empty);
                let connection = async move {
                    let _permit = permit;
                    gateway.serve(tcp, Span::current()).instrument(span).await;
                };
                tasks.spawn(connection.instrument(trace_span));
            }
            Err(full) => reject(&tcp, full),
        }
    }
}

/// Sends the reason as a line before the version string (RFC 4253, 4.2). It fits in a new socket's send
/// buffer, so the write does not block.
fn reject(tcp: &TcpStream, full: LimitReached) {
    debug!(%full, "connection rejected");
    let _ = tcp.try_write(format!("{full}\r\n").as_bytes());
}

impl Gateway {
    async fn serve(&self, tcp: TcpStream, trace_span: Span) {
        if let Err(error) = tcp.set_nodelay(true) {
            debug!(%error, "cannot set TCP_NODELAY");
        }
        let ended = self.abort.child_token();
        // Stop the stream and all channel tasks on every exit path.
        let _guard = ended.clone().drop_guard();
        let connection = Arc::new(Connection {
            pending_channels: PendingChannels::new(
                self.memory.child(self.limits.input_bytes_per_connection_max),
                ended.clone(),
            ),
            session_permits: Arc::new(Semaphore::new(self.limits.sessions_per_connection_max)),
            tunnel_permits: Arc::new(Semaphore::new(self.limits.tunnels_per_connection_max)),
            tasks: TaskTracker::new(),
            ended: ended.clone(),
            broken: CancellationToken::new(),
        });
        if let Some((mut session, access)) = self.log_in(tcp, &connection).await {
            tracing::Span::current().record("sandbox_id", display(access.sandbox_id()));
            trace_span.record("atoll.sandbox.id", display(access.sandbox_id()));
            let disconnect_reason = tokio::select! {
                ended = &mut session => {
                    debug!(cause = ?ended.err(), "connection ended");
                    None
                }
                () = access.revoked() => Some(REVOKED),
                () = connection.broken.cancelled() => Some(FORWARD_BROKEN),
                () = self.closing.cancelled() => Some(SHUTTING_DOWN),
            };
            if let Some(reason) = disconnect_reason {
                debug!(reason, "disconnecting the client");
                disconnect(&mut session, reason).await;
            }
        }
        ended.cancel();
        connection.tasks.close();
        connection.tasks.wait().await;
    }

    /// Runs the key exchange and authentication within the login deadline.
    async fn log_in(
        &self,
        tcp: TcpStream,
        connection: &Arc<Connection>,
    ) -> Option<(RunningSession<Session>, Arc<Access>)> {
        let deadline = Instant::now() + Duration::from_millis(self.limits.login_deadline_ms);
        let (logged_in, login) = oneshot::channel();
        let handler = Session::new(self.services.clone(), &self.limits, logged_in, connection.clone());
        let write_stall_deadline = Duration::from_millis(self.limits.write_stall_deadline_ms);
        let stream = AbortableStream::new(tcp, connection.ended.clone(), write_stall_deadline);
        let attempt = async {
            let mut session = match russh::server::run_stream(self.host_key.russh(), stream, handler).await {
                Ok(session) => session,
                Err(error) => {
                    debug!(%error, "not an SSH client");
                    return None;
                }
            };
            tokio::select! {
                access = login => access.ok().map(|access| (session, access)),
                _gone = &mut session => None,
            }
        };
        tokio::select! {
            logged_in = timeout_at(deadline, attempt) => logged_in.unwrap_or_else(|_| {
                debug!("login timed out");
                None
            }),
            () = self.closing.cancelled() => None,
        }
    }
}

async fn disconnect(session: &mut RunningSession<Session>, reason: &str) {
    let handle = session.handle();
    let graceful = async {
        if handle.disconnect(Disconnect::ByApplication, reason.into(), String::new()).await.is_ok() {
            // The session ends when the client closes its side.
            let _ = session.await;
        }
    };
    let _ = timeout(DISCONNECT_TIMEOUT, graceful).await;
}
