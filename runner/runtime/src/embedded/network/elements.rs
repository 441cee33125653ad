//! Firewall set updates, applied either as part of an `nft` script during a reload or as a netlink
//! transaction. Creates and DNS responses wait for these updates, and netlink takes under a millisecond
//! whereas spawning `nft` takes several.

use std::net::Ipv4Addr;
use std::time::Duration;
use std::{fmt, io};

use ipnet::Ipv4Net;
use netlink_packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_netfilter::nftables::{
    DataAttribute, ListAttribute, NfTablesMessage, SetElementAttribute, SetElementList, SetElementMessage,
};
use netlink_packet_netfilter::none::ControlMessage;
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily, NetfilterSubsystem,
};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_NETFILTER};
use rustix::net::sockopt::{Timeout, set_socket_timeout};

use super::layout::Layout;

/// Suffix of the set names. Bump it when a set's type changes, so that new sets are created.
const VERSION: u32 = 1;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum length of a comment in nft. The pin of a longer name is lost when the runner restarts.
const COMMENT_BYTES_MAX: usize = 128;
/// The TLV type of a comment in an element's user data.
const COMMENT: u8 = 0;
const DATA_VALUE: u16 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Set {
    /// Sandboxes whose egress is limited to the destinations in the other sets.
    Restricted,
    /// Pairs of a sandbox and a network that it may reach.
    Allowed,
    /// Exceptions from `Allowed`.
    Blocked,
    /// Pairs of a sandbox and a pinned address that it may reach only through the node's proxy.
    ProxyOnly,
    /// Sandboxes that keep an egress log.
    Logged,
    /// Pairs of a sandbox and an address that an allowed name resolved to. They expire. Other sites may
    /// share the address, so TCP to it goes through the node's proxy.
    Pinned,
    /// Pairs of sandboxes that share a private network.
    Linked,
    /// Pairs of a sandbox and a destination port that is redirected to the node's proxy.
    Intercepted,
    /// Sandboxes that have tracked connections, each with its count. The kernel adds these elements.
    Flows,
}

impl Set {
    pub(super) fn name(self) -> String {
        let name = match self {
            Set::Restricted => "restricted",
            Set::Allowed => "allowed",
            Set::Blocked => "blocked",
            Set::ProxyOnly => "proxy_only",
            Set::Logged => "logged",
            Set::Pinned => "pinned",
            Set::Linked => "linked",
            Set::Intercepted => "intercepted",
            Set::Flows => return "flows".to_owned(),
        };
        format!("{name}{VERSION}")
    }
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Element {
    Restricted(Ipv4Addr),
    Allowed(Ipv4Addr, Ipv4Net),
    Blocked(Ipv4Addr, Ipv4Net),
    ProxyOnly(Ipv4Addr, Ipv4Addr),
    Logged(Ipv4Addr),
    Pinned { from: Ipv4Addr, to: Ipv4Addr, name: String, timeout_s: u32 },
    Linked(Ipv4Addr, Ipv4Addr),
    Intercepted(Ipv4Addr, u16),
    Flows(Ipv4Addr),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Change {
    /// Succeeds if the element exists, and leaves it as it is.
    Add(Element),
    /// Succeeds if the element does not exist.
    Delete(Element),
    Flush(Set),
}

impl Element {
    pub(super) fn set(&self) -> Set {
        match self {
            Element::Restricted(_) => Set::Restricted,
            Element::Allowed(..) => Set::Allowed,
            Element::Blocked(..) => Set::Blocked,
            Element::ProxyOnly(..) => Set::ProxyOnly,
            Element::Logged(_) => Set::Logged,
            Element::Pinned { .. } => Set::Pinned,
            Element::Linked(..) => Set::Linked,
            Element::Intercepted(..) => Set::Intercepted,
            Element::Flows(_) => Set::Flows,
        }
    }

    /// Returns the DNS name if it is safe to use as a comment. Names may contain quotes and newlines, which
    /// `nft` would interpret.
    fn comment(&self) -> Option<&str> {
        let Element::Pinned { name, .. } = self else { return None };
        let plain = |b: u8| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'-' | b'_');
        ((1..=COMMENT_BYTES_MAX).contains(&name.len()) && name.bytes().all(plain)).then_some(name)
    }

    fn attributes(&self) -> Vec<SetElementAttribute> {
        let pair = |from: &Ipv4Addr, to: Ipv4Addr| [from.octets(), to.octets()].concat();
        let key = |bytes| SetElementAttribute::Key(DataAttribute::Value(bytes));
        match self {
            Element::Restricted(address) | Element::Logged(address) | Element::Flows(address) => {
                vec![key(address.octets().to_vec())]
            }
            Element::Allowed(from, to) | Element::Blocked(from, to) => vec![
                key(pair(from, to.network())),
                SetElementAttribute::KeyEnd(vec![DefaultNla::new(DATA_VALUE, pair(from, to.broadcast()))]),
            ],
            Element::Pinned { from, to, timeout_s, .. } => {
                let timeout = SetElementAttribute::Timeout(u64::from(*timeout_s) * 1000);
                let mut attributes = vec![key(pair(from, *to)), timeout];
                if let Some(comment) = self.comment() {
                    // The cast is safe, because comments are at most `COMMENT_BYTES_MAX` long.
                    let length = comment.len() as u8 + 1;
                    let bytes = [&[COMMENT, length], comment.as_bytes(), &[0]].concat();
                    attributes.push(SetElementAttribute::UserData(bytes));
                }
                attributes
            }
            Element::Linked(from, to) | Element::ProxyOnly(from, to) => vec![key(pair(from, *to))],
            // Each key component is padded to four bytes.
            Element::Intercepted(from, port) => {
                let [high, low] = port.to_be_bytes();
                vec![key([from.octets(), [high, low, 0, 0]].concat())]
            }
        }
    }
}

impl fmt::Display for Element {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Element::Restricted(address) | Element::Logged(address) | Element::Flows(address) => {
                write!(f, "{address}")
            }
            Element::Allowed(from, to) | Element::Blocked(from, to) => write!(f, "{from} . {to}"),
            Element::Pinned { from, to, timeout_s, .. } => {
                write!(f, "{from} . {to} timeout {timeout_s}s")?;
                self.comment().map_or(Ok(()), |comment| write!(f, " comment \"{comment}\""))
            }
            Element::Linked(from, to) | Element::ProxyOnly(from, to) => write!(f, "{from} . {to}"),
            Element::Intercepted(from, port) => write!(f, "{from} . {port}"),
        }
    }
}

/// Renders the changes as an `nft` script.
pub(super) fn script(layout: &Layout, changes: &[Change]) -> String {
    let named = |set: Set| format!("inet {} {}", layout.table(), set.name());
    let lines = changes.iter().map(|change| match change {
        Change::Add(element) => format!("add element {} {{ {element} }}\n", named(element.set())),
        Change::Delete(element) => {
            let set = named(element.set());
            format!("add element {set} {{ {element} }}\ndelete element {set} {{ {element} }}\n")
        }
        Change::Flush(set) => format!("flush set {}\n", named(*set)),
    });
    lines.collect()
}

/// Applies all changes or none. Blocking.
pub(super) fn apply(layout: &Layout, changes: &[Change]) -> io::Result<()> {
    let (create, delete) = (NfTablesMessage::NewSetElement, NfTablesMessage::DeleteSetElement);
    let mut messages: Vec<(NetfilterMessageInner, u16)> = Vec::with_capacity(changes.len() * 2);
    for change in changes {
        match change {
            Change::Add(element) => {
                messages.push((create(element_message(layout, element)).into(), NLM_F_CREATE))
            }
            Change::Delete(element) => {
                messages.push((create(element_message(layout, element)).into(), NLM_F_CREATE));
                messages.push((delete(element_message(layout, element)).into(), 0));
            }
            Change::Flush(set) => messages.push((delete(set_message(layout, *set)).into(), 0)),
        }
    }
    match messages.last_mut() {
        // The last message's ACK arrives after any errors for earlier messages.
        Some((_, flags)) => *flags |= NLM_F_ACK,
        None => return Ok(()),
    }
    commit(messages)
}

fn set_message(layout: &Layout, set: Set) -> SetElementMessage {
    SetElementMessage {
        attributes: vec![SetElementList::Table(layout.table()), SetElementList::Set(set.name())],
    }
}

pub(super) fn element_message(layout: &Layout, element: &Element) -> SetElementMessage {
    let mut message = set_message(layout, element.set());
    message.attributes.push(SetElementList::Elements(vec![ListAttribute::Element(element.attributes())]));
    message
}

fn commit(messages: Vec<(NetfilterMessageInner, u16)>) -> io::Result<()> {
    let begin = (ControlMessage::BatchBegin.into(), 0);
    let end = (ControlMessage::BatchEnd.into(), 0);
    let last = u32::try_from(messages.len()).map_err(io::Error::other)?;
    let (mut bytes, mut sequence) = (Vec::with_capacity(4096), 0);
    for (message, flags) in [begin].into_iter().chain(messages).chain([end]) {
        append(&mut bytes, message, flags, sequence);
        sequence += 1;
    }
    let socket = Socket::new(NETLINK_NETFILTER)?;
    socket.connect(&SocketAddr::new(0, 0))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(RESPONSE_TIMEOUT))?;
    socket.set_cap_ack(true)?;
    socket.send(&bytes, 0)?;
    loop {
        let (response, _) = socket.recv_from_full()?;
        let response = NetlinkMessage::<NetfilterMessage>::deserialize(&response)
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error.to_string()))?;
        if let NetlinkPayload::Error(error) = response.payload {
            match error.code {
                Some(_) => return Err(error.to_io()),
                None if response.header.sequence_number == last => break,
                None => {}
            }
        }
    }
    // The changes are in effect. After a deletion, closing the socket blocks for milliseconds while the kernel frees
    // the elements.
    if let Ok(runtime) = tokio::runtime::Handle::try_current() {
        runtime.spawn_blocking(move || drop(socket));
    }
    Ok(())
}

fn append(bytes: &mut Vec<u8>, inner: NetfilterMessageInner, flags: u16, sequence: u32) {
    let (family, resource) = match inner {
        NetfilterMessageInner::None(_) => {
            (NetfilterProtoFamily::Unspec, u16::from(u8::from(NetfilterSubsystem::NfTables)))
        }
        _ => (NetfilterProtoFamily::Inet, 0),
    };
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | flags;
    header.sequence_number = sequence;
    let message = NetfilterMessage::new(NetfilterHeader::new(family, 0, resource), inner);
    let mut packet = NetlinkMessage::new(header, message.into());
    packet.finalize();
    let (from, length) = (bytes.len(), packet.buffer_len());
    bytes.resize(from + length.next_multiple_of(4), 0);
    packet.serialize(&mut bytes[from..from + length]);
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::NodeId;

    use super::*;

    const SANDBOX: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 5);

    fn pin(name: &str) -> Element {
        Element::Pinned { from: SANDBOX, to: Ipv4Addr::new(192, 0, 2, 7), name: name.into(), timeout_s: 60 }
    }

    #[test]
    fn changes_render_as_nft_commands() {
        let layout = Layout::new(NodeId(1), "10.88.0.0/16".parse().unwrap()).unwrap();
        let network = "192.0.2.0/24".parse().unwrap();

        let script = script(
            &layout,
            &[
                Change::Add(Element::Allowed(SANDBOX, network)),
                Change::Delete(pin("a.org")),
                Change::Flush(Set::Pinned),
            ],
        );

        let pinned = "inet atoll_0000000000000001 pinned1";
        let element = "{ 10.88.0.5 . 192.0.2.7 timeout 60s comment \"a.org\" }";
        assert_eq!(
            script.lines().collect::<Vec<_>>(),
            [
                "add element inet atoll_0000000000000001 allowed1 { 10.88.0.5 . 192.0.2.0/24 }",
                &format!("add element {pinned} {element}"),
                &format!("delete element {pinned} {element}"),
                &format!("flush set {pinned}"),
            ]
        );
    }

    #[test]
    fn unsafe_names_are_omitted_from_comments() {
        for name in ["a\" }; flush ruleset", "a\nb", "\\", &"a".repeat(129)] {
            assert_eq!(pin(name).to_string(), "10.88.0.5 . 192.0.2.7 timeout 60s");
        }
    }
}
