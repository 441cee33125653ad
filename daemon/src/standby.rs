//! The daemon's side of the [standby handshake](atoll_api::daemon::standby).

use std::io::{self, IoSliceMut, Write};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;

use atoll_api::daemon::standby::READY;
use rustix::io::retry_on_intr;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

/// Reports readiness, and blocks until the runner sends a sandbox's configuration and hello socket. Fails if the
/// runner exits, so that no instance outlives it.
pub fn wait(runner: OwnedFd) -> io::Result<[OwnedFd; 2]> {
    let mut runner = UnixStream::from(runner);
    runner.set_nonblocking(false)?;
    runner.write_all(&[READY])?;
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut ancillary = RecvAncillaryBuffer::new(&mut space);
    retry_on_intr(|| {
        recvmsg(&runner, &mut [IoSliceMut::new(&mut [0])], &mut ancillary, RecvFlags::CMSG_CLOEXEC)
    })?;
    let mut files: Vec<OwnedFd> = Vec::new();
    for message in ancillary.drain() {
        if let RecvAncillaryMessage::ScmRights(fds) = message {
            files.extend(fds);
        }
    }
    files.try_into().map_err(|_| io::Error::other("the runner sent none"))
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Read};
    use std::os::fd::AsFd;
    use std::thread::JoinHandle;

    use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

    use super::*;

    /// Returns the runner's socket once the daemon is ready.
    fn start() -> (UnixStream, JoinHandle<io::Result<[OwnedFd; 2]>>) {
        let (mut runner, daemon) = UnixStream::pair().unwrap();
        daemon.set_nonblocking(true).unwrap();
        let waiting = std::thread::spawn(move || wait(daemon.into()));
        let mut ready = [0];
        runner.read_exact(&mut ready).unwrap();
        assert_eq!(ready, [READY]);
        (runner, waiting)
    }

    #[test]
    fn files_are_received_in_order() {
        let (runner, waiting) = start();
        let files = ["config", "hello"].map(|text| {
            let (mut writer, reader) = UnixStream::pair().unwrap();
            writer.write_all(text.as_bytes()).unwrap();
            reader
        });
        let fds = files.each_ref().map(AsFd::as_fd);
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        assert!(ancillary.push(SendAncillaryMessage::ScmRights(&fds)));

        sendmsg(&runner, &[IoSlice::new(&[0])], &mut ancillary, SendFlags::empty()).unwrap();

        let received = waiting.join().unwrap().unwrap();
        assert_eq!(received.map(|fd| io::read_to_string(UnixStream::from(fd)).unwrap()), ["config", "hello"]);
    }

    #[test]
    fn wait_fails_when_the_runner_exits() {
        let (runner, waiting) = start();

        drop(runner);

        assert!(waiting.join().unwrap().is_err());
    }
}
