//! Registers file descriptors that tokio has no type for with the reactor. Registration is unsafe only
//! because tokio cannot verify that a descriptor stays open and unchanged.
#![allow(unsafe_code)]

use std::io;
use std::os::fd::OwnedFd;

use nix::sys::signalfd::SignalFd;
use tokio::io::unix::AsyncFd;

pub fn descriptor(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an `OwnedFd` refers to the same open descriptor until it is dropped. `AsyncFd` takes ownership
    // and deregisters it before that.
    unsafe { AsyncFd::register(fd) }.map_err(Into::into)
}

pub fn signals(fd: SignalFd) -> io::Result<AsyncFd<SignalFd>> {
    // SAFETY: a `SignalFd` wraps an `OwnedFd` and never releases it, so the reasoning above applies.
    unsafe { AsyncFd::register(fd) }.map_err(Into::into)
}
