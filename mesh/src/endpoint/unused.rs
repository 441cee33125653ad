//! Closes bulk connections that carry no streams, so that an idle node's keep-alives do not grow with the
//! cluster.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::{Arc, Mutex};

use atoll_api::ids::NodeId;
use tokio::time::{Instant, sleep};

use super::{Shared, lock};
use crate::quic::CloseCode;
use crate::stream::StreamClass;

/// The most recently used connections stay open, so that tunnels in a small cluster never wait for a handshake.
const CONNECTIONS_KEPT: usize = 4;

/// Keeps a bulk connection open until dropped.
pub(crate) type UsageGuard = Arc<()>;

/// The last use of each outbound bulk connection.
#[derive(Default)]
pub(super) struct Usage(Mutex<HashMap<NodeId, (Instant, UsageGuard)>>);

impl Usage {
    /// Call this before looking up the connection.
    pub(super) fn acquire(&self, peer: NodeId) -> UsageGuard {
        let (mut peers, now) = (lock(&self.0), Instant::now());
        let (used_at, guard) = peers.entry(peer).or_insert_with(|| (now, UsageGuard::default()));
        *used_at = now;
        guard.clone()
    }
}

/// Never returns.
pub(super) async fn close_periodically(shared: Arc<Shared>) {
    loop {
        sleep(shared.config.unused_timeout / 2).await;
        close_unused(&shared);
    }
}

fn close_unused(shared: &Shared) {
    let (mut peers, now) = (lock(&shared.usage.0), Instant::now());
    let mut connections = Vec::new();
    for (peer, _, connection) in
        shared.dialer.live().into_iter().filter(|(_, class, _)| *class == StreamClass::Bulk)
    {
        let (used_at, guard) = peers.entry(peer).or_insert_with(|| (now, UsageGuard::default()));
        if Arc::strong_count(guard) > 1 {
            *used_at = now;
        }
        connections.push((*used_at, peer, connection));
    }
    connections.sort_by_key(|(used_at, ..)| Reverse(*used_at));
    for (used_at, _, connection) in connections.iter().skip(CONNECTIONS_KEPT) {
        if now - *used_at >= shared.config.unused_timeout {
            connection.close(CloseCode::Unused.into(), b"the connection is unused");
        }
    }
    peers.retain(|peer, (_, guard)| {
        Arc::strong_count(guard) > 1 || connections.iter().any(|(_, live, _)| live == peer)
    });
}
