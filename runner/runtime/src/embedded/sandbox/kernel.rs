//! The kernel that serves a sandbox's system calls: the host's, gVisor, or a virtual machine's. The steps that
//! differ between them are in [`crate::embedded::kernels`].

use atoll_api::isolation::Isolation;
use serde::{Deserialize, Serialize};

use crate::embedded::daemon_binary::DaemonAccess;

/// The kernel of one run of a sandbox.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredKernel", into = "StoredKernel")]
pub(crate) enum Kernel {
    #[default]
    Host,
    Gvisor,
    Vm,
}

/// A [`Kernel`] in a sandbox's record. The previous release must be able to read it after a rollback.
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
    /// Whether a program can open a file on the host with `O_NONBLOCK`, which rules out a change journal.
    pub(crate) passes_open_flags: bool,
    pub(crate) daemon_access: DaemonAccess,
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
                passes_open_flags: true,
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
                passes_open_flags: false,
                daemon_access: DaemonAccess::Readable,
            },
            Kernel::Vm => KernelProperties {
                can_save_memory: false,
                exposes_host_affinity: false,
                colocates_threads: false,
                daemon_is_init: false,
                can_resize_live: false,
                is_guest: true,
                passes_open_flags: true,
                daemon_access: DaemonAccess::Readable,
            },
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
    fn the_stored_format_of_the_kernel_is_stable() {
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
}
