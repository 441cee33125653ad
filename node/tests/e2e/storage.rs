//! Tests sandbox disks, checkpoints and volumes, and their durability.

pub mod backups;
pub mod bucket;
pub mod buckets;
pub mod checkpoints;
pub mod databases;
pub mod disks;
pub mod durability;
pub mod node_disk;
pub mod volumes;
