//! Finds the nodes that have an image, for placement. A create never waits for this: it uses the last known
//! holders, and refreshes them in the background.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::{ImageRef, NodeId, RegionName};
use atoll_consensus::state::cluster::SnapshotRecord;
use atoll_consensus::state::region::NodeHealth;
use parking_lot::Mutex;
use rand::seq::IndexedRandom;

use super::LayerCache;
use crate::blobs::{BlobRequest, BlobResponse};
use crate::catalogue::expected_worker;

/// Fetching a smaller image costs less than forwarding the sandbox's traffic to another node.
const IMAGE_BYTES_MIN: u64 = 8 << 20;
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const QUERY_TIMEOUT: Duration = Duration::from_secs(4);
const MAX_IMAGES: usize = 10_000;

/// The holders of each image, and the time of the last refresh.
#[derive(Default)]
pub(super) struct Holders(Mutex<HashMap<ImageRef, (Vec<NodeId>, Instant)>>);

impl Holders {
    /// Returns the holders, or `guess` for an unknown image, and whether the caller must refresh them.
    fn get(&self, image: &ImageRef, guess: NodeId, now: Instant) -> (Vec<NodeId>, bool) {
        let mut images = self.0.lock();
        let holders = match images.get(image) {
            Some((holders, at)) if now.duration_since(*at) < REFRESH_INTERVAL => {
                return (holders.clone(), false);
            }
            Some((holders, _)) => holders.clone(),
            None => vec![guess],
        };
        if images.len() >= MAX_IMAGES {
            images.clear();
        }
        images.insert(image.to_owned(), (holders.clone(), now));
        (holders, true)
    }

    fn set(&self, image: &ImageRef, found: Vec<NodeId>) {
        if let Some((holders, _)) = self.0.lock().get_mut(image) {
            *holders = found;
        }
    }
}

impl LayerCache {
    /// Returns the node that placement should prefer: this node, unless only others have the snapshot's image or
    /// another is about to build it.
    pub fn preferred_node(self: &Arc<Self>, snapshot: &SnapshotRecord, region: &RegionName) -> NodeId {
        let me = self.node.me;
        let worker = self
            .node
            .cluster
            .read(|cluster| self.node.region.read(|state| expected_worker(snapshot, region, cluster, state)));
        if let Some(worker) = worker {
            return worker;
        }
        let mut holders = self.image_holders(snapshot, region);
        if holders.is_empty() || holders.contains(&me) {
            return me;
        }
        self.node.region.read(|state| {
            holders.retain(|holder| {
                state.nodes.get(holder).is_some_and(|node| node.health == NodeHealth::Ready)
            });
        });
        holders.choose(&mut rand::rng()).copied().unwrap_or(me)
    }

    /// Returns the last known nodes that have the snapshot's image, or none if the image is too small to matter.
    /// It locks no Raft state, so a planner may call it.
    pub fn image_holders(self: &Arc<Self>, snapshot: &SnapshotRecord, region: &RegionName) -> Vec<NodeId> {
        let is_large = snapshot.size_bytes >= Some(IMAGE_BYTES_MIN);
        let Some(worker) = snapshot.worker.filter(|_| is_large) else {
            return Vec::new();
        };
        let (holders, is_stale) = self.holders.get(&snapshot.image, worker, Instant::now());
        if is_stale {
            self.spawn(Box::pin(self.clone().refresh_holders(snapshot.image.clone(), region.clone())));
        }
        holders
    }

    async fn refresh_holders(self: Arc<Self>, reference: ImageRef, region: RegionName) {
        let Ok(Ok(image)) = tokio::time::timeout(QUERY_TIMEOUT, self.node.source.resolve(&reference)).await
        else {
            return;
        };
        let request = BlobRequest::HasLayers { layers: image.layers };
        let responses = self.node.peers.query(self.schedulable_nodes(&region), &request, QUERY_TIMEOUT).await;
        let holders = responses
            .into_iter()
            .filter(|(_, response)| matches!(response, Ok(BlobResponse::HasLayers(true))));
        self.holders.set(&reference, holders.map(|(node_id, _)| node_id).collect());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_caller_per_interval_refreshes_while_all_use_the_last_result() {
        let (holders, now, [worker, other]) = (Holders::default(), Instant::now(), [1, 2].map(NodeId));
        let image = ImageRef::from("image");

        assert_eq!(holders.get(&image, worker, now), (vec![worker], true));
        assert_eq!(holders.get(&image, worker, now), (vec![worker], false));
        holders.set(&image, vec![other]);
        assert_eq!(holders.get(&image, worker, now + REFRESH_INTERVAL), (vec![other], true));
        assert_eq!(holders.get(&image, worker, now + REFRESH_INTERVAL), (vec![other], false));
    }
}
