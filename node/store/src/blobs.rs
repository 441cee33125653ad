//! The protocol by which nodes fetch image blobs and name records from each other.
//!
//! To fetch a blob, a node sends `Blob`, receives an `Offer`, accepts it with [`AcceptOffer`] and then reads
//! the bytes. Offers are cheap, so the node accepts the first and drops the rest.
//!
//! To resolve a name, a node queries all peers and uses the latest record. New records are broadcast with
//! `Announce`.
//!
//! Each stream carries one request.

mod access;
mod peers;
mod reader;
mod serve;
#[cfg(test)]
mod tests;

use atoll_api::ids::{ImageRef, NodeId, OrganizationId, RegionName};
use atoll_consensus::ClusterGroup;
use atoll_images::store::NameRecord;
use atoll_runtime::{Digest, Layer, LayerPart};
use serde::{Deserialize, Serialize};

use crate::layers::WarmState;

pub use access::BlobAccess;
pub use peers::{Offer, PeerStores, UnreachablePeers};
pub use serve::BlobServer;

/// Size limit for requests, and for responses that are not lists.
const MAX_MESSAGE_BYTES: usize = 64 * 1024;
/// Maximum number of name records in one response.
const MAX_NAME_RECORDS: usize = 20_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobRequest {
    /// Requests a blob. The response is `Offer`, `Nothing` or `Busy`. After an offer, the holder waits for an
    /// [`AcceptOffer`] before sending the bytes.
    Blob { digest: Digest },
    /// Requests the record of a name, including a tombstone. The response is `NameRecords`, with at most one
    /// record.
    #[serde(rename = "Word")]
    NameRecord { name: String },
    /// Requests the records of names that start with `prefix`. The response is `NameRecords`.
    #[serde(rename = "Words")]
    NameRecords { prefix: String },
    /// Asks whether the receiver has an image of the organization that references the digest. The response is
    /// `HasAccess`.
    #[serde(rename = "Reaches")]
    HasAccess { organization_id: OrganizationId, digest: Digest },
    /// Announces a new name record. The response is `Nothing`.
    Announce(NameRecord),
    /// Requests the records of all pushed tags. The response is `NameRecords`.
    Tags,
    /// Asks which of these images the receiver has completely. The response is `Replicas`.
    Replicas { manifests: Vec<Digest> },
    /// Like `Blob`, for a part of an indexed layer. The offer has no length, and a transfer cannot resume.
    LayerPart { layer: Layer, part: LayerPart },
    /// Asks whether the receiver's runtime can mount these layers. The response is `HasLayers`.
    HasLayers { layers: Vec<Layer> },
    /// Makes the receiver fetch a whole image for its runtime. The response is `Warm`.
    Warm { reference: ImageRef },
    /// Requests the manifests that the sandboxes of the receiver's region were created from. The response is `Digests`.
    SandboxImages,
    /// Asks which of these blobs a registry has recently served to the receiver. The response is `Digests`.
    Served { host: String, blobs: Vec<Digest> },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum BlobResponse {
    Offer {
        bytes: u64,
    },
    /// The node has the blob but is at its transfer limit.
    Busy,
    Nothing,
    #[serde(rename = "Words")]
    NameRecords(Vec<NameRecord>),
    #[serde(rename = "Reaches")]
    HasAccess(bool),
    Replicas(Vec<Digest>),
    HasLayers(bool),
    Warm(WarmState),
    Digests(Vec<Digest>),
}

/// Accepts an offer, starting at byte offset `from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptOffer {
    pub from: u64,
}

/// Returns a function that lists the other nodes, with those in this node's region first.
pub fn peer_lister(cluster: ClusterGroup, home: RegionName, me: NodeId) -> impl Fn() -> Vec<NodeId> {
    move || {
        cluster.read(|state| {
            let others = state.nodes.iter().filter(|(node_id, _)| **node_id != me);
            let (mut near, far): (Vec<_>, Vec<_>) = others.partition(|(_, node)| node.region == home);
            near.extend(far);
            near.into_iter().map(|(node_id, _)| *node_id).collect()
        })
    }
}

/// The prefix of the names of an organization's images.
pub fn name_prefix(organization_id: OrganizationId) -> String {
    format!("{}/{organization_id}/", atoll_images::store::LOCAL_HOST)
}
