//! Asks a node which images it stores.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use atoll_api::ids::NodeId;
use atoll_images::store::NameRecord;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call};
use atoll_runtime::Digest;
use tracing::debug;

use super::objects::Object;
use crate::blobs::{BlobRequest, BlobResponse};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Keeps a request below the message limit of `Blob` streams.
const MANIFESTS_PER_REQUEST: usize = 500;

/// The part of a node's store that a survey has asked about.
#[derive(Debug, Default)]
pub(crate) struct Inventory {
    pub(super) tags: BTreeMap<String, NameRecord>,
    pub(crate) manifests: BTreeSet<Digest>,
}

impl Inventory {
    pub(super) fn contains(&self, object: &Object) -> bool {
        self.manifests.contains(&object.manifest)
            && object.tag().is_none_or(|tag| self.tags.get(&tag.name) == Some(tag))
    }

    /// Starts an inventory with the node's tags. Returns `None` if the node does not respond.
    pub(super) async fn fetch_tags(link: &dyn Link, node_id: NodeId) -> Option<Inventory> {
        let BlobResponse::NameRecords(tags) = request(link, node_id, BlobRequest::Tags).await? else {
            return None;
        };
        let tags = tags.into_iter().map(|tag| (tag.name.clone(), tag)).collect();
        Some(Inventory { tags, manifests: BTreeSet::new() })
    }

    /// Adds the objects that the node has completely. Returns `None` if the node does not respond.
    pub(crate) async fn with_objects(
        mut self,
        link: &dyn Link,
        node_id: NodeId,
        objects: &[Object],
    ) -> Option<Inventory> {
        for batch in objects.chunks(MANIFESTS_PER_REQUEST) {
            let manifests = batch.iter().map(|object| object.manifest).collect();
            let BlobResponse::Replicas(present) =
                request(link, node_id, BlobRequest::Replicas { manifests }).await?
            else {
                return None;
            };
            self.manifests.extend(present);
        }
        Some(self)
    }
}

async fn request(link: &dyn Link, node_id: NodeId, message: BlobRequest) -> Option<BlobResponse> {
    let response = call(link, node_id, StreamHeader::Blob, &message, REQUEST_TIMEOUT).await;
    response.inspect_err(|error| debug!(%node_id, %error, "inventory request failed")).ok()
}
