//! The kernel that serves a sandbox's system calls: the host's, gVisor, or a virtual machine's.
//!
//! This module is the runtime's only interface to [`gvisor`] and [`vm`]. [`Kernel`] covers the steps that differ
//! in the runner, and [`Launch`] those that differ in the sandbox's init process.

use std::convert::Infallible;
use std::net::Ipv4Addr;
use std::os::fd::{OwnedFd, RawFd};
use std::path::Path;
use std::time::{Duration, Instant};

use atoll_api::isolation::Isolation;
use atoll_api::runner::RunnerSpec;
use atoll_api::sandbox::VolumeMount;
use rustix::process::Signal;
use serde::{Deserialize, Serialize};

use super::daemon_binary::DaemonAccess;
use super::gvisor::{self, Gvisor, GvisorCommand, GvisorConfig, Program};
use super::isolation::cgroup::Limits;
use super::isolation::seccomp::Filters;
use super::sandbox::live::Live;
use super::sandbox::record::{BinaryVersions, NetworkMode, Record};
use super::spawn::init::pseudo_fs::PseudoMounts;
use super::spawn::init::{self, CONFIG_FD, Fault, HELLO_FD, Step, root};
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

/// The kernel of one run of a sandbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredKernel", into = "StoredKernel")]
pub(crate) enum Kernel {
    #[default]
    Host,
    Gvisor,
    Vm,
}

/// A [`Kernel`] in a sandbox's record. Releases before 0.4.0 know only the boolean, and leave other records untouched.
#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum StoredKernel {
    IsGvisor(bool),
    Name(String),
}

/// The fixed properties of a [`Kernel`]. Code outside the kernel's own module depends on these, not on its name.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KernelProperties {
    /// Whether a sandbox can be suspended to disk, or forked with its memory.
    pub(crate) can_save_memory: bool,
    /// Whether programs see the CPU affinity of the sandbox's host processes.
    pub(crate) exposes_host_affinity: bool,
    /// Whether the host threads of a sandbox with one CPU run faster when they share one host CPU.
    pub(crate) colocates_threads: bool,
    /// Whether the main thread of the sandbox's first host process runs the daemon's event loop.
    pub(crate) daemon_is_init: bool,
    /// Whether the CPUs and memory of a running sandbox can change.
    pub(crate) can_resize_live: bool,
    /// Whether the kernel boots before the daemon starts, and holds back writes. See [`Kernel::wait_for_boot`] and
    /// [`Kernel::flush`].
    pub(crate) is_guest: bool,
    pub(crate) daemon_access: DaemonAccess,
}

/// What a sandbox's init process executes. The zygote may be of another release, which knows this as an optional
/// gVisor command.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(untagged)]
pub(crate) enum Launch {
    /// The daemon itself, on the host's kernel.
    #[default]
    Daemon,
    /// `runsc`, which then starts the daemon.
    Gvisor(GvisorCommand),
    /// The script that runs QEMU. An older zygote cannot parse this, and so starts nothing.
    Vm { vm: () },
}

/// What [`Kernel::prepare_launch`] needs to know about a run.
pub(crate) struct LaunchPlan<'a> {
    /// Comes from [`Kernel::programs`].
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

/// How a sandbox's processes are started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StartMode {
    /// Start a new daemon.
    Fresh,
    /// Restore the processes from saved memory, whose directory replaces the daemon's configuration.
    Restore,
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
    pub(crate) fn properties(self) -> KernelProperties {
        match self {
            Kernel::Host => KernelProperties {
                can_save_memory: false,
                exposes_host_affinity: true,
                colocates_threads: false,
                daemon_is_init: true,
                can_resize_live: true,
                is_guest: false,
                daemon_access: DaemonAccess::ExecuteOnly,
            },
            Kernel::Gvisor => KernelProperties {
                can_save_memory: true,
                // gVisor emulates affinity.
                exposes_host_affinity: false,
                colocates_threads: true,
                // The first process is gVisor, which does not run the daemon on a thread of its own.
                daemon_is_init: false,
                can_resize_live: true,
                is_guest: false,
                daemon_access: DaemonAccess::Readable,
            },
            Kernel::Vm => KernelProperties {
                can_save_memory: false,
                exposes_host_affinity: false,
                colocates_threads: false,
                daemon_is_init: false,
                can_resize_live: false,
                is_guest: true,
                daemon_access: DaemonAccess::Readable,
            },
        }
    }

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

    /// Returns the host threads that may be running the daemon's event loop.
    pub(crate) fn daemon_threads(self, live: &Live) -> std::io::Result<Vec<i32>> {
        match self.properties().daemon_is_init {
            true => Ok(vec![live.run.pid]),
            false => live.cgroup.threads(),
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

    /// The file descriptors on which the daemon finds its configuration and its hello socket. `programs` comes
    /// from [`Kernel::programs`].
    pub(crate) fn daemon_fds(
        self,
        kernels: &Kernels,
        programs: Option<&BinaryVersions>,
    ) -> Result<(RawFd, RawFd), RuntimeError> {
        let passes_descriptors = match self {
            Kernel::Host | Kernel::Vm => true,
            Kernel::Gvisor => {
                let programs = programs.expect("a run on gVisor has programs");
                kernels
                    .require_gvisor()?
                    .passes_descriptors(&programs.gvisor)
                    .map_err(host("start gVisor"))?
            }
        };
        // Old releases of gVisor pass on only the standard streams.
        Ok(if passes_descriptors { (CONFIG_FD, HELLO_FD) } else { (0, 1) })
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

impl Launch {
    /// Pivots the init process into its final root. `mounts` come from [`Kernel::prepare_launch`].
    pub(crate) fn enter_root(
        &self,
        root: &OwnedFd,
        etc: &OwnedFd,
        mounts: &[OwnedFd],
        pseudo_mounts: &PseudoMounts,
        shared_memory_bytes: u64,
    ) -> Result<(), Fault> {
        match (self, mounts) {
            (Launch::Daemon, []) => root::enter_root(root, etc, pseudo_mounts, shared_memory_bytes),
            (Launch::Gvisor(command), [binaries]) => {
                gvisor::init::enter_root(root, binaries, etc, pseudo_mounts, &command.spec)
            }
            (Launch::Vm { .. }, [vmm_root, components]) => {
                vm::init::enter_root(root, [vmm_root, components], etc, pseudo_mounts)
            }
            _ => Err("their number is wrong").step("use the kernel's mounts"),
        }
    }

    /// Whether the daemon reads its configuration from stdin and sends its hello to stdout.
    pub(crate) fn uses_standard_streams(&self) -> bool {
        match self {
            Launch::Daemon | Launch::Vm { .. } => false,
            Launch::Gvisor(command) => command.by_standard_streams,
        }
    }

    /// Drops the init process's privileges and replaces the process. Returns only on failure.
    pub(crate) fn exec(&self, request: &StartRequest, filters: &Filters) -> Result<Infallible, Fault> {
        match self {
            Launch::Daemon => init::exec_daemon(request, filters),
            Launch::Gvisor(command) => gvisor::init::exec(command, filters),
            Launch::Vm { .. } => vm::init::exec(request, filters),
        }
    }
}

impl TryFrom<StoredKernel> for Kernel {
    type Error = String;

    fn try_from(stored: StoredKernel) -> Result<Kernel, String> {
        match stored {
            StoredKernel::IsGvisor(false) => Ok(Kernel::Host),
            StoredKernel::IsGvisor(true) => Ok(Kernel::Gvisor),
            StoredKernel::Name(name) if name == Isolation::Vm.name() => Ok(Kernel::Vm),
            StoredKernel::Name(name) => Err(format!("unknown kernel {name:?}")),
        }
    }
}

impl From<Kernel> for StoredKernel {
    fn from(kernel: Kernel) -> StoredKernel {
        match kernel {
            Kernel::Host => StoredKernel::IsGvisor(false),
            Kernel::Gvisor => StoredKernel::IsGvisor(true),
            Kernel::Vm => StoredKernel::Name(Isolation::Vm.name().to_owned()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embedded::sandbox::record::Run;

    #[test]
    fn the_kernel_is_recorded_in_the_format_of_earlier_releases() {
        for (flag, kernel) in [("false", Kernel::Host), ("true", Kernel::Gvisor), ("\"vm\"", Kernel::Vm)] {
            let stored = format!(
                r#"{{"slot":1,"pid":2,"started_at":3,"boot_id":null,"own_kernel":{flag},"own_network_stack":false,"holds_programs":false}}"#
            );
            let run: Run = serde_json::from_str(&stored).unwrap();
            assert_eq!(run.kernel, kernel);
            assert_eq!(serde_json::to_string(&run).unwrap(), stored);
        }
        let before_gvisor: Run = serde_json::from_str(r#"{"slot":1,"pid":2,"started_at":3}"#).unwrap();
        assert_eq!(before_gvisor.kernel, Kernel::Host);
    }

    #[test]
    fn memory_without_a_recorded_network_mode_uses_the_host_stack() {
        let stored = r#"{"gvisor":"a","daemon":"b","can_fork":true}"#;
        let earlier: BinaryVersions = serde_json::from_str(stored).unwrap();
        assert_eq!(earlier.network, NetworkMode::Host);

        let newer =
            serde_json::to_string(&BinaryVersions { network: NetworkMode::Netstack, ..earlier }).unwrap();
        assert_eq!(newer, stored.replace('}', r#","network":"netstack"}"#));
    }

    #[test]
    fn a_launch_is_sent_as_an_optional_gvisor_command() {
        let command = GvisorCommand {
            program: "/gvisor/runsc".into(),
            arguments: vec!["runsc".into()],
            spec: "{}".into(),
            by_standard_streams: true,
        };
        for command in [None, Some(command)] {
            let sent = rmp_serde::to_vec_named(&command).unwrap();
            let launch: Launch = rmp_serde::from_slice(&sent).unwrap();
            assert_eq!(launch.uses_standard_streams(), command.is_some());
            assert_eq!(rmp_serde::to_vec_named(&launch).unwrap(), sent);
        }
    }

    #[test]
    fn an_older_zygote_rejects_a_virtual_machine() {
        let sent = rmp_serde::to_vec_named(&Launch::Vm { vm: () }).unwrap();

        assert!(matches!(rmp_serde::from_slice(&sent), Ok(Launch::Vm { .. })));
        assert!(rmp_serde::from_slice::<Option<GvisorCommand>>(&sent).is_err());
    }
}
