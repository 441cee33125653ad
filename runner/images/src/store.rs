//! The node's store of OCI images: blobs by their digest, names of manifests, and the sources of what is missing. Needs
//! no privileges, and never unpacks a layer.
//!
//! ```text
//! <dir>/blobs/sha256/<hex>     complete, and checked against its name
//! <dir>/names/<hex>            one name, as JSON: what it stands for and where that came from
//! <dir>/ingest/                being written; <hex>.partial is a download that can go on
//! ```
//!
//! Lookup order: own blobs, seeds (OCI layouts on this machine, read only), other nodes, mirrors, the registry. What no registry has is looked for
//! where the nodes keep further copies.

mod access;
mod archive;
mod artifact;
mod blobs;
mod collect;
mod commit;
mod damage;
mod error;
mod fetch;
mod in_use;
mod layout;
mod manifest;
mod names;
mod naming;
mod proof;
mod reach;
mod reference;
mod registry;
mod replica;
mod unnamed;

pub use access::{Credentials, KnownCredentials, Mirror, Mirrors, Registries};
pub use archive::Imported;
pub use artifact::Artifact;
pub use blobs::BlobWriter;
pub use collect::Collected;
pub use commit::ConfigChange;
pub use damage::BlobCheck;
pub use error::StoreError;
pub use fetch::{PeerBlob, Peers, Progress, Pulled, Store, StoreConfig};
pub use in_use::InUse;
pub use manifest::{Descriptor, Kind as ManifestKind, Manifest, Parsed};
pub use names::{Named, Origin};
pub use reach::Reach;
pub(crate) use reach::Resolver;
pub use reference::{LOCAL_HOST, Reference, Version};

/// Per manifest. Registries have the same limit.
pub const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Per image configuration.
pub const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// Per layer, as stored.
pub const BLOB_BYTES_MAX: u64 = 64 << 30;

#[cfg(test)]
mod tests;
