//! Takes ownership of file descriptors that the daemon inherited from its parent process.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};

/// Each may be taken once. Closed on exec from now on.
pub fn take(number: RawFd) -> io::Result<OwnedFd> {
    if number <= nix::libc::STDERR_FILENO {
        return take_standard(number);
    }
    // SAFETY: asks about a number and changes the flag of it; fails when it is not open.
    let marked = unsafe { nix::libc::fcntl(number, nix::libc::F_SETFD, nix::libc::FD_CLOEXEC) };
    if marked < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: it is open, as was just seen; it was left to us by number, and by its contract nobody else takes it.
    Ok(unsafe { OwnedFd::from_raw_fd(number) })
}

/// Older releases of gVisor hand over no others. `/dev/null` takes its place, so that nothing else gets the number.
fn take_standard(number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: Rust's runtime sees to it that the standard descriptors are open.
    let taken = unsafe { BorrowedFd::borrow_raw(number) }.try_clone_to_owned()?;
    let null = std::fs::File::options().read(true).write(true).open("/dev/null")?;
    // SAFETY: both are open, and the number stays so.
    match unsafe { nix::libc::dup2(null.as_raw_fd(), number) } {
        ..0 => Err(io::Error::last_os_error()),
        _ => Ok(taken),
    }
}
