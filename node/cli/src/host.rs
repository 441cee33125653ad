//! Commands that work on this machine: development clusters, checks, configuration files and disaster recovery.

pub mod addresses;
pub(crate) mod base_snapshot;
pub mod config_file;
mod deploy_scripts;
pub(crate) mod dev;
pub(crate) mod doctor;
pub mod enable;
pub(crate) mod gvisor;
mod host_ranges;
pub mod isolation;
pub mod new_region;
mod readiness;
pub mod recover;
pub(crate) mod reset;
pub mod restore;
pub(crate) mod support_bundle;
mod system_config;
mod systemd;
