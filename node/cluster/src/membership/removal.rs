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

use super::startup::RESET_HINT;
use crate::routing::region_links::RegionLinks;

const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const CONFIRM_INTERVAL: Duration = Duration::from_millis(250);
/// Several heartbeat intervals of an idle group.
const RECENT_CONTACT: Duration = Duration::from_secs(3);
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// Limits the dials during an outage, when every node checks. Later checks ask other peers.
const PEERS_PER_CHECK: usize = 5;

/// The error with which a removed node fails to start.
#[derive(Debug, thiserror::Error)]
#[error("this node was removed from the cluster; {}", RESET_HINT)]
pub struct Removed;

/// Completes once this node is known to have been removed.
pub fn wait_until_removed<'a>(
    cluster: &'a ClusterGroup,
    link: &'a dyn Link,
    regions: &'a RegionLinks,
) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        let mut round = 0;
        while !is_removed(cluster, link, regions, round).await {
            tokio::time::sleep(CHECK_INTERVAL).await;
            round += 1;
        }
    })
}

/// Like [`wait_until_removed`], but asks the peers immediately. For a node that has proposed its own removal.
pub fn confirm_removal<'a>(cluster: &'a ClusterGroup, link: &'a dyn Link) -> BoxFuture<'a, ()> {
    Box::pin(async move {
        for round in 0.. {
            tokio::time::sleep(CONFIRM_INTERVAL).await;
            if has_applied_removal(cluster, link) || peers_report_removal(cluster, link, round).await {
                return;
            }
        }
    })
}

async fn is_removed(cluster: &ClusterGroup, link: &dyn Link, regions: &RegionLinks, round: usize) -> bool {
    if has_applied_removal(cluster, link) {
        return true;
    }
    // A region that was declared lost may return with a quorum of the former voters, so a leader proves nothing.
    // A region that responds to this node's probes still admits it, so a healthy cluster needs no dial.
    let unreachable = regions.unreachable();
    let remote: Vec<NodeId> = cluster
        .read(|state| unreachable.iter().flat_map(|region| state.node_ids_of_region(region)).collect());
    if any_reports_removal(link, &rotate(&remote, round, 1)).await {
        return true;
    }
    // Peers disconnect a node when they apply its removal, so the node rarely receives that log entry.
    // A recent heartbeat avoids the read, which costs the leader a round trip to its quorum.
    if cluster.had_contact_within(RECENT_CONTACT) || cluster.linearize_promptly().await.is_ok() {
        return false;
    }
    peers_report_removal(cluster, link, round).await
}

fn has_applied_removal(cluster: &ClusterGroup, link: &dyn Link) -> bool {
    cluster.read(|state| state.removed_nodes.contains_key(&link.local_node()))
}

async fn peers_report_removal(cluster: &ClusterGroup, link: &dyn Link, round: usize) -> bool {
    let me = link.local_node();
    let peers: Vec<NodeId> =
        cluster.read(|state| state.nodes.keys().copied().filter(|peer| *peer != me).collect());
    any_reports_removal(link, &rotate(&peers, round, PEERS_PER_CHECK)).await
}

/// Returns up to `count` peers, so that successive rounds cover all of them.
fn rotate(peers: &[NodeId], round: usize, count: usize) -> Vec<NodeId> {
    let offset = (round * count) % peers.len().max(1);
    peers.iter().copied().cycle().skip(offset).take(count.min(peers.len())).collect()
}

pub(super) async fn any_reports_removal(link: &dyn Link, peers: &[NodeId]) -> bool {
    let dials = join_all(peers.iter().map(|peer| link.open(*peer, StreamHeader::Status, DIAL_TIMEOUT))).await;
    dials.iter().any(|dial| matches!(dial, Err(LinkError::Refused { kind: RefusalKind::Removed, .. })))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn successive_rounds_ask_every_peer() {
        let peers = [1, 2, 3].map(NodeId);

        assert_eq!([0, 1, 2].map(|round| rotate(&peers, round, 1)[0]), peers);
        assert_eq!(rotate(&peers, 1, 5), [3, 1, 2].map(NodeId));
        assert!(rotate(&[], 7, 1).is_empty());
    }
}
