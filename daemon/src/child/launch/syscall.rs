//! The system calls of a starting child for which rustix has no function.
//!
//! The C library's functions are unusable there. They store errors in `errno`, which a child that shares the daemon's
//! memory also shares with the event loop. Like rustix, this module calls the kernel directly.
#![allow(unsafe_code)]

use std::arch::asm;
use std::ffi::{CStr, c_char, c_int, c_long};
use std::os::fd::RawFd;
use std::sync::atomic::AtomicPtr;

use nix::libc;
use rustix::io::{Errno, Result};

/// A mask in which bit `n - 1` stands for signal `n`.
pub type SignalMask = u64;
/// The kernel's `struct sigaction`. The first word is the handler, and zero is the default action.
type SignalAction = [usize; 4];

/// Replaces the calling thread's signal mask, and returns the previous one.
pub fn set_signal_mask(mask: SignalMask) -> Result<SignalMask> {
    let mut previous: SignalMask = 0;
    let (new, old) = (&raw const mask as usize, &raw mut previous as usize);
    // SAFETY: both pointers refer to masks of the given size.
    unsafe {
        call(libc::SYS_rt_sigprocmask, [libc::SIG_SETMASK as usize, new, old, size_of::<SignalMask>()])
    }?;
    Ok(previous)
}

pub fn has_default_action(signal: c_int) -> Result<bool> {
    let mut action = SignalAction::default();
    let old = &raw mut action as usize;
    // SAFETY: the kernel writes one action to the pointer.
    unsafe { call(libc::SYS_rt_sigaction, [signal as usize, 0, old, size_of::<SignalMask>()]) }?;
    Ok(action[0] == libc::SIG_DFL)
}

pub fn set_default_action(signal: c_int) -> Result<()> {
    let action = SignalAction::default();
    let new = &raw const action as usize;
    // SAFETY: the kernel reads one action, which has no handler.
    unsafe { call(libc::SYS_rt_sigaction, [signal as usize, new, 0, size_of::<SignalMask>()]) }
}

/// Unlike rustix, accepts the result 0 of older gVisor releases.
pub fn setsid() -> Result<()> {
    // SAFETY: the call has no arguments.
    unsafe { call(libc::SYS_setsid, [0; 4]) }
}

/// # Safety
///
/// The calling process must not use a value that owns `to`.
pub unsafe fn duplicate(from: RawFd, to: RawFd) -> Result<()> {
    // SAFETY: the caller gives up `to`.
    unsafe { call(libc::SYS_dup3, [from as usize, to as usize, 0, 0]) }
}

/// # Safety
///
/// The calling process must not use a value that owns one of the descriptors.
pub unsafe fn close_range(first: RawFd, last: RawFd) -> Result<()> {
    // SAFETY: the caller gives up the descriptors.
    unsafe { call(libc::SYS_close_range, [first as usize, last as usize, 0, 0]) }
}

/// Returns only if it fails.
///
/// # Safety
///
/// Both arrays must point to C strings, and end with a null pointer.
pub unsafe fn execve(path: &CStr, argv: &[AtomicPtr<c_char>], env: &[AtomicPtr<c_char>]) -> Errno {
    let arguments = [path.as_ptr() as usize, argv.as_ptr() as usize, env.as_ptr() as usize, 0];
    // SAFETY: an atomic pointer has the layout of a pointer, and the caller guarantees the rest.
    unsafe { call(libc::SYS_execve, arguments) }.err().unwrap_or(Errno::INVAL)
}

/// # Safety
///
/// The arguments must meet the requirements of the system call.
unsafe fn call(number: c_long, [a, b, c, d]: [usize; 4]) -> Result<()> {
    let result: isize;
    // SAFETY: this is the kernel's calling convention, with every register that the kernel changes.
    unsafe {
        #[cfg(target_arch = "x86_64")]
        asm!(
            "syscall",
            inlateout("rax") number as isize => result,
            in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d,
            lateout("rcx") _, lateout("r11") _,
            options(nostack),
        );
        #[cfg(target_arch = "aarch64")]
        asm!(
            "svc 0",
            in("x8") number,
            inlateout("x0") a as isize => result,
            in("x1") b, in("x2") c, in("x3") d,
            options(nostack),
        );
    }
    if result < 0 { Err(Errno::from_raw_os_error(-result as i32)) } else { Ok(()) }
}
