//! Runs sandboxes without a container engine, directly with namespaces, overlayfs, cgroups and seccomp.
//! Requires Linux 5.19 and root.
//!
//! ```text
//!  create   takes an empty disk of the requested size, or copies a formatted one     storage
//!  start    ── claims a parked init: namespaces, ids, cgroups, network               spawn, network
//!           ── mounts the image's layers and the disk as an idmapped overlay         storage
//!           ── the init pivots into it, drops its privileges and execs the daemon    spawn, isolation
//!  stop     ── signals the init process; the kernel kills all others with it
//! ```
//!
//! On gVisor the init executes `runsc`, and for a virtual machine a script that runs QEMU. These then start the
//! daemon. The modules `kernels` and `spawn::launch` hide the differences.
//!
//! Sandboxes keep running when the runner exits. The next runner adopts them from their records on disk.
//!
//! # Module order
//!
//! A module may use only the modules on the lines below its own. A unit test checks the sources against this list.
//!
//! - `runtime`: the implementation of [`crate::Runtime`]
//! - `standby`: gVisor instances that boot ahead of time
//! - `start`: the steps that start a sandbox
//! - `saved_memory`: suspending and restoring a sandbox
//! - `context`: the resources that all sandboxes share
//! - `migrate`: updating the files of earlier releases
//! - `config`, `kernels`: the settings, and the choice of a kernel
//! - `buckets`, `gvisor`, `vm`: bucket mounts, and the kernels other than the host's
//! - `cpu`, `pressure`, `spawn`: sharing the host among sandboxes, and creating their init processes
//! - `sandbox`: the state of one sandbox
//! - `network`, `storage`: network devices, firewall rules, image layers and disks
//! - `isolation`: cgroups, capabilities and seccomp filters
//! - `admission`, `channel`, `daemon_binary`, `private_dir`, `sys`: helpers

pub mod buckets;
pub mod gvisor;
pub mod network;
pub mod vm;

mod admission;
mod channel;
mod config;
mod context;
mod cpu;
mod daemon_binary;
mod isolation;
mod kernels;
mod migrate;
mod pressure;
mod private_dir;
mod runtime;
mod sandbox;
mod saved_memory;
mod spawn;
mod standby;
mod start;
mod storage;
mod sys;

#[cfg(test)]
mod tests;

pub use config::EmbeddedConfig;
pub use isolation::cgroup::prepare_cgroup_parent;
pub use runtime::EmbeddedRuntime;
pub use sandbox::timings::StartTimings;
pub use spawn::zygote;
pub use storage::{gate, layers};
