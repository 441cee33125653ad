//! Deletes a sandbox's conntrack entries when its address is released. Otherwise they would count against the
//! connection limit of the next sandbox at that address, and deliver late replies to it.

use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;

use netlink_packet_core::{DefaultNla, Emitable, NLA_F_NESTED};
use netlink_packet_netfilter::conntrack::{ConntrackAttribute, ConntrackMessage, IPTuple, Tuple};
use netlink_packet_netfilter::nftables::NfTablesMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::protocols::NETLINK_NETFILTER;

use super::elements::{self, Change, Element};
use super::layout::Layout;
use super::netlink::Netlink;

const IPCTNL_MSG_CT_GET: u8 = 1;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_FILTER: u16 = 25;
const CTA_FILTER_ORIG_FLAGS: u16 = 1;
const CTA_FILTER_FLAG_IP_SRC: u32 = 1;

/// Deletes the entries of the connections that `address` opened, and resets their count. Blocking.
pub(super) fn clear(layout: &Layout, address: Ipv4Addr) -> io::Result<()> {
    let mut netlink = Netlink::connect(NETLINK_NETFILTER)?;
    // A dump scans the host's whole table, so skip it if the sandbox has no connections.
    let counter = Element::Flows(address);
    let lookup = NfTablesMessage::GetSetElement(elements::element_message(layout, &counter));
    if !found(netlink.perform(vec![(message(NetfilterProtoFamily::Inet, lookup), 0)]))? {
        return Ok(());
    }
    let source = IPTuple::SourceAddress(address.into());
    let entries = netlink.dump(message(NetfilterProtoFamily::IPv4, list_by_source(&source)))?;
    for tuple in entries.into_iter().filter_map(|entry| original_tuple(entry, &source)) {
        let delete = message(NetfilterProtoFamily::IPv4, ConntrackMessage::Delete(vec![tuple]));
        // The entry may have expired since the dump.
        found(netlink.perform(vec![(delete, 0)]))?;
    }
    elements::apply(layout, &[Change::Delete(counter)])
}

fn message(family: NetfilterProtoFamily, inner: impl Into<NetfilterMessageInner>) -> NetfilterMessage {
    NetfilterMessage::new(NetfilterHeader::new(family, 0, 0), inner)
}

/// Converts `ENOENT` to `false`.
fn found(result: io::Result<()>) -> io::Result<bool> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
        result => result.map(|()| true),
    }
}

/// Uses raw attributes, because `ConntrackAttribute` has no filter and drops the nested flag of unknown kinds.
fn list_by_source(source: &IPTuple) -> ConntrackMessage {
    let flags = DefaultNla::new(CTA_FILTER_ORIG_FLAGS, CTA_FILTER_FLAG_IP_SRC.to_ne_bytes().to_vec());
    let attributes =
        vec![nested(CTA_TUPLE_ORIG, &Tuple::Ip(vec![source.clone()])), nested(CTA_FILTER, &flags)];
    ConntrackMessage::Other { message_type: IPCTNL_MSG_CT_GET, attributes }
}

fn nested(kind: u16, inner: &impl Emitable) -> DefaultNla {
    let mut value = vec![0; inner.buffer_len()];
    inner.emit(&mut value);
    DefaultNla::new(kind | NLA_F_NESTED, value)
}

/// Returns the attribute that identifies the entry. Checks the source again, because a kernel that ignored the
/// filter would list every connection of the host.
fn original_tuple(entry: NetfilterMessage, source: &IPTuple) -> Option<ConntrackAttribute> {
    let NetfilterMessageInner::Conntrack(ConntrackMessage::New(attributes)) = entry.inner else {
        return None;
    };
    let has_source = |part: &Tuple| matches!(part, Tuple::Ip(addresses) if addresses.contains(source));
    attributes.into_iter().find(|attribute| matches!(attribute, ConntrackAttribute::CtaTupleOrig(parts) if parts.iter().any(has_source)))
}
