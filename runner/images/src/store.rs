//! The node's OCI image store: content-addressed blobs, names for manifests, and fetching of missing content.
//! It needs no privileges and never unpacks a layer.
//!
//! ```text
//! <dir>/blobs/sha256/<hex>     complete blob, verified against its digest
//! <dir>/names/<hex>            one name as JSON, with its target and origin
//! <dir>/collected/<hex>        a removed blob whose layer the runtime may still have
//! <dir>/ingest/                writes in progress; <hex>.partial is a resumable download
//! ```
//!
//! Lookup order: local blobs, seeds (read-only OCI layouts on this machine), other nodes, mirrors, then the
//! registry. Content that no registry has is looked up in the replica bucket.

mod access;
mod archive;
mod artifact;
mod blobs;
mod collect;
mod collected;
mod commit;
mod error;
mod handle;
mod hasher;
mod host_policy;
mod in_use;
mod integrity;
mod layout;
mod manifest;
mod names;
mod naming;
mod peers;
mod progress;
mod proof;
mod prune;
mod reference;
mod registry;
mod release;
mod replica;
mod unnamed;

pub use access::{Credentials, CredentialsFile, KnownCredentials, Mirror, Mirrors, Registries};
pub use archive::Imported;
pub use artifact::Artifact;
pub use blobs::BlobWriter;
pub use collect::GcStats;
pub use commit::ConfigChange;
pub use error::StoreError;
pub use handle::pull::PulledImage;
pub use handle::{LayerIndexer, Store, StoreConfig};
pub use host_policy::HostPolicy;
pub use in_use::InUseGuard;
pub use integrity::BlobVerifier;
pub use manifest::{Descriptor, Kind as ManifestKind, Manifest, ManifestOrIndex};
pub use names::{NameRecord, Origin};
pub use peers::{PeerBlob, Peers};
pub use progress::Progress;
pub use reference::{LOCAL_HOST, Reference, Version};

/// Maximum manifest size. Registries have the same limit.
pub const MANIFEST_BYTES_MAX: u64 = 4 << 20;
/// Maximum size of an image configuration.
pub const CONFIG_BYTES_MAX: u64 = 4 << 20;
/// Maximum stored size of a layer.
pub const BLOB_BYTES_MAX: u64 = 64 << 30;

#[cfg(test)]
mod tests;
