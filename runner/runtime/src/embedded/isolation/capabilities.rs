//! The few capabilities that root keeps in a sandbox. They apply only within the sandbox's user namespace.

use std::io;

use rustix::thread::{CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities};

/// Root's capabilities on either kernel: Docker's defaults without MKNOD and NET_RAW. On gVisor, the daemon adds
/// SYS_PTRACE and NET_RAW, in a nested user namespace that does not own the network namespace.
pub const COMMON: CapabilitySet = CapabilitySet::CHOWN
    // Package managers unpack files with any owner, mode and capabilities into any directory.
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID)
    .union(CapabilitySet::SETFCAP)
    // The daemon starts and kills the user's processes, and su and sudo switch users.
    .union(CapabilitySet::SETUID)
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::KILL)
    // Only to drop capabilities.
    .union(CapabilitySet::SETPCAP)
    // Allows web servers on port 80.
    .union(CapabilitySet::NET_BIND_SERVICE)
    // apt and sshd confine themselves with chroot.
    .union(CapabilitySet::SYS_CHROOT)
    // sudo and su fail if they cannot write to the audit log.
    .union(CapabilitySet::AUDIT_WRITE);

/// Root's capabilities on the shared kernel.
const RETAINED: CapabilitySet = COMMON
    // `ping` has this file capability, and cannot be executed without it. Seccomp denies raw sockets.
    .union(CapabilitySet::NET_RAW)
    // Init scripts, lsof and strace inspect the processes of other users. See `DaemonAccess::ExecuteOnly`.
    .union(CapabilitySet::SYS_PTRACE);

/// Root's capabilities in a sandbox that runs Docker. They are only ever granted inside gVisor.
/// `docker run --privileged` needs all of them.
pub const WITH_DOCKER: CapabilitySet = CapabilitySet::all();

/// Returns the names that an OCI runtime configuration uses.
pub fn oci_names(set: CapabilitySet) -> Vec<String> {
    set.iter_names().map(|(name, _)| format!("CAP_{name}")).collect()
}

/// Limits the bounding set to [`RETAINED`]. The process keeps its current capabilities.
pub fn limit_bounding_set() -> io::Result<()> {
    for bit in 0..u64::BITS {
        let capability = CapabilitySet::from_bits_retain(1 << bit);
        if RETAINED.contains(capability) {
            continue;
        }
        match remove_capability_from_bounding_set(capability) {
            Ok(()) => {}
            // Past the last capability that this kernel supports.
            Err(rustix::io::Errno::INVAL) => break,
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Drops all capabilities except [`RETAINED`].
pub fn drop_unneeded() -> io::Result<()> {
    let sets =
        CapabilitySets { effective: RETAINED, permitted: RETAINED, inheritable: CapabilitySet::empty() };
    Ok(set_capabilities(None, sets)?)
}
