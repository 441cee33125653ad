//! Schedules the daemon's event loop ahead of the sandbox's other processes, so that it responds however many of them
//! are runnable. On the shared kernel, the runner does this instead.
#![allow(unsafe_code)]

use std::io;

use nix::libc;

/// The highest priority, with the weight of 87 ordinary processes.
const NICE: i32 = -20;

/// Raises the priority of the calling thread. The threads and processes that it creates do not inherit the priority.
pub fn raise() -> io::Result<()> {
    // SAFETY: The struct has only integers, for which zero is valid.
    let mut attributes: libc::sched_attr = unsafe { std::mem::zeroed() };
    attributes.size = size_of::<libc::sched_attr>() as u32;
    attributes.sched_flags = libc::SCHED_FLAG_RESET_ON_FORK as u64;
    attributes.sched_nice = NICE;
    // SAFETY: The kernel reads `size` bytes of the struct, which outlives the call.
    match unsafe { libc::syscall(libc::SYS_sched_setattr, 0, &raw const attributes, 0) } {
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(()),
    }
}
