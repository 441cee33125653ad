//! Connects to a sandbox: through the runner if it is local, or through one tunnel to its owner.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::access::{AuthorizedSandbox, DAEMON_PORT, Target};
use atoll_api::ids::{NodeId, RequestId, SandboxId};
use atoll_api::sandbox::{Phase, Placement};
use atoll_api::trace::SPANS;
use atoll_common::traces;
use atoll_mesh::dial::{ByteStream, DIAL_DEADLINE_MS, Dial, DialError, IdleTimer};
use atoll_mesh::early_tunnel::Unconfirmed;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{StreamHeader, read_message};
use atoll_mesh::tunnel::{TUNNEL_RESPONSE_BYTES_MAX, TunnelResponse};
use atoll_reconciler::RunnerDialError;
use tokio::time::{Instant, sleep, timeout_at};
use tracing::{Instrument, debug, info, info_span};

use crate::context::NodeContext;
use crate::routing::daemon_tunnel::DaemonTunnel;
use crate::routing::directory::{Freshness, MeshDirectory};
use crate::routing::local::LocalSandboxes;
use crate::routing::placement_status::DialProgress;

/// The first attempt uses the local replica. If the sandbox has moved, a second follows a linearizable read.
const MAX_ATTEMPTS: usize = 2;

pub struct Dialer {
    directory: Arc<MeshDirectory>,
    sandboxes: LocalSandboxes,
    link: Arc<dyn Link>,
}

#[async_trait]
impl Dial for Dialer {
    async fn dial_early(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Option<Unconfirmed> {
        let watched = self.directory.watched_facts(sandbox.sandbox_id());
        let is_owner_alive = watched.is_some();
        let facts = watched.or_else(|| self.directory.cache_get(sandbox.sandbox_id()))?;
        let placement = facts.placement;
        if facts.phase != Phase::Running || !self.link.is_distant(placement.node_id) {
            return None;
        }
        let header = tunnel_header(sandbox, placement, request_id, idle_timer);
        let tunnel = self.link.open_transfer(placement.node_id, header, EARLY_OPEN_TIMEOUT).await.ok()?;
        Some(Unconfirmed { tunnel: self.diagnosed(tunnel, sandbox, placement, request_id), is_owner_alive })
    }

    async fn dial(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<ByteStream, DialError> {
        let deadline = Instant::now() + Duration::from_millis(DIAL_DEADLINE_MS);
        let sandbox_id = sandbox.sandbox_id();
        let (mut progress, mut status) = (DialProgress::default(), None);
        let mut error = DialError::TimedOut;
        let attempts = async {
            let mut delay = RETRY_DELAY;
            loop {
                match self.dial_owner(sandbox, request_id, idle_timer, &mut progress.tried).await {
                    Err(failure) if may_be_temporary(&failure) => error = failure,
                    dialled => return Some(dialled),
                }
                status = Box::pin(self.directory.placement_status(sandbox_id)).await;
                if !status.as_ref().map_or(progress.is_waiting, |status| status.should_retry(&progress)) {
                    return None;
                }
                progress.is_waiting = true;
                debug!(%sandbox_id, %error, "waiting for the sandbox to come back");
                let started = Box::pin(self.directory.wait_until_started(sandbox_id, status.as_ref()));
                let _ = tokio::time::timeout(delay, started).await;
                delay = (delay * 2).min(RETRY_DELAY_MAX);
            }
        };
        if let Ok(Some(dialled)) = timeout_at(deadline, attempts).await {
            return dialled;
        }
        // The region may have marked the owner down while the last attempt was waiting for it.
        Err(match self.directory.local_status(sandbox_id).or(status) {
            Some(status) => status.explain(error),
            None => error,
        })
    }
}

/// Returns whether a failover or a start can cause the error.
fn may_be_temporary(error: &DialError) -> bool {
    matches!(
        error,
        DialError::Unreachable(_) | DialError::NodeLost | DialError::TimedOut | DialError::NotRunning { .. }
    )
}

/// Delay before watching for a move. Most dials finish in a millisecond and never need to.
const MOVE_WATCH_DELAY: Duration = Duration::from_millis(250);
/// Timeout for an unresponsive owner when the sandbox cannot fail over.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// After this long, an early dial gives way to an ordinary dial.
const EARLY_OPEN_TIMEOUT: Duration = Duration::from_millis(250);
/// Timeout for asking the owner why it has reset a tunnel.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Each waiting request asks the sandbox's region for its placement, so the retries slow down.
const RETRY_DELAY_MAX: Duration = Duration::from_millis(400);

/// The result of one attempt to connect through a sandbox's owner.
enum Attempt {
    Connected(ByteStream),
    Moved,
}

impl Dialer {
    pub fn new(node: &NodeContext, directory: Arc<MeshDirectory>, sandboxes: LocalSandboxes) -> Dialer {
        Dialer { link: node.link.clone(), directory, sandboxes }
    }

    /// Sets `tried` to the placement of the last attempt.
    async fn dial_owner(
        &self,
        sandbox: &AuthorizedSandbox,
        request_id: &RequestId,
        idle_timer: IdleTimer,
        tried: &mut Option<Placement>,
    ) -> Result<ByteStream, DialError> {
        let mut freshness = Freshness::Replica;
        for _ in 0..MAX_ATTEMPTS {
            *tried = None;
            let placement = self.directory.running_placement(sandbox.sandbox_id(), freshness).await?;
            *tried = Some(placement);
            let span = info_span!(
                "dial",
                sandbox_id = %sandbox.sandbox_id(),
                node_id = %placement.node_id,
                generation = %placement.generation,
                %request_id
            );
            let traced = info_span!(
                target: SPANS,
                "dial",
                "otel.kind" = "client",
                "atoll.sandbox.id" = %sandbox.sandbox_id(),
                "atoll.node.id" = %placement.node_id
            );
            let attempt = self.attempt(sandbox, placement, request_id, idle_timer);
            let moved = async {
                sleep(MOVE_WATCH_DELAY).await;
                Box::pin(self.directory.wait_until_moved(sandbox.sandbox_id(), placement)).await;
            };
            let attempt = tokio::select! {
                biased;
                attempt = attempt.instrument(span).instrument(traced) => attempt?,
                // The old owner is unresponsive, and the sandbox has been reassigned.
                () = moved => Attempt::Moved,
            };
            match attempt {
                Attempt::Connected(stream) => return Ok(stream),
                Attempt::Moved => {
                    debug!(sandbox_id = %sandbox.sandbox_id(), generation = %placement.generation, "the sandbox has moved");
                    freshness = Freshness::Linearizable;
                }
            }
        }
        Err(DialError::Unreachable("it is moving to another node".into()))
    }

    async fn attempt(
        &self,
        sandbox: &AuthorizedSandbox,
        placement: Placement,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<Attempt, DialError> {
        if placement.node_id != self.link.local_node() {
            return self.tunnel(sandbox, placement, request_id, idle_timer).await;
        }
        let dialled =
            self.sandboxes.dial(sandbox.sandbox_id(), placement.generation, sandbox.target(), idle_timer);
        match dialled.await {
            Ok(stream) => Ok(Attempt::Connected(stream)),
            Err(RunnerDialError::Stale { .. } | RunnerDialError::NotHere) => Ok(Attempt::Moved),
            Err(error) => Err(dial_error(error, sandbox.target())),
        }
    }

    async fn tunnel(
        &self,
        sandbox: &AuthorizedSandbox,
        placement: Placement,
        request_id: &RequestId,
        idle_timer: IdleTimer,
    ) -> Result<Attempt, DialError> {
        let header = tunnel_header(sandbox, placement, request_id, idle_timer);
        Ok(match open_tunnel(self.link.as_ref(), placement.node_id, header).await? {
            Attempt::Connected(tunnel) => {
                Attempt::Connected(self.diagnosed(tunnel, sandbox, placement, request_id))
            }
            Attempt::Moved => Attempt::Moved,
        })
    }

    /// Makes a tunnel to a daemon explain its failure.
    fn diagnosed(
        &self,
        tunnel: ByteStream,
        sandbox: &AuthorizedSandbox,
        placement: Placement,
        request_id: &RequestId,
    ) -> ByteStream {
        if sandbox.target() != Target::Daemon {
            return tunnel;
        }
        let (link, sandbox_id, request_id) = (self.link.clone(), sandbox.sandbox_id(), request_id.clone());
        Box::new(DaemonTunnel::new(tunnel, move || {
            Box::pin(is_unresponsive(link.clone(), sandbox_id, placement, request_id.clone()))
        }))
    }
}

fn tunnel_header(
    sandbox: &AuthorizedSandbox,
    placement: Placement,
    request_id: &RequestId,
    idle_timer: IdleTimer,
) -> StreamHeader {
    StreamHeader::Tunnel {
        sandbox_id: sandbox.sandbox_id(),
        generation: placement.generation,
        target: sandbox.target(),
        request_id: request_id.clone(),
        idle_timer,
        trace: traces::current(),
    }
}

/// Returns whether the owner refuses a new tunnel to the daemon because the daemon is unresponsive.
async fn is_unresponsive(
    link: Arc<dyn Link>,
    sandbox_id: SandboxId,
    placement: Placement,
    request_id: RequestId,
) -> bool {
    let header = StreamHeader::Tunnel {
        sandbox_id,
        generation: placement.generation,
        target: Target::Daemon,
        request_id,
        idle_timer: IdleTimer::Ignore,
        trace: traces::current(),
    };
    let attempt = open_tunnel(link.as_ref(), placement.node_id, header);
    matches!(tokio::time::timeout(DIAGNOSIS_TIMEOUT, attempt).await, Ok(Err(DialError::Unresponsive)))
}

/// Opens a tunnel, and retries once if the stream breaks during the handshake.
///
/// A connection to a node that has restarted appears healthy until its next packet is reset. The retry uses a new
/// connection. It is safe because none of the client's bytes have been sent yet.
async fn open_tunnel(link: &dyn Link, owner: NodeId, header: StreamHeader) -> Result<Attempt, DialError> {
    let mut may_retry = true;
    loop {
        let mut tunnel = link.open(owner, header.clone(), ATTEMPT_TIMEOUT).await.map_err(unreachable)?;
        match read_message(&mut tunnel, TUNNEL_RESPONSE_BYTES_MAX).await {
            Ok(TunnelResponse::Connected) => return Ok(Attempt::Connected(tunnel)),
            Ok(TunnelResponse::Moved { .. }) => return Ok(Attempt::Moved),
            Ok(TunnelResponse::Refused(fault)) => return Err(fault.into()),
            Err(error) if may_retry => info!(%owner, %error, "tunnel handshake failed; retrying"),
            Err(error) => return Err(DialError::Unreachable(format!("tunnel to node {owner}: {error}"))),
        }
        may_retry = false;
    }
}

fn unreachable(error: LinkError) -> DialError {
    match error {
        LinkError::TimedOut(_) => DialError::TimedOut,
        LinkError::Unreachable { .. } => {
            debug!(%error, "cannot connect to the owner");
            DialError::NodeLost
        }
        error => DialError::Unreachable(error.to_string()),
    }
}

pub fn dial_error(error: RunnerDialError, target: Target) -> DialError {
    match error {
        RunnerDialError::NotHere | RunnerDialError::Stale { .. } => {
            DialError::Unreachable("it is moving".into())
        }
        error @ RunnerDialError::Recovering => DialError::Unreachable(error.to_string()),
        RunnerDialError::NotRunning => DialError::NotRunning { state: "not running".into() },
        RunnerDialError::PortClosed => DialError::PortClosed {
            port: match target {
                Target::Daemon => DAEMON_PORT,
                Target::Port(port) => port,
            },
        },
        RunnerDialError::Unresponsive => DialError::Unresponsive,
        RunnerDialError::TimedOut => DialError::TimedOut,
        RunnerDialError::Overloaded => DialError::Overloaded,
        // Log the cause for the operator. The error is transient and clears when the runner is back.
        RunnerDialError::Host(cause) => {
            tracing::warn!(cause, "cannot dial into a sandbox of this node");
            DialError::Unreachable("its runner is not responding".to_owned())
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use atoll_mesh::stream::write_message;

    use super::*;

    /// A link whose first `broken` streams close without a response.
    struct StaleLink {
        broken: usize,
        opened: AtomicUsize,
    }

    #[async_trait]
    impl Link for StaleLink {
        fn local_node(&self) -> NodeId {
            NodeId(1)
        }

        async fn open(&self, _: NodeId, _: StreamHeader, _: Duration) -> Result<ByteStream, LinkError> {
            let (local, mut remote) = tokio::io::duplex(1024);
            if self.opened.fetch_add(1, Ordering::Relaxed) >= self.broken {
                write_message(&mut remote, &TunnelResponse::Connected).await.unwrap();
            }
            Ok(Box::new(local))
        }
    }

    #[tokio::test]
    async fn a_broken_handshake_is_retried_once() {
        for (broken, connects, opened) in [(0, true, 1), (1, true, 2), (2, false, 2)] {
            let link = StaleLink { broken, opened: AtomicUsize::new(0) };

            let attempt = open_tunnel(&link, NodeId(2), StreamHeader::Status).await;

            assert_eq!(matches!(attempt, Ok(Attempt::Connected(_))), connects);
            assert_eq!(link.opened.into_inner(), opened);
        }
    }
}
