//! Exchanges image blobs and name records between nodes: a node asks the others for what it lacks.
//!
//! ```text
//! asker ──Blob──▶ holder      asker ──Word──▶ everyone
//!       ◀─Offer──                   ◀─Words──     the latest counts
//!       ──Take───▶                  ──Announce──▶
//!       ◀─bytes───
//! ```
//!
//! Each stream carries one question. Offers are cheap: the asker takes one and drops the rest.

mod peers;
mod reach;
mod reader;
mod serve;
#[cfg(test)]
mod tests;

use atoll_api::ids::{NodeId, OrganizationId, RegionName};
use atoll_consensus::ClusterGroup;
use atoll_images::store::Named;
use atoll_runtime::Digest;
use serde::{Deserialize, Serialize};

pub use peers::{PeerStores, Silent};
pub use reach::Reach;
pub use serve::BlobServer;

/// For questions, and for answers that are not lists.
const MESSAGE_BYTES_MAX: usize = 64 * 1024;
/// Name records in one answer.
const WORDS_MAX: usize = 20_000;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Question {
    /// Answered with `Offer`, `Nothing` or `Busy`. After an offer, the holder sends the bytes once it gets a [`Take`].
    Blob { digest: Digest },
    /// The record of a name, also if the name was removed. Answered with `Words`, which has one record or none.
    Word { name: String },
    /// The records of names that begin with `prefix`. Answered with `Words`.
    Words { prefix: String },
    /// Whether the receiver knows an image of the organization that refers to the digest. Answered with `Reaches`.
    Reaches { organization_id: OrganizationId, digest: Digest },
    /// A new name record. Answered with `Nothing`.
    Announce(Named),
    /// Requests the records of all pushed tags. The response is `Words`.
    Tags,
    /// Asks which of these images the receiver has completely. The response is `Replicas`.
    Replicas { manifests: Vec<Digest> },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    Offer {
        bytes: u64,
    },
    /// The node has the blob, but is sending too many already.
    Busy,
    Nothing,
    Words(Vec<Named>),
    Reaches(bool),
    Replicas(Vec<Digest>),
}

/// Accepts an offer, from this byte on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Take {
    pub from: u64,
}

/// The other nodes, those of this node's own region first.
pub fn others(cluster: ClusterGroup, home: RegionName, me: NodeId) -> impl Fn() -> Vec<NodeId> {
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
pub fn names_of(organization_id: OrganizationId) -> String {
    format!("{}/{organization_id}/", atoll_images::store::LOCAL_HOST)
}
