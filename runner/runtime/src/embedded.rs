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
pub mod network;

mod admission;
mod context;
mod isolation;
mod kernel;
mod keyed_mutex;
mod runtime;
mod sandbox;
mod spawn;
mod storage;
mod sys;

pub use isolation::cgroup::migration::make_place;
pub use runtime::{EmbeddedConfig, EmbeddedRuntime};
pub use sandbox::timings::StartTimings;
pub use spawn::zygote;
pub use storage::layers;
