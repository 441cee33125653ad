//! The parts in which indexed layers move between runtimes. See `docs/internals/lazy-images.md`.

use atoll_api::ids::SandboxId;
use serde::{Deserialize, Serialize};

use crate::image::Layer;

/// Maximum number of objects in one [`LayerPart::Objects`].
pub const OBJECTS_PER_PART_MAX: usize = 4096;

/// Identifies an *object*, the content of a regular file, within one layer. Distinct contents are numbered
/// in the order of the layer's tar, so the number is the same on every node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ObjectId(pub u32);

/// Nodes of different versions exchange parts, so a change to a format needs a new variant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum LayerPart {
    /// The original blob, which completes the layer. It cannot be exported.
    Blob,
    /// The metadata, which is enough to start a sandbox, and the objects to prefetch.
    Index,
    /// The concatenated objects, compressed with zstd.
    Objects(Vec<ObjectId>),
}

/// An event in a sandbox whose image is not completely on this node.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LayerEvent {
    /// A sandbox has started from an incomplete layer.
    Mounted,
    /// A process is waiting for an object. The event repeats until the wait ends.
    Miss { layer: Layer, object: ObjectId },
    /// An object did not arrive in time, and a process received an I/O error.
    TimedOut { sandbox_id: SandboxId, layer: Layer },
}
