//! Detects that a running node has been removed from the cluster.
//!
//! Only a removal that a replica has applied counts. Unreachable peers prove nothing, and neither does a peer that
//! does not know this node, because its replica may lag behind the join.

use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_consensus::ClusterGroup;
use atoll_mesh::link::{Link, LinkError, RefusalKind};
use atoll_mesh::stream::StreamHeader;
use futures_util::future::{BoxFuture, join_all};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Several heartbeat intervals of an idle group.
const RECENT_CONTACT: Duration = Duration::from_secs(3);
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the dials during an outage, when every node checks. Later checks ask other peers.
const PEERS_PER_CHECK: usize = 5;

/// Completes once this node is known to have been removed.
pub fn wait_until_removed<'a>(cluster: &'a ClusterGroup, link: &'a dyn Link) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let me = link.local_node();
        let mut offset = 0;
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            if cluster.read(|state| state.removed_nodes.contains_key(&me)) {
                return;
            }
            // Peers disconnect a node when they apply its removal, so the node rarely receives that log entry.
            // A recent heartbeat avoids the read, which costs the leader a round trip to its quorum.
            if cluster.had_contact_within(RECENT_CONTACT) || cluster.linearize_promptly().await.is_ok() {
                continue;
            }
            let peers: Vec<NodeId> =
                cluster.read(|state| state.nodes.keys().copied().filter(|peer| *peer != me).collect());
            let asked: Vec<NodeId> =
                peers.iter().copied().cycle().skip(offset).take(PEERS_PER_CHECK.min(peers.len())).collect();
            if any_reports_removal(link, &asked).await {
                return;
            }
            offset = (offset + PEERS_PER_CHECK) % peers.len().max(1);
        }
    })
}

async fn any_reports_removal(link: &dyn Link, peers: &[NodeId]) -> bool {
    let dials = join_all(peers.iter().map(|peer| link.open(*peer, StreamHeader::Status, DIAL_TIMEOUT))).await;
    dials.iter().any(|dial| matches!(dial, Err(LinkError::Refused { kind: RefusalKind::Removed, .. })))
}
