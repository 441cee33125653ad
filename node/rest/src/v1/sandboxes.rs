//! Sandboxes and their disks, networking, services and warm pools.

pub(super) mod checkpoints;
pub(crate) mod create;
pub(super) mod diffs;
pub(super) mod disk;
pub(super) mod domains;
pub(super) mod egress;
pub(super) mod listing;
pub(super) mod metrics;
pub(super) mod rule_sets;
pub(super) mod sandbox;
pub(super) mod sandbox_services;
pub(super) mod ssh_tokens;
pub(super) mod warm_pools;
