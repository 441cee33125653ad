//! Tests images and snapshots: builds, pulls and the registry.

pub mod builds;
pub mod catalogue;
pub mod default_snapshot;
pub mod dockerfiles;
pub mod lazy_images;
pub mod registry;
pub mod toolchains;
