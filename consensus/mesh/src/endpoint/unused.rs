//! Closes connections that carry no streams, so that an idle node's keep-alives do not grow with the
//! cluster.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::ids::NodeId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::dial::Dialer;
use super::{Shared, transfer};
use crate::quic::CloseCode;
use crate::stream::StreamClass;

/// The most recently used bulk connections stay open, so that tunnels among three nodes never wait for a handshake.
const BULK_CONNECTIONS_KEPT: usize = 2;
/// A handshake with a distant peer delays a request noticeably, so such connections stay open this many times longer.
const DISTANT_TIMEOUT_FACTOR: u32 = 90;

/// Keeps a connection open until dropped.
pub(crate) type UsageGuard = Arc<()>;

type ConnectionKey = (NodeId, StreamClass);

/// The last use of each outbound connection.
#[derive(Default)]
pub(super) struct Usage(Mutex<HashMap<ConnectionKey, (Instant, UsageGuard)>>);

impl Usage {
    /// Call this before looking up the connection.
    pub(super) fn acquire(&self, peer: NodeId, class: StreamClass) -> UsageGuard {
        let (mut uses, now) = (self.0.lock(), Instant::now());
        let (used_at, guard) = uses.entry((peer, class)).or_insert_with(|| (now, UsageGuard::default()));
        *used_at = now;
        guard.clone()
    }

    /// Like `acquire`, for the transfer connection that has the fewest streams.
    pub(super) fn acquire_transfer(&self, peer: NodeId) -> (StreamClass, UsageGuard) {
        let (mut uses, now) = (self.0.lock(), Instant::now());
        let class = (0..transfer::CONNECTIONS)
            .map(StreamClass::Transfer)
            .min_by_key(|class| uses.get(&(peer, *class)).map_or(1, |(_, guard)| Arc::strong_count(guard)))
            .expect("there are transfer connections");
        let (used_at, guard) = uses.entry((peer, class)).or_insert_with(|| (now, UsageGuard::default()));
        *used_at = now;
        (class, guard.clone())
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
    let (mut uses, now) = (shared.usage.0.lock(), Instant::now());
    let mut connections = Vec::new();
    for (peer, class, connection) in shared.dialer.live() {
        let (used_at, guard) = uses.entry((peer, class)).or_insert_with(|| (now, UsageGuard::default()));
        if Arc::strong_count(guard) > 1 {
            *used_at = now;
        }
        connections.push((*used_at, (peer, class), connection));
    }
    connections.sort_by_key(|(used_at, ..)| Reverse(*used_at));
    let mut kept = 0;
    for (used_at, (peer, class), connection) in &connections {
        let factor = if Dialer::is_distant(shared, *peer) { DISTANT_TIMEOUT_FACTOR } else { 1 };
        if *class == StreamClass::Bulk && kept < BULK_CONNECTIONS_KEPT {
            kept += 1;
        } else if now - *used_at >= shared.config.unused_timeout * factor {
            connection.close(CloseCode::Unused.into(), b"the connection is unused");
        }
    }
    uses.retain(|key, (_, guard)| {
        Arc::strong_count(guard) > 1 || connections.iter().any(|(_, live, _)| live == key)
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_transfer_takes_the_connection_with_the_fewest_streams() {
        let usage = Usage::default();
        let mut open: Vec<_> = (0..5).map(|_| usage.acquire_transfer(NodeId(1))).collect();
        let classes: Vec<_> = open.iter().map(|(class, _)| *class).collect();
        assert_eq!(classes, [0, 1, 2, 3, 0].map(StreamClass::Transfer));

        open.remove(2);
        assert_eq!(usage.acquire_transfer(NodeId(1)).0, StreamClass::Transfer(2));
    }
}
