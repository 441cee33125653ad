//! Snapshots, and the builds, pushes and registries that supply their images.

pub(super) mod build_logs;
pub(super) mod object_storage;
pub(super) mod push_access;
pub(crate) mod registries;
pub(crate) mod snapshots;
