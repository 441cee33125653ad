//! Disks and their copies: captures, checkpoints, forks, failover and volumes.

pub(super) mod bucket;
pub(super) mod capture;
pub(super) mod eviction;
pub(super) mod failover;
pub(super) mod fork_batch;
pub(super) mod history;
pub(super) mod history_size;
pub(super) mod superseded;
pub(super) mod suspension;
pub(super) mod volume_versions;
pub(super) mod volumes;
