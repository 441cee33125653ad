//! The few capabilities that root keeps in a sandbox. They apply only within the sandbox's user namespace.

use std::io;

use rustix::thread::{CapabilitySet, CapabilitySets, remove_capability_from_bounding_set, set_capabilities};

/// Docker's defaults without MKNOD (no device nodes), NET_RAW (no forged packets; ping works through
/// `ping_group_range`) and SETFCAP.
pub const RETAINED: CapabilitySet = CapabilitySet::CHOWN // Package managers unpack files with any owner into any directory …
    .union(CapabilitySet::DAC_OVERRIDE)
    .union(CapabilitySet::FOWNER)
    .union(CapabilitySet::FSETID) // … and keep their modes.
    .union(CapabilitySet::SETUID) // The daemon starts and kills the user's processes, and su and sudo switch users.
    .union(CapabilitySet::SETGID)
    .union(CapabilitySet::KILL)
    .union(CapabilitySet::SETPCAP) // Only to drop capabilities.
    .union(CapabilitySet::NET_BIND_SERVICE) // Allows web servers on port 80.
    .union(CapabilitySet::SYS_CHROOT) // apt and sshd confine themselves with chroot.
    .union(CapabilitySet::AUDIT_WRITE); // sudo and su fail if they cannot write to the audit log.

/// The OCI names of [`RETAINED`].
pub const RETAINED_NAMES: [&str; 11] = [
    "CAP_CHOWN",
    "CAP_DAC_OVERRIDE",
    "CAP_FOWNER",
    "CAP_FSETID",
    "CAP_SETUID",
    "CAP_SETGID",
    "CAP_KILL",
    "CAP_SETPCAP",
    "CAP_NET_BIND_SERVICE",
    "CAP_SYS_CHROOT",
    "CAP_AUDIT_WRITE",
];

/// Additional capabilities for Docker. They are only ever granted inside gVisor.
pub const DOCKER_NAMES: [&str; 7] = [
    "CAP_MKNOD",
    "CAP_NET_ADMIN",
    "CAP_NET_RAW",
    "CAP_SETFCAP",
    "CAP_SYS_ADMIN",
    "CAP_SYS_PTRACE",
    "CAP_SYS_RESOURCE",
];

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oci_names_match_the_capability_set() {
        let named = |(name, _): (&str, CapabilitySet)| format!("CAP_{name}");
        let retained: std::collections::BTreeSet<String> = RETAINED.iter_names().map(named).collect();
        assert_eq!(retained, RETAINED_NAMES.map(str::to_owned).into());
    }
}
