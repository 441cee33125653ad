//! Closes connections that carry no streams, so that an idle node's keep-alives do not grow with the
//! cluster.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::ids::NodeId;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Shared;
use crate::quic::CloseCode;
use crate::stream::StreamClass;

/// The most recently used bulk connections stay open, so that tunnels among three nodes never wait for a handshake.
const BULK_CONNECTIONS_KEPT: usize = 2;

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
    for (used_at, (_, class), connection) in &connections {
        if *class == StreamClass::Bulk && kept < BULK_CONNECTIONS_KEPT {
            kept += 1;
        } else if now - *used_at >= shared.config.unused_timeout {
            connection.close(CloseCode::Unused.into(), b"the connection is unused");
        }
    }
    uses.retain(|key, (_, guard)| {
        Arc::strong_count(guard) > 1 || connections.iter().any(|(_, live, _)| live == key)
    });
}
