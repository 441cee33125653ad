//! Limits a sandbox's network bandwidth with a token bucket filter (tc-tbf(8)) on each end of its veth pair.
//!
//! The queue at the sandbox's end slows its sockets down before packets are lost. The sandbox cannot remove it,
//! because it has no `CAP_NET_ADMIN` in this network namespace.

use std::io;
use std::num::NonZeroU64;
use std::os::fd::BorrowedFd;

use netlink_packet_core::{DefaultNla, NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};

use super::inside::with_netns;
use super::layout::Layout;
use super::link::{INSIDE_DEVICE, LinkError, index_of, step};
use super::netlink::Rtnetlink;

/// The attributes and constants of `linux/pkt_sched.h`.
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
const TC_LINKLAYER_ETHERNET: u8 = 1;

/// The bucket and the queue each hold this fraction of a second.
const BUFFERS_PER_SECOND: u64 = 10;
/// A veth device sends TCP segments of up to 64 KiB, which the filter would otherwise have to split.
const BUFFER_BYTES_MIN: u64 = 128 << 10;
const BUFFER_BYTES_MAX: u64 = 16 << 20;

const ACTION: &str = "apply runtime.network_mbit_per_s, which needs the kernel module sch_tbf";

/// Fails if the kernel has no such filter. It is added to the anchor device, which transmits nothing.
pub(super) fn probe(layout: &Layout, bytes_per_s: NonZeroU64) -> Result<(), LinkError> {
    let index = step("look up the gateway's device", index_of(&layout.anchor()))?;
    step(ACTION, add_filter(index, bytes_per_s.get()))
}

/// Limits each direction of an attached slot. The calling thread temporarily enters `netns`.
pub(super) fn limit(
    layout: &Layout,
    slot: u16,
    netns: BorrowedFd<'_>,
    bytes_per_s: NonZeroU64,
) -> Result<(), LinkError> {
    let index = step("look up a veth pair", index_of(&layout.device(slot)))?;
    step(ACTION, add_filter(index, bytes_per_s.get()))?;
    with_netns(netns, || {
        let index = step("look up eth0 in a sandbox", index_of(INSIDE_DEVICE))?;
        step(ACTION, add_filter(index, bytes_per_s.get()))
    })
}

fn add_filter(index: u32, bytes_per_s: u64) -> io::Result<()> {
    let buffer_bytes = (bytes_per_s / BUFFERS_PER_SECOND).clamp(BUFFER_BYTES_MIN, BUFFER_BYTES_MAX) as u32;
    let options = [
        (TCA_TBF_PARMS, parameters(bytes_per_s, buffer_bytes)),
        (TCA_TBF_RATE64, bytes_per_s.to_ne_bytes().to_vec()),
        (TCA_TBF_BURST, buffer_bytes.to_ne_bytes().to_vec()),
    ];
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.parent = TcHandle::ROOT;
    message.attributes = vec![
        TcAttribute::Kind("tbf".into()),
        TcAttribute::Options(
            options.map(|(kind, value)| TcOption::Other(DefaultNla::new(kind, value))).into(),
        ),
    ];
    let request = (RouteNetlinkMessage::NewQueueDiscipline(message), NLM_F_CREATE | NLM_F_REPLACE);
    Rtnetlink::open()?.perform(vec![request])
}

/// Encodes `struct tc_tbf_qopt`, for which the netlink library has no type. Its other fields are zero.
fn parameters(bytes_per_s: u64, queue_bytes: u32) -> Vec<u8> {
    const LINK_LAYER_OFFSET: usize = 1;
    const RATE_OFFSET: usize = 8;
    const LIMIT_OFFSET: usize = 24;
    let mut bytes = vec![0; 36];
    bytes[LINK_LAYER_OFFSET] = TC_LINKLAYER_ETHERNET;
    bytes[RATE_OFFSET..][..4].copy_from_slice(&u32::try_from(bytes_per_s).unwrap_or(u32::MAX).to_ne_bytes());
    bytes[LIMIT_OFFSET..][..4].copy_from_slice(&queue_bytes.to_ne_bytes());
    bytes
}
