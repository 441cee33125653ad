//! Runs sandboxes without a container engine, directly with namespaces, overlayfs, control groups and seccomp. Needs
//! Linux 5.19 and root.
//!
//! ```text
//!  create   takes an empty disk of the requested size, or copies a formatted one        blanks, disk
//!  start    ── claims a parked init: namespaces, ids, control groups, network           zygote, maker, pool
//!           ── stacks the image's layers and the disk, ids shifted                      mounts, layers
//!           ── the init moves in, drops its privileges, execs the daemon                init, capabilities, seccomp
//!  stop     ── signals its first process; the kernel ends all others with it
//! ```
//! A sandbox with a kernel of its own has another program between its first process and the daemon: see `gvisor`.
//!
//! Sandboxes keep running when this process ends. The next one adopts them from the records on disk.

pub mod buckets;
pub mod gvisor;
pub mod layers;
pub mod network;
pub mod zygote;

mod blanks;
mod capabilities;
mod cgroup;
mod channel;
mod checkpoints;
mod commit;
mod disk;
mod home;
mod init;
mod live;
pub(crate) mod machine_files;
mod maker;
mod memory;
mod messages;
mod mounts;
mod node_files;
mod pool;
mod pressure;
mod reclaim;
mod record;
mod room;
mod runtime;
mod sandbox;
mod seccomp;
mod start;
mod sys;
mod timings;
mod turns;
mod volumes;
mod words;

pub use cgroup::moving::make_place;
pub use runtime::{EmbeddedConfig, EmbeddedRuntime};
pub use timings::StartTimings;
