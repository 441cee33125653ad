//! Sandbox storage: image layers, writable disks, volumes and mounts.

pub(crate) mod change_journal;
pub(crate) mod disk;
pub(crate) mod disk_pool;
pub(crate) mod disk_queue;
mod event_sender;
pub mod gate;
pub(crate) mod layer_stream;
pub mod layers;
pub(crate) mod mounts;
mod superblock;
pub(crate) mod trim;
pub(crate) mod volumes;
pub(crate) mod write_counter;
pub(crate) mod write_tracking;

#[cfg(test)]
pub(crate) mod test_mount;
