//! Limits how long a restarting node waits for the cluster to commit its announcement.
//!
//! The commit proves that the node is still a member, and that it knows the current keys. A region that is cut off must
//! start without that proof.

use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName};
use atoll_consensus::ClusterGroup;
use atoll_mesh::link::{Link, LinkError, RefusalKind};
use atoll_mesh::stream::StreamHeader;
use futures_util::future::join_all;
use tokio::time::{Instant, sleep_until};

/// The duration of one round of dials, and so the shortest wait.
const ROUND_DURATION: Duration = Duration::from_secs(1);
/// The wait while all regions are reachable. It outlasts an election.
const CONNECTED_WAIT: Duration = Duration::from_secs(10);
const DIALS_PER_REGION: usize = 5;

/// The outcomes of dialing the nodes of one region.
type Dials = Vec<Result<(), LinkError>>;

/// Completes when the node should start without its announcement.
pub(crate) async fn deadline(cluster: &ClusterGroup, link: &dyn Link, home: &RegionName) {
    let started_at = Instant::now();
    loop {
        let round_ends_at = Instant::now() + ROUND_DURATION;
        let regions: Vec<Vec<NodeId>> = cluster.read(|state| {
            let others = state.active_regions().filter(|region| *region != home);
            others.map(|region| state.node_ids_of_region(region).take(DIALS_PER_REGION).collect()).collect()
        });
        let dials = join_all(regions.into_iter().map(|nodes| dial_all(link, nodes))).await;
        sleep_until(round_ends_at).await;
        if may_start(&dials, started_at.elapsed()) {
            return;
        }
    }
}

async fn dial_all(link: &dyn Link, nodes: Vec<NodeId>) -> Dials {
    let streams =
        join_all(nodes.into_iter().map(|node| link.open(node, StreamHeader::Status, ROUND_DURATION))).await;
    streams.into_iter().map(|stream| stream.map(drop)).collect()
}

fn may_start(other_regions: &[Dials], waited: Duration) -> bool {
    let is_refused = other_regions.iter().flatten().any(|dial| {
        matches!(dial, Err(LinkError::Refused { kind: RefusalKind::NotAMember | RefusalKind::Removed, .. }))
    });
    let is_partitioned = other_regions.iter().any(|dials| dials.iter().all(Result::is_err));
    // A cluster with one region has no other region to be cut off from.
    !other_regions.is_empty() && !is_refused && (is_partitioned || waited >= CONNECTED_WAIT)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PEER: NodeId = NodeId(2);

    #[test]
    fn only_an_unreachable_region_shortens_the_wait() {
        let connected: Dials = vec![Err(LinkError::TimedOut(PEER)), Ok(())];

        assert!(may_start(&[connected.clone(), vec![Err(LinkError::TimedOut(PEER))]], ROUND_DURATION));
        assert!(!may_start(std::slice::from_ref(&connected), ROUND_DURATION));
        assert!(may_start(&[connected], CONNECTED_WAIT));
        assert!(!may_start(&[], CONNECTED_WAIT));
    }

    #[test]
    fn a_node_that_another_region_refuses_never_starts() {
        let refusal = LinkError::Refused { peer: PEER, kind: RefusalKind::Removed, cause: String::new() };

        assert!(!may_start(&[vec![Err(refusal)], vec![Err(LinkError::TimedOut(PEER))]], CONNECTED_WAIT));
    }
}
