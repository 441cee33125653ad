//! Sets the host name of a sandbox whose kernel was booted before the sandbox's ID was known.
//!
//! When gVisor restores a fork, it replaces the host name only if no program has ever set it. A daemon that has set
//! the name must therefore set it again in every fork.

use std::fs::File;
use std::io::{self, Read};
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::thread::{CapabilitySet, CapabilitySets, capabilities, set_capabilities};

/// Must be in the daemon's permitted set. It is effective only during the calls of this module.
pub const CAPABILITY: CapabilitySet = CapabilitySet::SYS_ADMIN;
/// The runner writes this file before each start and restore.
const FILE: &str = "/etc/hostname";
/// The kernel's limit.
const NAME_BYTES_MAX: u64 = 64;

static IS_TAKEN_OVER: AtomicBool = AtomicBool::new(false);

/// Moves to a UTS namespace that the daemon's [user namespace](super::user_namespace) owns. The daemon must have
/// one thread.
pub fn take_over() -> io::Result<()> {
    with_capability(|| Ok(nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWUTS)?))?;
    IS_TAKEN_OVER.store(true, Ordering::Relaxed);
    Ok(())
}

/// Sets the host name from [`FILE`]. Does nothing unless [`take_over`] was called.
pub fn refresh() -> io::Result<()> {
    if !IS_TAKEN_OVER.load(Ordering::Relaxed) {
        return Ok(());
    }
    let mut name = Vec::new();
    File::open(FILE)?.take(NAME_BYTES_MAX).read_to_end(&mut name)?;
    with_capability(|| Ok(rustix::system::sethostname(name.trim_ascii())?))
}

fn with_capability(action: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    let sets = capabilities(None)?;
    set_capabilities(None, CapabilitySets { effective: sets.effective | CAPABILITY, ..sets })?;
    let result = action();
    set_capabilities(None, sets)?;
    result
}
