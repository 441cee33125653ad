//! Membership checks of a starting node: whether it was removed, and whether its region's Raft group still exists.

use std::time::Duration;

use anyhow::{Result, anyhow, bail};
use atoll_api::ids::{NodeId, RegionName};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState};
use atoll_consensus::{ClusterGroup, RegionGroup};
use atoll_mesh::link::{Link, LinkError, RefusalKind};
use atoll_mesh::stream::StreamHeader;
use futures_util::future::{BoxFuture, join_all};
use tracing::debug;

use super::removal::{Removed, any_reports_removal};

pub const RESET_HINT: &str = "run `atoll node reset` on this machine, then join again";

const REGION_POLL_INTERVAL: Duration = Duration::from_millis(20);
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_secs(5);
const DIAL_TIMEOUT: Duration = Duration::from_secs(2);
/// A peer whose replica lags behind a join also refuses the new node, but only briefly.
const MAX_REFUSED_ROUNDS: u32 = 3;

/// Completes only if this node is no longer a member. A node that was offline during its removal never receives that
/// log entry, so this also asks the peers.
pub fn detect_removal<'a>(
    cluster: &'a ClusterGroup,
    link: &'a dyn Link,
    seeds: &'a [NodeId],
) -> BoxFuture<'a, anyhow::Error> {
    Box::pin(async move {
        let me = link.local_node();
        let mut refused_rounds = 0;
        while refused_rounds < MAX_REFUSED_ROUNDS {
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
            if cluster.read(|state| state.removed_nodes.contains_key(&me)) {
                return anyhow::Error::new(Removed);
            }
            let peers: Vec<NodeId> = cluster
                .read(|state| state.nodes.keys().chain(seeds).copied().filter(|peer| *peer != me).collect());
            // Nodes that were removed together still accept each other.
            if any_reports_removal(link, &peers).await {
                return anyhow::Error::new(Removed);
            }
            refused_rounds = if is_refused(link, &peers).await { refused_rounds + 1 } else { 0 };
        }
        anyhow!(
            "the other nodes reject this node as a non-member. If `atoll cluster status` no longer lists it, {RESET_HINT}"
        )
    })
}

async fn is_refused(link: &dyn Link, peers: &[NodeId]) -> bool {
    let dials = join_all(peers.iter().map(|peer| link.open(*peer, StreamHeader::Status, DIAL_TIMEOUT))).await;
    dials.iter().all(Result::is_err)
        && dials.iter().any(|dial| {
            matches!(
                dial,
                Err(LinkError::Refused { kind: RefusalKind::NotAMember | RefusalKind::Removed, .. })
            )
        })
}

/// Waits until a joining node is in its region's Raft group, or is the node that creates that group.
pub fn wait_for_region<'a>(
    cluster: &'a ClusterGroup,
    region: &'a RegionGroup,
    name: &'a RegionName,
    me: NodeId,
) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let bootstraps =
            |state: &ClusterState| state.regions.get(name).is_some_and(|it| it.bootstrap_node == me);
        while !cluster.read(bootstraps) && region.status().voters.is_empty() {
            // A stale replica may not show that another node has started, or that this node has reset the region.
            let is_orphaned = || cluster.read(|state| is_orphaned(state, name));
            if is_orphaned() && cluster.linearize().await.is_ok() && is_orphaned() {
                reset_region(cluster, name, me).await?;
            }
            tokio::time::sleep(REGION_POLL_INTERVAL).await;
        }
        Ok(())
    })
}

/// Returns whether every node that could vote in the region's Raft group has been removed.
fn is_orphaned(state: &ClusterState, name: &RegionName) -> bool {
    state.regions.get(name).is_some_and(|region| !state.nodes.contains_key(&region.bootstrap_node))
        && state.nodes.values().filter(|node| node.region == *name).all(|node| node.is_joining)
}

async fn reset_region(cluster: &ClusterGroup, name: &RegionName, me: NodeId) -> Result<()> {
    // Another node may hold part of the previous group's log, which must not mix with a new log.
    let others: Vec<String> = cluster.read(|state| {
        state.node_ids_of_region(name).filter(|node| *node != me).map(|node| state.node_name(node)).collect()
    });
    if !others.is_empty() {
        bail!(
            "region {name} has no voter left. To bootstrap it on this node, remove {} with `atoll cluster remove-node --force`",
            others.join(", ")
        );
    }
    if let Err(error) = cluster.propose(ClusterCommand::ResetRegion { node_id: me, now_ms: now_ms() }).await {
        debug!(%error, "cannot reset the region yet");
    }
    Ok(())
}
