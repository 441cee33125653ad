//! Length-prefixed frames with attached file descriptors. A misbehaving peer cannot cause descriptor leaks or
//! large up-front allocations.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::UnixStream;

/// The kernel's limit per message (SCM_MAX_FD).
pub(super) const FDS_MAX: usize = 253;
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(FDS_MAX));
const LENGTH_BYTES: usize = 4;
/// The buffer grows in steps of this size as data arrives, regardless of the declared length.
const CHUNK_BYTES: usize = 16 * 1024;

#[derive(Debug)]
pub(super) struct Frame {
    pub(super) payload: Vec<u8>,
    pub(super) fds: Vec<OwnedFd>,
}

/// The descriptors are sent with the first byte. There may be at most [`FDS_MAX`].
pub(super) async fn send(stream: &UnixStream, payload: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<()> {
    let length = u32::try_from(payload.len()).map_err(|_| io::ErrorKind::InvalidInput)?;
    let mut bytes = Vec::with_capacity(LENGTH_BYTES + payload.len());
    bytes.extend_from_slice(&length.to_le_bytes());
    bytes.extend_from_slice(payload);
    let mut rest = &bytes[..];
    let mut fds = fds;
    while !rest.is_empty() {
        let sent = stream.async_io(Interest::WRITABLE, || send_some(stream, rest, fds)).await?;
        rest = &rest[sent..];
        fds = &[];
    }
    Ok(())
}

fn send_some(stream: &UnixStream, bytes: &[u8], fds: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::<u8>::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !fds.is_empty() && !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "too many descriptors for one message"));
    }
    let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
    Ok(sendmsg(stream, &[IoSlice::new(bytes)], &mut control, flags)?)
}

/// Returns `None` if the other side closes the connection before a frame begins. Fails with `InvalidData` if a frame is
/// too long or has too many descriptors, and with `UnexpectedEof` if it is incomplete.
pub(super) async fn receive(stream: &UnixStream, bytes_max: usize) -> io::Result<Option<Frame>> {
    let mut fds = Vec::new();
    let mut head = Vec::with_capacity(LENGTH_BYTES);
    receive_until(stream, &mut head, LENGTH_BYTES, &mut fds).await?;
    let Ok(length) = <[u8; LENGTH_BYTES]>::try_from(head.as_slice()) else {
        return if head.is_empty() { Ok(None) } else { Err(io::ErrorKind::UnexpectedEof.into()) };
    };
    let length = u32::from_le_bytes(length) as usize;
    if length > bytes_max {
        let reason = format!("a message of {length} bytes exceeds the limit of {bytes_max}");
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    let mut payload = Vec::new();
    receive_until(stream, &mut payload, length, &mut fds).await?;
    if payload.len() < length {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    Ok(Some(Frame { payload, fds }))
}

/// Receives until `bytes` has `length` bytes, or fewer if the other side closes the connection.
async fn receive_until(
    stream: &UnixStream,
    bytes: &mut Vec<u8>,
    length: usize,
    fds: &mut Vec<OwnedFd>,
) -> io::Result<()> {
    while bytes.len() < length {
        let filled = bytes.len();
        bytes.resize(length.min(filled + CHUNK_BYTES), 0);
        let received =
            stream.async_io(Interest::READABLE, || receive_some(stream, &mut bytes[filled..], fds)).await?;
        bytes.truncate(filled + received);
        if received == 0 {
            break;
        }
    }
    Ok(())
}

fn receive_some(stream: &UnixStream, bytes: &mut [u8], fds: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut space = [MaybeUninit::<u8>::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
    let received = recvmsg(stream, &mut [IoSliceMut::new(bytes)], &mut control, flags)?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(received) = message {
            fds.extend(received);
        }
    }
    if received.flags.contains(ReturnFlags::CTRUNC) || fds.len() > FDS_MAX {
        fds.clear();
        let reason = "received more descriptors than the per-message or per-process limit allows";
        return Err(io::Error::new(io::ErrorKind::InvalidData, reason));
    }
    Ok(received.bytes)
}
