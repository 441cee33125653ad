//! Ensures that a newly connected device can transmit.
//!
//! The end of a veth pair that comes up first drops packets until deferred kernel work notices its peer.
//! Querying the link state (`ETHTOOL_GLINK`) runs that work immediately on every kernel.
#![allow(unsafe_code)]

use std::os::fd::AsFd;

use rustix::io::{Errno, Result};
use rustix::ioctl::{Opcode, Updater, ioctl};
use rustix::net::{AddressFamily, SocketType, socket};

const SIOCETHTOOL: Opcode = 0x8946;
const ETHTOOL_GLINK: u32 = 0x0a;
const NAME_BYTES: usize = 16;

/// `struct ethtool_value`.
#[repr(C)]
struct Value {
    command: u32,
    data: u32,
}

/// `struct ifreq`. Its union is 24 bytes on 64-bit targets and 16 bytes on 32-bit targets.
#[repr(C)]
struct Request {
    name: [u8; NAME_BYTES],
    value: *mut Value,
    rest: [usize; 2],
}

/// Syncs the device's link state and returns whether it has a carrier. The device must be in the thread's
/// network namespace.
pub(super) fn settle(device: &str) -> Result<bool> {
    let mut name = [0; NAME_BYTES];
    // Leave the NUL terminator intact.
    let prefix = name[..NAME_BYTES - 1].get_mut(..device.len()).ok_or(Errno::NODEV)?;
    prefix.copy_from_slice(device.as_bytes());
    let ioctl_socket = socket(AddressFamily::INET, SocketType::DGRAM, None)?;
    let mut value = Value { command: ETHTOOL_GLINK, data: 0 };
    let mut request = Request { name, value: &raw mut value, rest: [0; 2] };
    // SAFETY: SIOCETHTOOL takes an `ifreq`. `Request` has the same layout and is at least as large. It points
    // to an `ethtool_value`, as ETHTOOL_GLINK requires, that outlives the call.
    unsafe {
        let updater = Updater::<SIOCETHTOOL, Request>::new(&mut request);
        ioctl(ioctl_socket.as_fd(), updater)?;
    }
    Ok(value.data != 0)
}
