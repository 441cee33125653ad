//! The features in which the host's Linux, gVisor and a virtual machine's Linux differ. No other module detects the kernel.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::{LazyLock, OnceLock};

use rustix::fs::{FsWord, statfs};
use rustix::thread::{CpuSet, sched_setaffinity};

/// The fixed build date that gVisor reports.
const GVISOR_VERSION: &std::ffi::CStr = c"#1 SMP Sun Jan 10 15:06:54 PST 2016";
/// The runtime passes this to the kernel of a virtual machine.
const VM_ARGUMENT: &str = "atoll.vm";

fn is_gvisor() -> bool {
    static IS_GVISOR: LazyLock<bool> = LazyLock::new(|| {
        let kernel = rustix::system::uname();
        kernel.release().to_bytes().ends_with(b"gvisor") || kernel.version() == GVISOR_VERSION
    });
    *IS_GVISOR
}

fn is_vm() -> bool {
    static IS_VM: LazyLock<bool> = LazyLock::new(|| {
        let arguments = std::fs::read_to_string("/proc/cmdline").unwrap_or_default();
        arguments.split_whitespace().any(|argument| argument == VM_ARGUMENT)
    });
    *IS_VM
}

/// Returns whether the kernel kills a process when the sandbox reaches its memory limit.
pub fn has_oom_killer() -> bool {
    !is_gvisor()
}

/// Returns whether `/sys/fs/cgroup` shows the cgroups that enforce the sandbox's limits.
pub fn exposes_host_cgroups() -> bool {
    !is_gvisor()
}

/// Returns whether the kernel may serve sockets itself, instead of using the host's network stack.
pub fn may_have_own_network_stack() -> bool {
    is_gvisor() || is_vm()
}

/// Returns whether the kernel applies priorities to the sandbox's processes, but the runner cannot set them.
pub fn has_own_priorities() -> bool {
    is_vm()
}

/// Returns whether Docker can use the kernel's firewall and cgroups as on any Linux machine.
pub fn runs_unmodified_docker() -> bool {
    !is_gvisor()
}

/// Returns whether the runtime can start the daemon with its memory in a user namespace above the sandbox's.
pub fn has_outer_user_namespace() -> bool {
    !is_gvisor()
}

/// Returns whether a child should share the daemon's memory until it executes its program. On gVisor, a copy takes a
/// third of a short command's time. On Linux a copy is cheap, and processes that share memory would also share their
/// OOM score and be OOM-killed together.
pub fn should_share_memory_until_exec() -> bool {
    is_gvisor()
}

/// Returns whether `execve` accepts only 2 MiB of arguments and 2 MiB of variables, whatever the stack limit.
pub fn has_small_exec_limit() -> bool {
    is_gvisor()
}

/// Returns whether pipes support packet mode (`O_DIRECT`).
pub fn has_packet_pipes() -> bool {
    !is_gvisor()
}

/// Returns whether each watched directory uses one of the kernel's own file descriptors, of which the host allows
/// a limited number.
pub fn watches_use_descriptors() -> bool {
    is_gvisor()
}

/// Returns whether other sandboxes can change `dir` without causing inotify events in this one.
pub fn hides_external_changes(dir: &Path) -> bool {
    /// gVisor reports this type for all mounts of the host's directories: the root and the volumes.
    const V9FS_MAGIC: FsWord = 0x0102_1997;
    /// A virtual machine has these directories on virtio-fs.
    const FUSE_MAGIC: FsWord = 0x6573_5546;
    static ROOT_DEVICE: OnceLock<Option<u64>> = OnceLock::new();
    let device = |path: &Path| path.metadata().ok().map(|found| found.dev());
    let host_type = if is_gvisor() { V9FS_MAGIC } else { FUSE_MAGIC };
    (is_gvisor() || is_vm())
        && device(dir) != *ROOT_DEVICE.get_or_init(|| device(Path::new("/")))
        && statfs(dir).is_ok_and(|found| found.f_type == host_type)
}

/// Returns whether CPUs are virtual, so that an affinity mask does not pin a thread to CPUs of the host.
pub fn has_virtual_cpus() -> bool {
    is_gvisor()
}

/// Sets the CPU count that `sched_getaffinity` reports to the calling thread and its future children. Call this
/// only if the kernel [has virtual CPUs](has_virtual_cpus).
pub fn set_cpu_count(count: u64) {
    let mut cpus = CpuSet::new();
    (0..CpuSet::MAX_CPU.min(count as usize)).for_each(|cpu| cpus.set(cpu));
    if let Err(error) = sched_setaffinity(None, &cpus) {
        tracing::debug!(%error, "cannot set the CPU affinity");
    }
}
