//! Outbound connections, one per peer and class. Concurrent callers share a single connection attempt, which
//! continues even if they time out. A closed connection is redialed on its next use.
//!
//! ```text
//! Idle ──open──▶ Connecting ──welcome──▶ Connected ──closed, open──▶ Connecting …
//!                    └───────error─────▶ Failed ──backoff elapsed, open──▶ Connecting …
//! ```

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_certs::ca::NODE_SERVER_NAME;
use atoll_certs::tls;
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info};

use super::{Members, Shared, close_non_member, not_a_member, transfer, warn_unusable_identity};
use crate::link::{LinkError, RefusalKind};
use crate::quic::transport::{Role, probe, transport};
use crate::quic::{CloseCode, alpn, link_error, stream_limit};
use crate::stream::StreamClass;

/// After this long, callers treat the peer as unreachable while the attempt continues. If another connection
/// to the peer is up, the peer is only slow, so callers wait for the whole attempt.
const FAIL_FAST_TIMEOUT: Duration = Duration::from_millis(900);
/// The time limit for one attempt across all addresses.
const ATTEMPT_DEADLINE: Duration = Duration::from_secs(3);
/// The initial backoff after a failed attempt. It doubles with each failure.
const BACK_OFF_MIN: Duration = Duration::from_millis(50);
const BACK_OFF_MAX: Duration = Duration::from_secs(1);
/// Transfers can use the shared connection meanwhile. A firewall may refuse every attempt.
const TRANSFER_BACK_OFF: Duration = Duration::from_secs(30);
/// The maximum number of resolved addresses to try.
const ADDRESSES_MAX: usize = 4;
/// The message by which the accepting node confirms admission. It contains the protocol version.
pub(super) const WELCOME: &[u8] = &[1];

type Outcome = Result<quinn::Connection, LinkError>;

#[derive(Default)]
pub(super) struct Dialer {
    slots: Mutex<HashMap<(NodeId, StreamClass), Slot>>,
    stopped: CancellationToken,
}

#[derive(Default)]
struct Slot {
    state: State,
    /// The number of consecutive failed attempts.
    failures: u32,
}

#[derive(Default)]
enum State {
    #[default]
    Idle,
    Connecting {
        since: Instant,
        outcome: watch::Receiver<Option<Outcome>>,
    },
    Connected(quinn::Connection),
    Failed {
        at: Instant,
        error: LinkError,
    },
}

impl Dialer {
    pub(super) async fn connection(shared: &Arc<Shared>, peer: NodeId, class: StreamClass) -> Outcome {
        let (since, mut outcome) = match Dialer::get_or_connect(shared, peer, class) {
            Lookup::Ready(outcome) => return outcome,
            Lookup::Pending { since, outcome } => (since, outcome),
        };
        let unreachable = |cause: &str| LinkError::Unreachable { peer, cause: cause.into() };
        let wait = if shared.dialer.is_connected(peer) { ATTEMPT_DEADLINE } else { FAIL_FAST_TIMEOUT };
        let result = tokio::time::timeout_at(since + wait, outcome.wait_for(Option::is_some)).await;
        match result {
            Ok(Ok(outcome)) => outcome.clone().expect("`wait_for` returned a set outcome"),
            Ok(Err(_)) => Err(unreachable("this node is stopping")),
            Err(_) => Err(unreachable("no response yet")),
        }
    }

    /// Returns the connection's current state, starting an attempt if one is due.
    fn get_or_connect(shared: &Arc<Shared>, peer: NodeId, class: StreamClass) -> Lookup {
        let mut slots = shared.dialer.slots.lock();
        let slot = slots.entry((peer, class)).or_default();
        let delay = match class {
            StreamClass::Transfer(_) => TRANSFER_BACK_OFF,
            StreamClass::Raft | StreamClass::Bulk => back_off(slot.failures),
        };
        match &slot.state {
            State::Connected(connection) if connection.close_reason().is_none() => {
                return Lookup::Ready(Ok(connection.clone()));
            }
            State::Connecting { since, outcome } => {
                return Lookup::Pending { since: *since, outcome: outcome.clone() };
            }
            State::Failed { at, error } if at.elapsed() < delay => {
                return Lookup::Ready(Err(error.clone()));
            }
            State::Idle | State::Connected(_) | State::Failed { .. } => {}
        }
        if shared.members.address(peer).is_none() {
            // Do not back off, because the address may arrive with the next log entry.
            slots.remove(&(peer, class));
            return Lookup::Ready(Err(LinkError::UnknownPeer(peer)));
        }
        let (outcome_tx, outcome) = watch::channel(None);
        let since = Instant::now();
        slot.state = State::Connecting { since, outcome: outcome.clone() };
        let (attempt, stopped) =
            (attempt(shared.clone(), peer, class, outcome_tx), shared.dialer.stopped.clone());
        // The task is bounded by its deadline and by `stopped`, and reports its outcome through the slot.
        shared.drivers.spawn(async move { stopped.run_until_cancelled(attempt).await });
        Lookup::Pending { since, outcome }
    }

    /// Starts an attempt if one is due, without waiting for it.
    pub(super) fn connect_ahead(shared: &Arc<Shared>, peer: NodeId, class: StreamClass) {
        let _ = Dialer::get_or_connect(shared, peer, class);
    }

    /// Uses the shortest round trip that was ever measured, which load does not inflate.
    pub(super) fn is_distant(shared: &Shared, peer: NodeId) -> bool {
        let slots = shared.dialer.slots.lock();
        let classes = [StreamClass::Raft, StreamClass::Bulk, StreamClass::Transfer(0)];
        let round_trips = classes.into_iter().filter_map(|class| match &slots.get(&(peer, class))?.state {
            State::Connected(connection) if connection.close_reason().is_none() => Some(connection.min_rtt()),
            _ => None,
        });
        round_trips.min().is_some_and(|shortest| shortest >= shared.config.distant_round_trip)
    }

    /// Returns whether a connection of any class to the peer is up.
    fn is_connected(&self, peer: NodeId) -> bool {
        self.slots.lock().iter().any(|((p, _), slot)| {
            *p == peer
                && matches!(&slot.state, State::Connected(connection) if connection.close_reason().is_none())
        })
    }

    fn record_outcome(&self, peer: NodeId, class: StreamClass, outcome: &Outcome) {
        let mut slots = self.slots.lock();
        let slot = slots.entry((peer, class)).or_default();
        match outcome {
            Ok(connection) => {
                *slot = Slot { state: State::Connected(connection.clone()), failures: 0 };
            }
            Err(error) => {
                slot.failures = slot.failures.saturating_add(1);
                slot.state = State::Failed { at: Instant::now(), error: error.clone() };
            }
        }
    }

    /// Applies a membership change. In-flight attempts check membership again before they complete.
    pub(super) fn recheck(&self, admits: impl Fn(NodeId) -> bool) {
        self.slots.lock().retain(|(peer, _), slot| match &slot.state {
            State::Connecting { .. } => true,
            State::Idle | State::Failed { .. } => false,
            State::Connected(connection) => {
                let is_member = admits(*peer);
                if !is_member {
                    close_non_member(connection, *peer);
                }
                is_member
            }
        });
    }

    /// Clears the backoff for a peer that just connected to us, since it is evidently up and accepts us as a
    /// member.
    pub(super) fn reset_backoff(&self, peer: NodeId) {
        self.slots.lock().retain(|(p, _), slot| *p != peer || !matches!(slot.state, State::Failed { .. }));
    }

    /// Probes the connections to a peer that just connected to us. If it has restarted, it resets them before
    /// their next keep-alive.
    pub(super) fn detect_restart(&self, peer: NodeId) {
        for (_, _, connection) in self.live().iter().filter(|(node, ..)| *node == peer) {
            probe(connection);
        }
    }

    pub(super) fn live(&self) -> Vec<(NodeId, StreamClass, quinn::Connection)> {
        let slots = self.slots.lock();
        let live = slots.iter().filter_map(|((peer, class), slot)| match &slot.state {
            State::Connected(connection) if connection.close_reason().is_none() => {
                Some((*peer, *class, connection.clone()))
            }
            _ => None,
        });
        live.collect()
    }

    pub(super) fn stop(&self) {
        self.stopped.cancel();
    }
}

enum Lookup {
    Ready(Outcome),
    Pending { since: Instant, outcome: watch::Receiver<Option<Outcome>> },
}

fn back_off(failures: u32) -> Duration {
    BACK_OFF_MIN.saturating_mul(1 << failures.saturating_sub(1).min(10)).min(BACK_OFF_MAX)
}

async fn attempt(
    shared: Arc<Shared>,
    peer: NodeId,
    class: StreamClass,
    outcome_tx: watch::Sender<Option<Outcome>>,
) {
    let outcome = match timeout(ATTEMPT_DEADLINE, connect(&shared, peer, class)).await {
        Ok(outcome) => outcome,
        Err(_) => Err(LinkError::Unreachable { peer, cause: "no response".into() }),
    };
    match &outcome {
        Ok(connection) => info!(%peer, ?class, address = %connection.remote_address(), "connected"),
        Err(error) => debug!(%peer, ?class, %error, "could not connect"),
    }
    shared.dialer.record_outcome(peer, class, &outcome);
    let connected = outcome.is_ok();
    outcome_tx.send_replace(Some(outcome));
    if connected && class == StreamClass::Raft {
        // The first tunnel should not have to wait for a handshake.
        Dialer::connect_ahead(&shared, peer, StreamClass::Bulk);
    }
}

async fn connect(shared: &Shared, peer: NodeId, class: StreamClass) -> Outcome {
    let address = shared.members.address(peer).ok_or(LinkError::UnknownPeer(peer))?;
    check_member(&*shared.members, peer)?;
    let addresses = resolve(shared, peer, &address).await?;
    let config = client_config(shared, peer, class)?;
    let per_address_timeout =
        ATTEMPT_DEADLINE / u32::try_from(addresses.len()).expect("at most ADDRESSES_MAX");
    let mut last_error =
        LinkError::Unreachable { peer, cause: format!("{address} resolves to no usable address") };
    for address in addresses {
        match timeout(per_address_timeout, connect_to(shared, peer, class, config.clone(), address)).await {
            Ok(Ok(connection)) => {
                if let Err(refused) = check_member(&*shared.members, peer) {
                    close_non_member(&connection, peer);
                    return Err(refused);
                }
                return Ok(connection);
            }
            Ok(Err(error)) => last_error = error,
            Err(_) => {
                last_error = LinkError::Unreachable { peer, cause: format!("no response from {address}") }
            }
        }
    }
    Err(last_error)
}

fn check_member(members: &dyn Members, peer: NodeId) -> Result<(), LinkError> {
    if members.admits(peer) {
        Ok(())
    } else {
        Err(LinkError::Refused { peer, kind: RefusalKind::Other, cause: not_a_member(peer) })
    }
}

async fn resolve(shared: &Shared, peer: NodeId, address: &str) -> Result<Vec<SocketAddr>, LinkError> {
    let unreachable = |cause: String| LinkError::Unreachable { peer, cause };
    let found = tokio::net::lookup_host(address)
        .await
        .map_err(|e| unreachable(format!("{address} cannot be resolved: {e}")))?;
    // A socket bound to an IPv4 address can't send to an IPv6 one.
    let ipv4_only = shared.endpoint.local_addr().is_ok_and(|local| local.is_ipv4());
    let usable: Vec<_> = found.filter(|a| a.is_ipv4() || !ipv4_only).take(ADDRESSES_MAX).collect();
    if usable.is_empty() { Err(unreachable(format!("{address} has no usable address"))) } else { Ok(usable) }
}

fn client_config(
    shared: &Shared,
    peer: NodeId,
    class: StreamClass,
) -> Result<quinn::ClientConfig, LinkError> {
    let identity = shared.identity.read().clone();
    let unusable = |cause: String| LinkError::Unreachable { peer, cause };
    let tls = tls::mesh_client_config(&identity, peer, alpn(class)).map_err(|e| {
        warn_unusable_identity(&e);
        unusable(e.to_string())
    })?;
    let crypto = QuicClientConfig::try_from(tls).map_err(|e| unusable(e.to_string()))?;
    let mut config = quinn::ClientConfig::new(Arc::new(crypto));
    config.transport_config(transport(&shared.config, Role::Dialing));
    Ok(config)
}

/// Connects and waits for the welcome message. The client's TLS handshake completes before the server has
/// checked its certificate and membership, so only the welcome confirms the connection.
async fn connect_to(
    shared: &Shared,
    peer: NodeId,
    class: StreamClass,
    config: quinn::ClientConfig,
    address: SocketAddr,
) -> Outcome {
    let unreachable = |cause: String| LinkError::Unreachable { peer, cause };
    let connection = transfer::endpoint_for(shared, class)
        .map_err(|e| unreachable(e.to_string()))?
        .connect_with(config, address, NODE_SERVER_NAME)
        .map_err(|e| unreachable(e.to_string()))?
        .await
        .map_err(|e| link_error(peer, &e))?;
    let mut welcome = connection.accept_uni().await.map_err(|e| link_error(peer, &e))?;
    match welcome.read_to_end(WELCOME.len()).await {
        Ok(message) if message == WELCOME => {
            stream_limit::announce(&connection);
            Ok(connection)
        }
        Ok(_) | Err(_) => {
            if let Some(closed) = connection.close_reason() {
                return Err(link_error(peer, &closed));
            }
            connection.close(CloseCode::ProtocolError.into(), b"the welcome was not understood");
            Err(LinkError::Refused {
                peer,
                kind: RefusalKind::Other,
                cause: "it uses an incompatible protocol version".into(),
            })
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_maximum() {
        assert_eq!(back_off(1), BACK_OFF_MIN);
        assert_eq!(back_off(2), BACK_OFF_MIN * 2);
        assert_eq!(back_off(u32::MAX), BACK_OFF_MAX);
    }
}
