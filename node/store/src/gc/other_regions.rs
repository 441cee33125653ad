//! Finds the images of other regions' sandboxes. Such a sandbox may not have fetched its image from this region yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName};
use atoll_consensus::group::{ClusterGroup, GroupError, RegionGroup};
use atoll_runtime::Digest;
use futures_util::future::join_all;

use crate::blobs::{BlobRequest, BlobResponse, PeerStores};
use crate::retention::manifest_of;

const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
/// How many nodes of a region are tried.
const ATTEMPTS_MAX: usize = 3;

/// Returns the manifests that other regions' sandboxes were created from, or `None` if a region does not respond.
pub(super) async fn images(
    cluster: &ClusterGroup,
    peers: &PeerStores,
    home: &RegionName,
) -> Option<BTreeSet<Digest>> {
    let mut regions: BTreeMap<RegionName, Vec<NodeId>> = BTreeMap::new();
    cluster.read(|state| {
        for (node_id, node) in state.nodes.iter().filter(|(_, node)| node.region != *home) {
            regions.entry(node.region.clone()).or_default().push(*node_id);
        }
    });
    if !regions.is_empty() && !cluster.is_upgraded() {
        return None;
    }
    let responses = join_all(regions.into_values().map(|nodes| query_region(peers, nodes))).await;
    Some(responses.into_iter().collect::<Option<Vec<_>>>()?.into_iter().flatten().collect())
}

async fn query_region(peers: &PeerStores, nodes: Vec<NodeId>) -> Option<Vec<Digest>> {
    for node_id in nodes.into_iter().take(ATTEMPTS_MAX) {
        let response = peers.query(vec![node_id], &BlobRequest::SandboxImages, QUERY_TIMEOUT).await.pop();
        if let Some((_, Ok(BlobResponse::Digests(manifests)))) = response {
            return Some(manifests);
        }
    }
    None
}

/// Responds to [`BlobRequest::SandboxImages`].
pub(crate) async fn sandbox_images(region: &RegionGroup) -> Result<Vec<Digest>, GroupError> {
    region.linearize().await?;
    Ok(region.read(|state| {
        let images: BTreeSet<_> = state.sandboxes.values().map(|sandbox| &sandbox.spec.image).collect();
        images.into_iter().filter_map(manifest_of).collect()
    }))
}
