//! The kernels that this host offers, and the runner's steps that differ between them.
//!
//! The methods of [`Kernel`] in this module dispatch to [`gvisor`] and [`vm`]. [`Launch`] covers the steps that
//! differ in the sandbox's init process.

use std::os::fd::OwnedFd;
use std::path::Path;
use std::time::{Duration, Instant};

use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use rustix::process::Signal;

use super::gvisor::{self, Gvisor, GvisorConfig, Program};
use super::isolation::cgroup::Limits;
use super::sandbox::kernel::Kernel;
use super::sandbox::live::Live;
use super::sandbox::record::{BinaryVersions, NetworkMode, Record, StartMode};
use super::spawn::launch::{Launch, LaunchPlan};
use super::spawn::messages::StartRequest;
use super::storage::disk::fs_dir;
use super::sys;
use super::vm::{self, VmConfig};
use crate::runtime::{Exit, Finding, RuntimeError, host};

/// The highest priority, with the weight of 87 ordinary processes.
const DAEMON_NICE: i32 = -20;

/// The kernels that this host offers.
#[derive(Debug)]
pub(crate) struct Kernels {
    gvisor: Option<Gvisor>,
    vm: Option<VmConfig>,
}

impl Kernels {
    pub(crate) fn new(gvisor: Option<GvisorConfig>, vm: Option<VmConfig>, state_dir: &Path) -> Kernels {
        Kernels { gvisor: gvisor.map(|config| Gvisor::new(config, state_dir)), vm }
    }

    /// Chooses the kernel for a sandbox. Fails if this host lacks the one that the sandbox requires.
    pub(crate) fn select(&self, spec: &RunnerSpec) -> Result<Kernel, RuntimeError> {
        match spec.isolation {
            _ if self.vm.as_ref().is_some_and(|vm| vm.always) => Ok(Kernel::Vm),
            Isolation::Vm => self.require_vm().map(|_| Kernel::Vm),
            Isolation::SharedKernel if !self.gvisor().is_some_and(Gvisor::is_mandatory) => Ok(Kernel::Host),
            Isolation::SharedKernel | Isolation::Gvisor => self.require_gvisor().map(|_| Kernel::Gvisor),
        }
    }

    /// Reports the configured kernels that are unusable or limited.
    pub(crate) fn check(&self) -> Vec<Finding> {
        let findings = [self.gvisor().and_then(Gvisor::check), self.vm.as_ref().and_then(VmConfig::check)];
        findings.into_iter().flatten().collect()
    }

    /// Keeps the kernel binaries that these sandboxes need, and limits the disk space of all others. Blocking.
    pub(crate) fn retain_binaries(&self, records: &[Record]) {
        if let Some(Err(error)) = self.gvisor().map(|gvisor| gvisor.retain_builds(records)) {
            tracing::warn!(%error, "cannot update the copies of gVisor; will retry");
        }
    }

    /// The installed gVisor. It may be absent even though an adopted sandbox runs on gVisor.
    pub(crate) fn gvisor(&self) -> Option<&Gvisor> {
        self.gvisor.as_ref()
    }

    fn require_gvisor(&self) -> Result<&Gvisor, RuntimeError> {
        let missing = || RuntimeError::Host("this node has no gVisor (`atoll doctor` says more)".into());
        self.gvisor().ok_or_else(missing)
    }

    fn require_vm(&self) -> Result<&VmConfig, RuntimeError> {
        let missing = || {
            RuntimeError::Host("this node cannot run virtual machines: install the package atoll-vm".into())
        };
        self.vm.as_ref().ok_or_else(missing)
    }
}

impl Kernel {
    /// Returns the limits of the host's cgroup for a sandbox that has these limits.
    pub(crate) fn cgroup_limits(self, limits: Limits) -> Limits {
        match self {
            Kernel::Host => limits,
            Kernel::Gvisor => gvisor::headroom::cgroup_limits(limits),
            Kernel::Vm => vm::cgroup_limits(limits),
        }
    }

    /// Schedules the daemon's event loop ahead of the sandbox's other processes, so that it responds however many of
    /// them are runnable. The sandbox's share of the host does not change, because its cgroup determines that.
    pub(crate) fn prioritize_daemon(self, init_pid: i32) {
        if self.properties().daemon_is_init
            && let Err(error) = sys::set_nice_until_fork(init_pid, DAEMON_NICE)
        {
            tracing::debug!(%error, "cannot raise the daemon's priority without CAP_SYS_NICE");
        }
    }

    /// Chooses the binaries of a run, if its memory can be saved. A restore uses those that saved the memory.
    pub(crate) fn programs(
        self,
        kernels: &Kernels,
        daemon: &str,
        record: &Record,
        mode: StartMode,
    ) -> Result<Option<BinaryVersions>, RuntimeError> {
        match (self, record.saved_programs(mode)) {
            (Kernel::Host | Kernel::Vm, _) => Ok(None),
            (Kernel::Gvisor, Some(saved)) => Ok(Some(saved.clone())),
            (Kernel::Gvisor, None) => {
                let gvisor = kernels.require_gvisor()?;
                let release_id = gvisor.preferred_release_id().map_err(host("prepare gVisor's binaries"))?;
                let network = gvisor.network_mode(&release_id, &record.spec).map_err(host("start gVisor"))?;
                Ok(Some(BinaryVersions {
                    gvisor: release_id,
                    daemon: daemon.to_owned(),
                    can_fork: true,
                    network,
                }))
            }
        }
    }

    /// Returns whether the host's kernel does not serve the run's sockets, so that its ports are reached through the
    /// daemon's relay. `programs` comes from [`Kernel::programs`].
    pub(crate) fn has_own_network_stack(self, programs: Option<&BinaryVersions>) -> bool {
        match self {
            Kernel::Host => false,
            Kernel::Gvisor => programs.is_some_and(|programs| programs.network == NetworkMode::Netstack),
            Kernel::Vm => true,
        }
    }

    /// Returns whether the runner must add the veth pair for the daemon's relay.
    pub(crate) fn needs_relay_veth(self, programs: Option<&BinaryVersions>) -> bool {
        match self {
            Kernel::Host | Kernel::Vm => false,
            Kernel::Gvisor => self.has_own_network_stack(programs),
        }
    }

    /// Adapts the request for the init process to this kernel. Returns the mounts that the kernel needs, which must
    /// be sent after all other file descriptors.
    pub(crate) fn prepare_launch(
        self,
        kernels: &Kernels,
        plan: &LaunchPlan<'_>,
        request: &mut StartRequest,
    ) -> Result<Vec<OwnedFd>, RuntimeError> {
        let &LaunchPlan { programs, spec, limits, volumes, root, mode, .. } = plan;
        match self {
            Kernel::Host => Ok(Vec::new()),
            Kernel::Gvisor => {
                let programs = programs.expect("a run on gVisor has programs");
                let program = Program {
                    hostname: &request.hostname,
                    path: &request.program,
                    arguments: &request.arguments,
                    env: &std::mem::take(&mut request.env),
                    work_dir: request.work_dir.as_deref(),
                    no_new_privileges: request.no_new_privileges,
                    shared_memory_bytes: request.shared_memory_bytes,
                    pids_max: limits.pids,
                    volumes,
                    shared_volumes: spec.kind.mounts(),
                    docker: spec.docker,
                    network: programs.network,
                    is_colocated: plan.pins_cpus && limits.cpus == 1,
                    release_id: &programs.gvisor,
                };
                let gvisor = kernels.require_gvisor()?;
                let (command, binaries) =
                    gvisor.command_for(&program, root, mode).map_err(host("start gVisor"))?;
                request.launch = Launch::Gvisor(command);
                Ok(vec![binaries])
            }
            Kernel::Vm => {
                request.launch = Launch::Vm { vm: () };
                kernels.require_vm()?.prepare_launch(plan, request).map_err(host("start a virtual machine"))
            }
        }
    }

    /// Waits until the kernel can start the daemon. The error ends with the kernel's last messages. Blocking.
    pub(crate) fn wait_for_boot(self, live: &Live, timeout: Duration) -> Result<(), RuntimeError> {
        let booted = match self {
            Kernel::Host | Kernel::Gvisor => Ok(()),
            Kernel::Vm => vm::control::wait_for_boot(live, timeout),
        };
        booted.map_err(|error| {
            let log = live.stderr_log.as_ref().and_then(|log| log.read().ok()).unwrap_or_default();
            RuntimeError::Host(format!("the virtual machine does not boot: {error}; its output was {log:?}"))
        })
    }

    /// Passes the writes that the kernel has cached to the host. A frozen guest responds once it is thawed. Blocking.
    pub(crate) fn flush(self, live: &Live, deadline: Instant) -> std::io::Result<()> {
        match self {
            Kernel::Host | Kernel::Gvisor => Ok(()),
            Kernel::Vm => vm::control::flush(live, deadline),
        }
    }

    /// Adds what only this kernel knows about the exit of the sandbox in `dir`. Blocks briefly.
    pub(crate) fn explain_exit(self, live: &Live, dir: &Path, exit: Exit) -> Exit {
        match self {
            Kernel::Host | Kernel::Gvisor => exit,
            Kernel::Vm => {
                vm::explain_exit(exit, &fs_dir(dir).join("etc"), live.cgroup.oom_kills().unwrap_or(0))
            }
        }
    }

    /// Sends SIGTERM to the sandbox's daemon. Blocks briefly.
    pub(crate) fn terminate(self, live: &Live) {
        match self {
            Kernel::Host => live.signal(Signal::TERM),
            Kernel::Gvisor => gvisor::terminate(live),
            // A guest that does not respond is killed after the grace period.
            Kernel::Vm => drop(vm::control::stop(live)),
        }
    }
}
