//! The cluster, with its regions, nodes and backups.

pub(super) mod backup;
pub(super) mod cluster;
pub(super) mod cluster_config;
pub(super) mod cluster_domain;
pub(super) mod credentials;
pub(super) mod regions;
pub(super) mod runners;
mod warnings;
