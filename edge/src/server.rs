//! Starts and stops the edge. Each worker thread has its own runtime, listeners and proxies, and serves the
//! connections that it accepts.
//!
//! A connection waits for a permit, completes the TLS handshake and then serves requests. On shutdown, a
//! worker accepts the connections that the kernel has already queued, closes its listeners and drains
//! requests until the deadline.

use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::Context;
use atoll_api::file_link::SigningSecret;
use atoll_mesh::dial::{Dial, Directory};
use futures_util::future::join_all;
use pingora::apps::{HttpServerApp, HttpServerOptions};
use pingora::prelude::fast_timeout::set_fast_timeout_to_tokio_threshold;
use pingora::proxy::HttpProxy;
use pingora::server::configuration::ServerConf;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::task::TaskTracker;

use crate::cluster_domain::{EdgeDomain, PreviewDomains};
use crate::fast_path::Forwarder;
use crate::gateway::{Gateway, ProxyPath};
use crate::listener::accepted::{AcceptedConnection, Handlers, Tls};
use crate::listener::connection_limiter::{ConnectionLimiter, Ticket};
use crate::listener::head_timer::HeadTimer;
use crate::listener::sockets;
use crate::pingora_path::EdgeProxy;
use crate::pingora_path::h2_budget::H2Budget;
use crate::pingora_path::h2_unsent::UnsentResponses;
use crate::policy::client_info::TrustedProxies;
use crate::policy::cookie::CookieKey;
use crate::policy::fair_share::FairShare;
use crate::policy::keys::EdgeKeys;
use crate::refusal::Refusal;
use crate::telemetry::access_log::AccessLog;
use crate::telemetry::audit::AuditSink;
use crate::telemetry::metrics::Traffic;
use crate::telemetry::span::Traces;

/// Linux's `sun_path` holds 108 bytes, the last a NUL.
const SOCKET_PATH_BYTES_MAX: usize = 107;
/// Pause after a failed accept, so that other connections can close and free file descriptors.
const OUT_OF_FILES_PAUSE: Duration = Duration::from_millis(50);
/// API connections that each thread keeps open.
const API_POOL_SIZE: usize = 64;
/// Attempts per request: the API may have closed a kept-alive connection meanwhile.
const API_MAX_ATTEMPTS: usize = 2;
/// The per-stream send buffer, which fills while the client is not reading.
const H2_SEND_BUFFER_BYTES: usize = 64 * 1024;
/// The memory for a connection's unread small frames, beyond which `h2` closes it. This holds about 1,000 short gRPC
/// messages. The default holds 130, which a client can send before the edge has connected to the sandbox.
const H2_FRAME_BUDGET_BYTES: usize = 256 * 1024;
/// How long a connection over the limit has to send its request and read the 503.
const REJECT_DEADLINE: Duration = Duration::from_secs(5);

/// The dashboard's login page for private previews.
pub trait LoginPage: std::fmt::Debug + Send + Sync {
    /// Returns `None` while single sign-on is off.
    fn url(&self) -> Option<&str>;
}

#[derive(Debug, Clone)]
pub struct EdgeConfig {
    /// The HTTP listen address. Port 0 selects a free port.
    pub http: SocketAddr,
    /// The HTTPS listen address. Requires a TLS configuration.
    pub https: Option<SocketAddr>,
    /// The parent domain of preview hosts, without a port, such as `preview.localhost`.
    pub preview_domain: String,
    /// Whether browsers see a warning page before a preview.
    pub preview_warning: bool,
    /// Whether a signed link also allows non-HTTP traffic to its port over TLS.
    pub preview_tcp: bool,
    /// The page that unauthenticated browsers are redirected to from a private preview. If `None`, they are
    /// rejected.
    pub login_page: Option<Arc<dyn LoginPage>>,
    pub trusted_proxies: TrustedProxies,
    /// The Unix socket of this node's API, which gets every request that is not for a sandbox.
    pub api_socket: PathBuf,
    /// Signs preview cookies. Shared by all nodes, so that any node accepts them.
    pub cookie_key: CookieKey,
    /// Verifies signed links to files. The same on every node.
    pub signing_secret: SigningSecret,
    /// The number of worker threads. Defaults to one per core.
    pub threads: Option<usize>,
    pub limits: EdgeLimits,
    /// Request metrics.
    pub traffic: Traffic,
    /// Trace context propagation. Use `()` to disable it.
    pub traces: Arc<dyn Traces>,
    /// Receives mutating toolbox calls. Use `()` to disable auditing.
    pub audit_sink: Arc<dyn AuditSink>,
    /// Receives a record of every request.
    pub access_log: Option<Arc<dyn AccessLog>>,
}

#[derive(Debug, Clone)]
pub struct EdgeLimits {
    /// Maximum open client connections across all threads. At the limit, idle connections are evicted. This
    /// is also the capacity for concurrent sandbox requests, which tenants share fairly.
    pub connections_max: usize,
    /// How long a connection may wait for a permit before it gets a 503.
    pub queue_timeout: Duration,
    /// The time limit for the TLS handshake.
    pub handshake_timeout: Duration,
    /// A new connection is closed if the head of its first request is not complete after this, even if bytes keep
    /// arriving.
    pub head_timeout: Duration,
    /// A client that sends no part of its body for this long is considered gone.
    pub body_timeout: Duration,
    /// A client that reads nothing for this long is disconnected.
    pub send_timeout: Duration,
    /// An HTTP/1 connection is closed if the head of its next request is not complete this long after the last
    /// response.
    pub idle_timeout: Duration,
    /// Maximum concurrent requests on one HTTP/2 connection.
    pub h2_streams_max: u32,
    /// The memory budget for all HTTP/2 requests. See `pingora_path::h2_budget`.
    pub h2_request_bytes_max: usize,
    /// An HTTP/2 connection without a request is closed after this.
    pub h2_idle_timeout: Duration,
    /// The path for HTTP/1 requests that the fast path can serve. [`ProxyPath::Pingora`] turns the fast path
    /// off, so that Pingora frames and forwards every request.
    pub preferred_path: ProxyPath,
}

impl Default for EdgeLimits {
    fn default() -> EdgeLimits {
        EdgeLimits {
            connections_max: 16_384,
            queue_timeout: Duration::from_secs(2),
            handshake_timeout: Duration::from_secs(10),
            head_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(300),
            send_timeout: Duration::from_secs(900),
            idle_timeout: Duration::from_secs(75),
            h2_streams_max: 256,
            h2_request_bytes_max: 1024 * 1024 * 1024,
            h2_idle_timeout: Duration::from_secs(120),
            preferred_path: ProxyPath::Fast,
        }
    }
}

/// The HTTP reverse proxy. See [`Edge::start`].
pub struct Edge;

/// A running edge. Dropping it without [`EdgeHandle::shutdown`] stops it at once.
#[derive(Debug)]
pub struct EdgeHandle {
    local_addrs: LocalAddrs,
    keys: EdgeKeys,
    domain: EdgeDomain,
    stop: watch::Sender<bool>,
    deadline: watch::Sender<Option<Instant>>,
    threads: Vec<(oneshot::Receiver<()>, thread::JoinHandle<()>)>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LocalAddrs {
    pub http: SocketAddr,
    pub https: Option<SocketAddr>,
}

impl Edge {
    /// Binds the ports and starts the threads. Connections are accepted when it returns.
    ///
    /// `directory` and `dial` are called on the edge's own runtimes, which are current-thread and have timers and I/O.
    /// They may await channels and streams of any runtime and open sockets of their own. They must not block or use
    /// `block_in_place`, and must spawn tasks that outlive a request on a runtime that outlives the edge.
    ///
    /// Pingora makes ring the process's default rustls provider if there is none yet.
    ///
    /// # Errors
    /// A port is in use or may not be bound; only one of `https` and `tls` is given; the API socket's path is too long;
    /// the preview domain is not a host name.
    pub fn start(
        config: EdgeConfig,
        tls: Option<Arc<rustls::ServerConfig>>,
        directory: Arc<dyn Directory>,
        dial: Arc<dyn Dial>,
    ) -> anyhow::Result<EdgeHandle> {
        Edge::launch(config, tls, directory, dial, None)
    }

    /// Like [`Edge::start`], but responds to every request with 503, because this node was removed from its cluster.
    pub fn start_removed(
        config: EdgeConfig,
        tls: Option<Arc<rustls::ServerConfig>>,
        directory: Arc<dyn Directory>,
        dial: Arc<dyn Dial>,
    ) -> anyhow::Result<EdgeHandle> {
        let config = EdgeConfig { preview_tcp: false, threads: Some(1), ..config };
        Edge::launch(config, tls, directory, dial, Some(Refusal::NodeRemoved))
    }

    fn launch(
        config: EdgeConfig,
        tls: Option<Arc<rustls::ServerConfig>>,
        directory: Arc<dyn Directory>,
        dial: Arc<dyn Dial>,
        rejects_all: Option<Refusal>,
    ) -> anyhow::Result<EdgeHandle> {
        let EdgeConfig {
            http,
            https,
            preview_domain,
            preview_warning,
            preview_tcp,
            login_page,
            trusted_proxies,
            api_socket,
            cookie_key,
            signing_secret,
            threads,
            limits,
            traffic,
            traces,
            audit_sink,
            access_log,
        } = config;
        // Pingora's own timers need a thread that wakes every 10 ms, even on an idle node. With this threshold,
        // timeouts of a second or more use Tokio's timers. HTTP/2's idle timeout still starts the thread.
        set_fast_timeout_to_tokio_threshold(Some(Duration::ZERO));
        anyhow::ensure!(
            https.is_some() == tls.is_some(),
            "an HTTPS address needs a TLS configuration, and the reverse"
        );
        anyhow::ensure!(
            crate::message::validation::parse_host(&preview_domain)
                .is_some_and(|host| host.name == preview_domain),
            "the preview domain must be a host name in lower case, without a port"
        );
        let path_fits = api_socket.to_str().is_some_and(|path| path.len() <= SOCKET_PATH_BYTES_MAX);
        anyhow::ensure!(
            path_fits,
            "the path of the API socket must be UTF-8 of at most {SOCKET_PATH_BYTES_MAX} bytes"
        );

        let count = match threads {
            Some(threads) => threads.max(1),
            None => thread::available_parallelism().map_or(1, |cores| cores.get()),
        };
        let http_listeners = sockets::listeners(http, count)?;
        let https_listeners = https.map(|address| sockets::listeners(address, count)).transpose()?;
        let local_addrs = LocalAddrs {
            http: local_address(&http_listeners)?,
            https: https_listeners.as_deref().map(local_address).transpose()?,
        };

        let keys = EdgeKeys::new(cookie_key, signing_secret);
        let domain = EdgeDomain::default();
        let gateway = Arc::new(Gateway {
            rejects_all,
            preferred_path: limits.preferred_path,
            preview_domains: PreviewDomains { configured: preview_domain, cluster: domain.clone() },
            preview_warning,
            preview_tcp,
            login_page,
            trusted_proxies,
            api_socket,
            keys: keys.clone(),
            directory,
            dial,
            fair_share: FairShare::new(limits.connections_max),
            traffic,
            traces,
            audit_sink,
            access_log,
        });
        let acceptor = tls.map(|tls| Arc::new(Tls::new(tls)));
        let limiter = ConnectionLimiter::new(limits.connections_max);
        let budget = H2Budget::new(limits.h2_request_bytes_max);
        let (stop, stopping) = watch::channel(false);
        let (deadline, drain_deadline) = watch::channel(None);

        let mut https_listeners = https_listeners.into_iter().flatten();
        let mut handle =
            EdgeHandle { local_addrs, keys, domain, stop, deadline, threads: Vec::with_capacity(count) };
        for (index, http) in http_listeners.into_iter().enumerate() {
            let listeners = Listeners { http, https: https_listeners.next().zip(acceptor.clone()) };
            let worker = Worker {
                threads: count,
                gateway: gateway.clone(),
                limiter: limiter.clone(),
                budget: budget.clone(),
                limits: limits.clone(),
                stopping: stopping.clone(),
                drain_deadline: drain_deadline.clone(),
            };
            let (started, started_rx) = std::sync::mpsc::sync_channel(1);
            let (exited, exited_rx) = oneshot::channel();
            let thread = thread::Builder::new()
                .name(format!("atoll-edge-{index}"))
                .spawn(move || {
                    match worker.runtime() {
                        Ok(runtime) => runtime.block_on(worker.run(listeners, started)),
                        Err(error) => drop(started.send(Err(error))),
                    }
                    let _ = exited.send(());
                })
                .context("start an edge thread")?;
            handle.threads.push((exited_rx, thread));
            started_rx.recv().context("an edge thread ended while starting")??;
        }
        tracing::info!(http = %local_addrs.http, https = ?local_addrs.https, threads = count, "edge listening");
        Ok(handle)
    }
}

impl EdgeHandle {
    /// Returns a handle for rotating the keys at runtime.
    pub fn keys(&self) -> EdgeKeys {
        self.keys.clone()
    }

    /// Returns a handle for enabling the cluster's domain at runtime.
    pub fn domain(&self) -> EdgeDomain {
        self.domain.clone()
    }

    pub fn local_addrs(&self) -> LocalAddrs {
        self.local_addrs
    }

    /// Stops accepting connections, drains requests for up to `deadline`, aborts the rest and joins all
    /// threads.
    pub async fn shutdown(mut self, deadline: Duration) {
        self.deadline.send_replace(Some(Instant::now() + deadline));
        self.stop.send_replace(true);
        for (exited, thread) in self.threads.drain(..) {
            // An error means the thread panicked, which also ends it; the join is then immediate.
            let _ = exited.await;
            if thread.join().is_err() {
                tracing::error!("an edge thread panicked");
            }
        }
    }
}

fn local_address(listeners: &[std::net::TcpListener]) -> anyhow::Result<SocketAddr> {
    listeners.first().context("no listener")?.local_addr().context("read the listening address")
}

/// Listeners that are bound but not yet registered with a runtime.
struct Listeners {
    http: std::net::TcpListener,
    https: Option<(std::net::TcpListener, Arc<Tls>)>,
}

impl Listeners {
    fn open(self) -> anyhow::Result<(Port, Option<Port>)> {
        let open = |listener, tls| -> anyhow::Result<Port> {
            Ok(Port { listener: TcpListener::from_std(listener).context("register a listener")?, tls })
        };
        let https = self.https.map(|(listener, acceptor)| open(listener, Some(acceptor))).transpose()?;
        Ok((open(self.http, None)?, https))
    }
}

struct Port {
    listener: TcpListener,
    tls: Option<Arc<Tls>>,
}

/// The handlers for admitted connections and for connections over the limit.
struct HandlerSets {
    admitted: Handlers,
    rejected: Handlers,
}

/// The state of one thread.
struct Worker {
    /// The total number of worker threads.
    threads: usize,
    gateway: Arc<Gateway>,
    limiter: Arc<ConnectionLimiter>,
    budget: Arc<H2Budget>,
    limits: EdgeLimits,
    stopping: watch::Receiver<bool>,
    drain_deadline: watch::Receiver<Option<Instant>>,
}

impl Worker {
    fn runtime(&self) -> anyhow::Result<tokio::runtime::Runtime> {
        tokio::runtime::Builder::new_current_thread().enable_all().build().context("build an edge runtime")
    }

    async fn run(self, listeners: Listeners, started: std::sync::mpsc::SyncSender<anyhow::Result<()>>) {
        let rejected =
            Gateway { rejects_all: Some(Refusal::Full), preview_tcp: false, ..Gateway::clone(&self.gateway) };
        let handlers = HandlerSets {
            admitted: self.handlers(self.gateway.clone()),
            rejected: self.handlers(Arc::new(rejected)),
        };
        let (http, https) = match listeners.open() {
            Ok(ports) => {
                let _ = started.send(Ok(()));
                ports
            }
            Err(error) => {
                let _ = started.send(Err(error));
                return;
            }
        };

        let connections = TaskTracker::new();
        let accepting = async {
            match https {
                Some(https) => {
                    let tls = https.tls.clone();
                    tokio::join!(
                        self.accept_for_domain(tls, &handlers, &connections),
                        self.accept(http, &handlers, &connections),
                        self.accept(https, &handlers, &connections)
                    );
                }
                None => self.accept(http, &handlers, &connections).await,
            }
        };
        tokio::select! {
            () = accepting => {}
            () = handlers.admitted.forwarder.reap_idle() => {}
        }

        // Wake idle connections. Requests in flight continue until the deadline.
        handlers.admitted.proxy.http_cleanup().await;
        handlers.rejected.proxy.http_cleanup().await;
        connections.close();
        let deadline = self.drain_deadline.borrow().unwrap_or_else(Instant::now);
        if timeout_at(deadline, connections.wait()).await.is_err() {
            tracing::warn!(
                left = connections.len(),
                "closing connections that remain after the drain timeout"
            );
        }
        // Dropping the runtime aborts the remaining connections.
    }

    fn handlers(&self, gateway: Arc<Gateway>) -> Handlers {
        Handlers {
            proxy: Arc::new(self.proxy(gateway.clone())),
            forwarder: Arc::new(Forwarder::new(gateway, self.threads)),
        }
    }

    fn proxy(&self, gateway: Arc<Gateway>) -> HttpProxy<EdgeProxy> {
        let conf = ServerConf {
            threads: 1,
            work_stealing: false,
            upstream_keepalive_pool_size: API_POOL_SIZE,
            max_retries: API_MAX_ATTEMPTS,
            // No peer uses TLS. Without a file, Pingora would load the host's root certificates twice for every
            // thread, and panic if one of them is unreadable.
            ca_file: Some("/dev/null".to_owned()),
            ..ServerConf::default()
        };
        let EdgeLimits { body_timeout, send_timeout, .. } = self.limits;
        let edge = EdgeProxy { body_timeout, send_timeout, budget: self.budget.clone(), gateway };
        let mut proxy = HttpProxy::new(edge, Arc::new(conf));
        let mut h2 = pingora::protocols::http::v2::server::default_h2_options();
        h2.max_concurrent_streams(self.limits.h2_streams_max);
        h2.max_send_buffer_size(H2_SEND_BUFFER_BYTES);
        h2.data_frame_budget(H2_FRAME_BUDGET_BYTES);
        proxy.h2_options = Some(h2);
        let mut options = HttpServerOptions::default();
        options.h2_idle_timeout = Some(self.limits.h2_idle_timeout);
        proxy.server_options = Some(options);
        proxy.handle_init_modules();
        proxy
    }

    /// Accepts connections on the current listeners of the cluster's domain, which all threads share, until the edge
    /// stops.
    async fn accept_for_domain(
        &self,
        tls: Option<Arc<Tls>>,
        handlers: &HandlerSets,
        connections: &TaskTracker,
    ) {
        let (mut listeners, mut stopping) =
            (self.gateway.preview_domains.cluster.listeners(), self.stopping.clone());
        loop {
            let mut accepting = Vec::new();
            for listener in listeners.borrow_and_update().iter() {
                match listener.try_clone().and_then(TcpListener::from_std) {
                    Ok(listener) => {
                        accepting.push(self.accept(
                            Port { listener, tls: tls.clone() },
                            handlers,
                            connections,
                        ));
                    }
                    Err(error) => {
                        tracing::error!(%error, "an edge thread cannot listen for the cluster's domain")
                    }
                }
            }
            let stopped = async {
                join_all(accepting).await;
                let _ = stopping.wait_for(|stop| *stop).await;
            };
            tokio::select! {
                () = stopped => return,
                _ = listeners.changed() => {}
            }
        }
    }

    /// Accepts connections until the edge stops, then closes the port.
    async fn accept(&self, port: Port, handlers: &HandlerSets, connections: &TaskTracker) {
        let mut stopping = self.stopping.clone();
        loop {
            let accepted = tokio::select! {
                biased;
                _ = stopping.wait_for(|stop| *stop) => break,
                accepted = port.listener.accept() => accepted,
            };
            match accepted {
                Ok((tcp, peer_addr)) => {
                    // The limit does not apply while stopping, so that accepted connections are still served.
                    let ticket = tokio::select! {
                        biased;
                        ticket = self.limiter.ticket() => ticket,
                        _ = stopping.wait_for(|stop| *stop) => None,
                    };
                    self.serve(tcp, peer_addr, &port, ticket, handlers, connections);
                }
                Err(error) => accept_failed(&error).await,
            }
        }
        // Connections that the kernel has already queued would be reset when the listener closes.
        while let Ok(Ok((tcp, peer_addr))) = timeout(Duration::ZERO, port.listener.accept()).await {
            self.serve(tcp, peer_addr, &port, None, handlers, connections);
        }
    }

    fn serve(
        &self,
        tcp: TcpStream,
        peer_addr: SocketAddr,
        port: &Port,
        ticket: Option<Ticket>,
        handlers: &HandlerSets,
        connections: &TaskTracker,
    ) {
        // `TCP_USER_TIMEOUT` covers every protocol and adds no per-request cost.
        let send_timeout_ms = u32::try_from(self.limits.send_timeout.as_millis()).unwrap_or(u32::MAX);
        let _ = rustix::net::sockopt::set_tcp_user_timeout(&tcp, send_timeout_ms);
        let mut accepted = AcceptedConnection {
            handlers: handlers.admitted.clone(),
            peer_addr,
            tls: port.tls.clone(),
            handshake_timeout: self.limits.handshake_timeout,
            timer: Arc::new(HeadTimer::new(self.limits.head_timeout, self.limits.idle_timeout)),
            unsent: Arc::new(UnsentResponses::new(self.limits.h2_streams_max as usize)),
            stopping: self.stopping.clone(),
        };
        let (limiter, rejected, queue_timeout) =
            (self.limiter.clone(), handlers.rejected.clone(), self.limits.queue_timeout);
        connections.spawn(async move {
            let permit = match ticket {
                Some(ticket) => {
                    // Clone the receiver, because the connection's own receiver must not mark the value as
                    // seen.
                    let mut stopping = accepted.stopping.clone();
                    tokio::select! {
                        biased;
                        permit = limiter.acquire(ticket, accepted.timer.clone(), queue_timeout) => Some(permit),
                        _ = stopping.wait_for(|stop| *stop) => None,
                    }
                }
                None => None,
            };
            match permit {
                Some(Err(_rejected)) => {
                    accepted.handlers = rejected;
                    let _ = Box::pin(timeout(REJECT_DEADLINE, accepted.serve(tcp))).await;
                }
                _permit => accepted.serve(tcp).await,
            }
        });
    }
}

async fn accept_failed(error: &io::Error) {
    use rustix::io::Errno;
    let errno = error.raw_os_error().map(Errno::from_raw_os_error);
    match errno {
        // The client gave up while it was queued.
        Some(Errno::CONNABORTED | Errno::INTR | Errno::PROTO) => {}
        _ => {
            tracing::warn!(%error, "cannot accept connections, pausing");
            sleep(OUT_OF_FILES_PAUSE).await;
        }
    }
}
