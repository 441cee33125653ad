//! Blocks the sandboxes' traffic while the node's nftables table is missing, as it is after `nft flush ruleset`.
//!
//! XFRM policies (ip-xfrm(8)) drop the sandboxes' packets unless they have a mark, which the table sets. The policies
//! are outside nftables and need no process. In contrast, a table with the flag `owner` is protected only while the
//! runner lives, and routing rules do not apply to packets for the host itself. All functions block.

use std::convert::Infallible;
use std::io;

use ipnet::Ipv4Net;
use netlink_packet_core::{NetlinkDeserializable, NetlinkHeader, NetlinkSerializable};
use netlink_sys::protocols::NETLINK_XFRM;
use rustix::io::Errno;

use super::anchor;
use super::layout::Layout;
use super::netlink::Netlink;

/// The mark of packets that the table has seen. Any mark passes the policies, so the table never has to change one
/// that the host uses for routing.
pub(super) const MARK: u32 = 0x40;

/// The constants of `linux/xfrm.h`.
const XFRM_MSG_NEWPOLICY: u16 = 0x13;
const XFRM_MSG_DELPOLICY: u16 = 0x14;
const XFRMA_MARK: u16 = 21;
const XFRM_POLICY_IN: u8 = 0;
const XFRM_POLICY_FWD: u8 = 2;
const XFRM_POLICY_BLOCK: u8 = 1;

/// The address of a packet that must be in the sandboxes' range.
#[derive(Clone, Copy)]
enum Address {
    Source,
    Destination,
}

const POLICIES: [(u8, Address); 3] = [
    (XFRM_POLICY_IN, Address::Source),
    (XFRM_POLICY_FWD, Address::Source),
    (XFRM_POLICY_FWD, Address::Destination),
];

/// Returns whether the kernel has XFRM policies.
pub(super) fn is_supported() -> bool {
    !matches!(connect(), Ok(None))
}

/// Adds the missing policies, if the kernel supports them. Load the table first.
pub(super) fn ensure(layout: &Layout) -> io::Result<()> {
    let messages = POLICIES.map(|(direction, address)| Message::add(layout.range(), direction, address));
    perform(messages, Errno::EXIST)
}

/// Returns the ranges that this node has guarded. Its configured range may belong to another node instead.
pub(super) fn ranges(layout: &Layout) -> io::Result<Vec<Ipv4Net>> {
    let device = layout.anchor();
    Ok(anchor::routes()?.into_iter().filter(|route| route.device == device).map(|route| route.to).collect())
}

/// Removes the policies of a range. Succeeds if there are none.
pub(super) fn remove(range: Ipv4Net) -> io::Result<()> {
    perform(POLICIES.map(|(direction, address)| Message::delete(range, direction, address)), Errno::NOENT)
}

fn connect() -> io::Result<Option<Netlink<Message>>> {
    match Netlink::connect(NETLINK_XFRM) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::PROTONOSUPPORT) => Ok(None),
        connected => connected.map(Some),
    }
}

fn perform(messages: impl IntoIterator<Item = Message>, ignored: Errno) -> io::Result<()> {
    let Some(mut kernel) = connect()? else { return Ok(()) };
    messages.into_iter().try_for_each(|message| match kernel.perform(vec![(message, 0)]) {
        Err(error) if Errno::from_io_error(&error) == Some(ignored) => Ok(()),
        result => result,
    })
}

/// An XFRM message, for which the netlink libraries have no type.
struct Message {
    kind: u16,
    bytes: Vec<u8>,
}

impl Message {
    /// Encodes `struct xfrm_userpolicy_info`.
    fn add(range: Ipv4Net, direction: u8, address: Address) -> Message {
        const SIZE: usize = 168;
        const DIRECTION_OFFSET: usize = 160;
        const ACTION_OFFSET: usize = 161;
        let mut bytes = select_unmarked(SIZE, range, address);
        bytes[DIRECTION_OFFSET] = direction;
        bytes[ACTION_OFFSET] = XFRM_POLICY_BLOCK;
        Message { kind: XFRM_MSG_NEWPOLICY, bytes }
    }

    /// Encodes `struct xfrm_userpolicy_id`.
    fn delete(range: Ipv4Net, direction: u8, address: Address) -> Message {
        const SIZE: usize = 64;
        const DIRECTION_OFFSET: usize = 60;
        let mut bytes = select_unmarked(SIZE, range, address);
        bytes[DIRECTION_OFFSET] = direction;
        Message { kind: XFRM_MSG_DELPOLICY, bytes }
    }
}

/// Encodes a structure of `size` bytes that starts with `struct xfrm_selector`, followed by the attribute for mark 0.
fn select_unmarked(size: usize, range: Ipv4Net, address: Address) -> Vec<u8> {
    const FAMILY_OFFSET: usize = 40;
    const ATTRIBUTE_SIZE: u16 = 12;
    let (address_offset, prefix_offset): (usize, usize) = match address {
        Address::Destination => (0, 42),
        Address::Source => (16, 43),
    };
    let mut bytes = vec![0_u8; size];
    bytes[address_offset..][..4].copy_from_slice(&range.network().octets());
    bytes[prefix_offset] = range.prefix_len();
    bytes[FAMILY_OFFSET..][..2].copy_from_slice(&(libc::AF_INET as u16).to_ne_bytes());
    let (mark, mask) = (0, u32::MAX);
    bytes.extend([ATTRIBUTE_SIZE, XFRMA_MARK].into_iter().flat_map(u16::to_ne_bytes));
    bytes.extend([mark, mask].into_iter().flat_map(u32::to_ne_bytes));
    bytes
}

impl NetlinkSerializable for Message {
    fn message_type(&self) -> u16 {
        self.kind
    }

    fn buffer_len(&self) -> usize {
        self.bytes.len()
    }

    fn serialize(&self, buffer: &mut [u8]) {
        buffer[..self.bytes.len()].copy_from_slice(&self.bytes);
    }
}

impl NetlinkDeserializable for Message {
    type Error = Infallible;

    fn deserialize(header: &NetlinkHeader, payload: &[u8]) -> Result<Message, Infallible> {
        Ok(Message { kind: header.message_type, bytes: payload.to_vec() })
    }
}
