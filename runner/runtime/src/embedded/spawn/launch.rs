//! Selects the steps of the init process that differ between kernels.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;

use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::VolumeMount;
use serde::{Deserialize, Serialize};

use super::init::gvisor::{self, GvisorCommand};
use super::init::pseudo_fs::PseudoMounts;
use super::init::{self, Fault, Step, root, vm};
use super::messages::StartRequest;
use crate::embedded::isolation::cgroup::Limits;
use crate::embedded::isolation::seccomp::Filters;
use crate::embedded::sandbox::record::{BinaryVersions, StartMode};

/// What a sandbox's init process executes. The zygote may be one release apart from the runner, so the encoding
/// must not change.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Launch {
    /// The daemon itself, on the host's kernel.
    Daemon,
    /// `runsc`, which then starts the daemon.
    Gvisor(GvisorCommand),
    /// The script that runs QEMU.
    Vm { vm: () },
}

/// What `Kernel::prepare_launch` needs to know about a run.
pub(crate) struct LaunchPlan<'a> {
    /// Comes from `Kernel::programs`.
    pub(crate) programs: Option<&'a BinaryVersions>,
    pub(crate) spec: &'a RunnerSpec,
    pub(crate) limits: Limits,
    /// Whether the runner pins sandboxes to host CPUs.
    pub(crate) pins_cpus: bool,
    pub(crate) address: Option<Ipv4Addr>,
    pub(crate) gateway: Ipv4Addr,
    /// Includes buckets.
    pub(crate) volumes: &'a [VolumeMount],
    pub(crate) root: &'a OwnedFd,
    pub(crate) mode: StartMode,
}

impl Launch {
    /// Pivots the init process into its final root. `mounts` come from `Kernel::prepare_launch`.
    pub(crate) fn enter_root(
        &self,
        root: &OwnedFd,
        etc: &OwnedFd,
        volumes: &[(&str, OwnedFd)],
        mounts: &[OwnedFd],
        pseudo_mounts: &PseudoMounts,
        shared_memory_bytes: u64,
    ) -> Result<(), Fault> {
        match (self, mounts) {
            (Launch::Daemon, []) => root::enter_root(root, etc, pseudo_mounts, shared_memory_bytes),
            (Launch::Gvisor(command), [binaries]) => {
                gvisor::enter_root(root, binaries, etc, volumes, pseudo_mounts, &command.spec)
            }
            (Launch::Vm { .. }, [vmm_root, components]) => {
                vm::enter_root(root, [vmm_root, components], etc, pseudo_mounts)
            }
            _ => Err("their number is wrong").step("use the kernel's mounts"),
        }
    }

    /// Drops the init process's privileges and replaces the process. Returns only on failure.
    pub(crate) fn exec(&self, request: &StartRequest, filters: &Filters) -> Result<Infallible, Fault> {
        match self {
            Launch::Daemon => init::exec_daemon(request, filters),
            Launch::Gvisor(command) => gvisor::exec(command, filters),
            Launch::Vm { .. } => vm::exec(request, filters),
        }
    }
}
