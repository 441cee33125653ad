//! Takes ownership of file descriptors that the daemon inherited from its parent process.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{FromRawFd, OwnedFd, RawFd};

/// Takes ownership of a descriptor and marks it close-on-exec. Each descriptor may be taken only once.
pub fn take(fd: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: `F_SETFD` only sets a flag, and fails if the descriptor is not open.
    let marked = unsafe { nix::libc::fcntl(fd, nix::libc::F_SETFD, nix::libc::FD_CLOEXEC) };
    if marked < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the call above shows that the descriptor is open. It was inherited, and by this function's
    // contract has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}
