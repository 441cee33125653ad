//! Registers file descriptors that tokio has no type for with the reactor. Registration is unsafe only
//! because tokio cannot verify that a descriptor stays open and unchanged.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;

use nix::sys::signalfd::SignalFd;
use tokio::io::unix::AsyncFd;

pub fn descriptor(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` names the same open descriptor until it is dropped, and `AsyncFd`, which owns it from here on,
    // deregisters first.
    unsafe { AsyncFd::register(fd) }.map_err(Into::into)
}

pub fn signals(fd: SignalFd) -> io::Result<AsyncFd<SignalFd>> {
    // SAFETY: a `SignalFd` is an `OwnedFd` that it never gives away; then as above.
    unsafe { AsyncFd::register(fd) }.map_err(Into::into)
}
