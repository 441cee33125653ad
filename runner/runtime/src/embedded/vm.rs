//! Runs each sandbox in a virtual machine. QEMU and virtiofsd take the daemon's place in the sandbox's namespaces and
//! cgroups, and the guest mounts the sandbox's ordinary root file system over virtio-fs.
//!
//! ```text
//! runner ── root.rs, settings.rs ─────▶ init ─▶ network.sh ─▶ vmm.sh ─┬─ virtiofsd
//!    │                                                                └─ QEMU ─▶ guest.sh ─▶ daemon
//!    └───── control.rs ───────────── a socket, and a console of the guest ───────────┘
//! ```
//!
//! The guest is untrusted, and so is everything in the sandbox's namespaces once it has booted. The rest of the
//! runtime uses this module through [`super::kernels`].

pub(crate) mod control;
mod root;
mod settings;

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat, openat2};

use super::isolation::cgroup::Limits;
use super::isolation::seccomp::Profile;
use super::spawn::init::vm::{BOOT_DIR, BUSYBOX};
use super::spawn::launch::LaunchPlan;
use super::spawn::messages::StartRequest;
use super::storage::mounts;
use crate::runtime::{Exit, Finding};

/// Where the package `atoll-vm` installs the components.
pub const PACKAGE_DIR: &str = "/usr/lib/atoll/vm";
/// Where `deploy/vm.sh` installs them.
const LOCAL_DIR: &str = "/usr/local/lib/atoll/vm";
const GUEST_KERNEL: &str = "vmlinux";
const INSTALL_HINT: &str = "install the package atoll-vm, or run deploy/vm.sh";
const KVM_DEVICE: &str = "/dev/kvm";

/// The guest kernel's own memory, apart from its page tables and page descriptors.
const GUEST_KERNEL_BYTES: u64 = 128 << 20;
/// Those take at most this fraction of the guest's memory.
const GUEST_OVERHEAD_DIVISOR: u64 = 32;
/// The host memory of QEMU and virtiofsd, and some page cache for the sandbox's files.
const VMM_BYTES: u64 = 512 << 20;
/// Their threads, apart from one for each virtual CPU.
const VMM_TASKS: u32 = 256;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VmConfig {
    /// The directory that `deploy/vm.sh` fills.
    pub components: PathBuf,
    /// Runs every sandbox in a virtual machine, regardless of the isolation that it requests.
    pub always: bool,
    /// Uses software emulation instead of KVM. QEMU does not treat that as a security boundary.
    pub emulated: bool,
}

/// Returns the directory of the components, if they are installed in a default location.
pub fn installed_components() -> Option<PathBuf> {
    [LOCAL_DIR, PACKAGE_DIR].into_iter().map(PathBuf::from).find(|dir| dir.join(GUEST_KERNEL).is_file())
}

impl VmConfig {
    /// Reports why guests cannot run or are not isolated. Only a test guest shows whether KVM works.
    pub(crate) fn check(&self) -> Option<Finding> {
        match self.missing_requirement() {
            Some(reason) if self.always => Some(Finding::Fault(reason)),
            Some(reason) => Some(Finding::Limitation(reason)),
            None => self.emulated.then(|| {
                Finding::Limitation(
                    "virtual machines are emulated, which is not a security boundary; remove \
                     runtime.vm_insecure_emulation_for_tests unless this is a test"
                        .to_owned(),
                )
            }),
        }
    }

    fn missing_requirement(&self) -> Option<String> {
        let reason = if !cfg!(target_arch = "x86_64") {
            "they need an amd64 node".to_owned()
        } else if !self.components.join(GUEST_KERNEL).is_file() {
            format!("{} has no guest kernel; {INSTALL_HINT}", self.components.display())
        } else if !self.emulated && !Path::new(KVM_DEVICE).exists() {
            format!("{KVM_DEVICE} is missing; enable hardware or nested virtualization")
        } else {
            return None;
        };
        Some(format!("virtual machines are unavailable: {reason}"))
    }

    /// Moves the daemon's command from `request` into the guest's settings, and replaces it with the script that runs
    /// QEMU. Returns the mounts for [`super::spawn::init::vm::enter_root`].
    pub(crate) fn prepare_launch(
        &self,
        plan: &LaunchPlan<'_>,
        request: &mut StartRequest,
    ) -> io::Result<Vec<OwnedFd>> {
        if let Some(reason) = self.missing_requirement() {
            return Err(io::Error::other(reason));
        }
        let address: Ipv4Addr = plan.address.ok_or_else(|| io::Error::other("the sandbox has no address"))?;
        let guest = settings::Guest {
            address,
            gateway: plan.gateway,
            limits: plan.limits,
            disk_gib: plan.spec.resources.disk_gib.max(1),
            has_docker: plan.spec.docker,
            emulated: self.emulated,
        };
        let root = root::create(self, &settings::render(&guest, request))?;
        request.program = BUSYBOX.into();
        request.arguments = vec!["sh".to_owned(), format!("/{BOOT_DIR}/vmm.sh")];
        request.env.clear();
        (request.work_dir, request.no_new_privileges, request.seccomp) = (None, true, Profile::Vmm);
        Ok(vec![root, mounts::executable(&self.components)?])
    }
}

/// Returns the size of the guest's RAM, in which its programs can use `memory_bytes`.
fn guest_bytes(memory_bytes: u64) -> u64 {
    memory_bytes + memory_bytes / GUEST_OVERHEAD_DIVISOR + GUEST_KERNEL_BYTES
}

/// Returns the limits of the host's cgroup. The guest enforces the sandbox's own limits, so that reaching them does
/// not kill QEMU.
pub(crate) fn cgroup_limits(limits: Limits) -> Limits {
    Limits {
        memory_bytes: guest_bytes(limits.memory_bytes) + VMM_BYTES,
        cpus: limits.cpus,
        pids: VMM_TASKS + limits.cpus,
    }
}

/// Adds the reason that `vmm.sh` has recorded in `machine_dir`. Unlike an exit code, it is also available for an
/// adopted sandbox. `host_oom_kills` counts the kills in the sandbox's cgroup on the host.
pub(crate) fn explain_exit(exit: Exit, machine_dir: &Path, host_oom_kills: u64) -> Exit {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let has_marker = |name: &str| {
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let dir = openat(CWD, machine_dir, flags, Mode::empty());
        dir.and_then(|dir| openat2(dir, format!("vm/{name}"), flags, Mode::empty(), resolve)).is_ok()
    };
    Exit {
        code: exit.code,
        out_of_memory: exit.out_of_memory || host_oom_kills > 0 || has_marker("out-of-memory"),
        kernel_panic: has_marker("kernel-panic"),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn the_host_limit_includes_the_guests_kernel_and_qemu() {
        let limits = cgroup_limits(Limits { memory_bytes: 1 << 30, cpus: 2, pids: 2048 });

        assert_eq!(limits, Limits { memory_bytes: 1696 << 20, cpus: 2, pids: 258 });
    }

    #[test]
    fn an_exit_gets_the_recorded_reason_but_follows_no_symlink() {
        let dir = tempfile::tempdir().unwrap();
        let reasons = |host_oom_kills| {
            let exit = Exit { code: None, out_of_memory: false, kernel_panic: false };
            let exit = explain_exit(exit, dir.path(), host_oom_kills);
            (exit.out_of_memory, exit.kernel_panic)
        };
        fs::create_dir(dir.path().join("other")).unwrap();
        fs::write(dir.path().join("other/kernel-panic"), "").unwrap();
        std::os::unix::fs::symlink("other", dir.path().join("vm")).unwrap();
        assert_eq!([reasons(0), reasons(1)], [(false, false), (true, false)]);

        fs::remove_file(dir.path().join("vm")).unwrap();
        fs::rename(dir.path().join("other"), dir.path().join("vm")).unwrap();
        assert_eq!(reasons(0), (false, true));
    }

    #[test]
    fn missing_components_are_a_fault_only_if_every_sandbox_needs_them() {
        let check = |always| VmConfig { components: "/nonexistent".into(), always, emulated: true }.check();

        assert!(matches!(check(true), Some(Finding::Fault(text)) if text.contains("unavailable")));
        assert!(matches!(check(false), Some(Finding::Limitation(text)) if text.contains("unavailable")));
    }
}
