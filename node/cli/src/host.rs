//! Commands that work on this machine: development clusters, checks, configuration files and disaster recovery.

pub(crate) mod base_snapshot;
pub mod config_file;
pub(crate) mod dev;
pub(crate) mod doctor;
mod host_ranges;
pub mod recover;
pub mod restore;
