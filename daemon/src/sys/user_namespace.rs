//! Lets root inspect the sandbox's processes on gVisor, but not the daemon.
//!
//! The daemon's memory and connections hold the secret that it shares with its node. Access to a process that is
//! not dumpable requires CAP_SYS_PTRACE in the user namespace in which that process executed its program. gVisor
//! starts the daemon in the initial namespace, without that capability. The daemon then moves to a nested
//! namespace with the same IDs, and its descendants have the capability only there.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::fs::{self, File};
use std::io;

use nix::errno::Errno;
use nix::libc;
use nix::sched::{CloneFlags, setns};
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, remove_capability_from_bounding_set, set_capabilities,
};

/// Maps every ID to itself.
const IDENTITY_MAP: &str = "0 0 4294967295\n";
const HELPER_STACK_BYTES: usize = 16 * 1024;
/// The capabilities that root has only in the nested namespace.
const ADDED: CapabilitySet = CapabilitySet::SYS_PTRACE
    // `ping` has this file capability, and cannot be executed without it. It permits no raw sockets, because the
    // nested namespace does not own the network namespace.
    .union(CapabilitySet::NET_RAW);

/// Grants [`ADDED`] in a nested user namespace, unless that would expose the daemon. The daemon must have one
/// thread and must not be dumpable. After an error it may have too many capabilities, and must exit.
///
/// The daemon also keeps the `reserved` capabilities in that namespace. They are permitted but not effective, and
/// no program that it executes can have them.
pub fn grant_ptrace(reserved: CapabilitySet) -> io::Result<()> {
    let initial = capabilities(None)?.permitted;
    // A sandbox that runs Docker has CAP_SYS_PTRACE already, and needs its other ones in the initial namespace.
    if initial.contains(CapabilitySet::SYS_PTRACE) {
        return Ok(());
    }
    match create().and_then(|namespace| Ok(setns(namespace, CloneFlags::CLONE_NEWUSER)?)) {
        // Entering a user namespace grants every capability in it.
        Ok(()) => limit_capabilities(initial | ADDED, reserved),
        Err(error) => {
            tracing::warn!(%error, "root cannot inspect the processes of other users");
            Ok(())
        }
    }
}

/// Creates the namespace with a helper process, because only a process outside a namespace can map all its IDs.
fn create() -> io::Result<File> {
    extern "C" fn wait_until_killed(_: *mut c_void) -> c_int {
        loop {
            nix::unistd::pause();
        }
    }
    // The element type aligns the stack.
    let stack = vec![0_u128; HELPER_STACK_BYTES / size_of::<u128>()].leak();
    let flags = libc::CLONE_NEWUSER | libc::CLONE_VM | libc::SIGCHLD;
    // SAFETY: the helper shares the daemon's memory, but writes only to its own stack, which is never freed.
    // `pause` does not return, because no signal handler has been installed for a signal that the helper can get.
    let helper = unsafe {
        libc::clone(wait_until_killed, stack.as_mut_ptr_range().end.cast(), flags, std::ptr::null_mut())
    };
    let helper = Pid::from_raw(Errno::result(helper)?);
    let namespace = prepare(helper);
    kill(helper, Signal::SIGKILL)?;
    waitpid(helper, None)?;
    namespace
}

/// Maps the IDs of the helper's namespace, checks that it protects the daemon, and opens it.
fn prepare(helper: Pid) -> io::Result<File> {
    for map in ["uid_map", "gid_map"] {
        fs::write(format!("/proc/{helper}/{map}"), IDENTITY_MAP)?;
    }
    // As the namespace's owner, the daemon has every capability in it, and the helper has the daemon's memory. So
    // this access is checked as root's access to the daemon will be. Older releases of gVisor allow it.
    match fs::read_link(format!("/proc/{helper}/exe")) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            File::open(format!("/proc/{helper}/ns/user"))
        }
        Err(error) => Err(error),
        Ok(_) => Err(io::Error::other("this release of gVisor could not protect the daemon from root")),
    }
}

fn limit_capabilities(kept: CapabilitySet, reserved: CapabilitySet) -> io::Result<()> {
    let all = (0..u64::BITS).map(|bit| CapabilitySet::from_bits_retain(1 << bit));
    for capability in all.filter(|capability| !kept.contains(*capability)) {
        match remove_capability_from_bounding_set(capability) {
            // Past the last capability that this kernel supports.
            Err(rustix::io::Errno::INVAL) => break,
            removed => removed?,
        }
    }
    let sets =
        CapabilitySets { effective: kept, permitted: kept | reserved, inheritable: CapabilitySet::empty() };
    Ok(set_capabilities(None, sets)?)
}
