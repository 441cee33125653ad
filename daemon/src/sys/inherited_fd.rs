//! Takes ownership of file descriptors that the daemon inherited from its parent process.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Takes ownership of a descriptor and marks it close-on-exec. Each descriptor may be taken only once.
pub fn take(fd: RawFd) -> io::Result<OwnedFd> {
    if fd <= nix::libc::STDERR_FILENO {
        return take_standard(fd);
    }
    // SAFETY: `F_SETFD` only sets a flag, and fails if the descriptor is not open.
    let marked = unsafe { nix::libc::fcntl(fd, nix::libc::F_SETFD, nix::libc::FD_CLOEXEC) };
    if marked < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call above shows that the descriptor is open. It was inherited, and by this function's
    // contract has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

/// Takes a standard descriptor, because older gVisor releases pass no others. `/dev/null` replaces it so that
/// the number is not reused.
fn take_standard(fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: the Rust runtime ensures that the standard descriptors are open.
    let taken = unsafe { BorrowedFd::borrow_raw(fd) }.try_clone_to_owned()?;
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    // SAFETY: both descriptors are open, and the target remains open after `dup2`.
    match unsafe { nix::libc::dup2(null.as_raw_fd(), fd) } {
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(taken),
    }
}
