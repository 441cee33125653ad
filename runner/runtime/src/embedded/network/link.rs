//! Creates a veth pair per sandbox, with one end as `eth0` in the sandbox's network namespace. The functions
//! are blocking and stateless, so processes without Tokio can use them.
//!
//! There is no bridge. The host routes to each sandbox over its own veth pair, so there is no shared segment
//! for MAC learning, flooding or spoofing, and no 1023-port limit. The firewall validates source addresses
//! with a reverse path check (`fib saddr . iif`). Both ends have permanent neighbour entries, and the host
//! ignores ARP from sandboxes, which could otherwise fill its neighbour table.

use std::io;
use std::net::Ipv4Addr;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::LazyLock;

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::link::{
    AfSpecInet, AfSpecInet6, AfSpecUnspec, In6AddrGenMode, InetDevConf, InfoData, InfoKind, InfoVeth,
    LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::neighbour::{
    NeighbourAddress, NeighbourAttribute, NeighbourMessage, NeighbourState,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::io::Errno;
use rustix::net::netdevice::name_to_index;
use rustix::net::{AddressFamily as SocketFamily, SocketType, socket};

use super::layout::Layout;
use super::netlink::{Request, Rtnetlink};
use super::{carrier, inside};

/// The sandbox's end. Its index varies, because tunnel drivers such as `ipip` add a device to every new namespace.
pub(super) const INSIDE_DEVICE: &str = "eth0";
/// The default is one queue per CPU, and each costs a sysfs directory to create and remove.
pub(super) const QUEUES: u32 = 1;

/// A sandbox's assigned slot and addresses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Lease {
    pub slot: u16,
    pub address: Ipv4Addr,
    pub gateway: Ipv4Addr,
    /// Prefix length of the address in the sandbox. 32, because everything else is behind the gateway.
    pub prefix_bits: u8,
}

#[derive(Debug, thiserror::Error)]
pub enum LinkError {
    #[error("the network range {0} has no slot {1}: give the node a wider range")]
    NoSuchSlot(ipnet::Ipv4Net, u16),
    #[error("cannot {0}: {1}")]
    Kernel(&'static str, #[source] io::Error),
}

/// Adds the name of the step to an error.
pub(super) fn step<T, E: Into<io::Error>>(
    action: &'static str,
    result: Result<T, E>,
) -> Result<T, LinkError> {
    result.map_err(|error| LinkError::Kernel(action, error.into()))
}

/// Connects a new network namespace and configures its address, route, `lo` and sysctls. Replaces any stale
/// veth pair in the slot. The calling thread must be in the host's network namespace, and temporarily enters
/// `netns`.
///
/// # Panics
/// Panics if the thread cannot return, since it would keep running in the wrong namespace.
pub fn attach(layout: &Layout, slot: u16, netns: BorrowedFd<'_>) -> Result<Lease, LinkError> {
    let address = layout.address(slot).ok_or_else(|| LinkError::NoSuchSlot(layout.range(), slot))?;
    inside::set_sysctls(netns)?;
    let device = layout.device(slot);
    let mut host = step("open a netlink socket", Rtnetlink::open())?;
    if let Err(error) = host.perform(vec![veth_pair(&device, address, netns)]) {
        if Errno::from_io_error(&error) != Some(Errno::EXIST) {
            return Err(LinkError::Kernel("create a veth pair", error));
        }
        step("remove an old veth pair", remove(&mut host, &device))?;
        step("create a veth pair", host.perform(vec![veth_pair(&device, address, netns)]))?;
    }
    let result = connect(layout, &mut host, &device, address, netns);
    if result.is_err() {
        // The first error is the one to report.
        let _ = remove(&mut host, &device);
    }
    result.map(|()| Lease { slot, address, gateway: layout.gateway(), prefix_bits: 32 })
}

/// Removes the slot's veth pair. Succeeds if there is none: the kernel removes it soon after the sandbox's namespace.
pub fn detach(layout: &Layout, slot: u16) -> Result<(), LinkError> {
    let mut host = step("open a netlink socket", Rtnetlink::open())?;
    step("remove a veth pair", remove(&mut host, &layout.device(slot)))
}

/// The slots that have a veth pair now.
pub fn attached(layout: &Layout) -> Result<Vec<u16>, LinkError> {
    let mut host = step("open a netlink socket", Rtnetlink::open())?;
    let names = step("list network devices", device_names(&mut host))?;
    Ok(names.iter().filter_map(|name| layout.slot_of_device(name)).collect())
}

pub(super) fn device_names(host: &mut Rtnetlink) -> io::Result<Vec<String>> {
    let found = host.dump(RouteNetlinkMessage::GetLink(LinkMessage::default()))?;
    let links = found.into_iter().filter_map(|message| match message {
        RouteNetlinkMessage::NewLink(link) => Some(link),
        _ => None,
    });
    Ok(links
        .flat_map(|link| link.attributes)
        .filter_map(|attribute| match attribute {
            LinkAttribute::IfName(name) => Some(name),
            _ => None,
        })
        .collect())
}

fn connect(
    layout: &Layout,
    host: &mut Rtnetlink,
    device: &str,
    address: Ipv4Addr,
    netns: BorrowedFd<'_>,
) -> Result<(), LinkError> {
    let index = step("look up a veth pair", index_of(device))?;
    let requests = vec![
        reverse_path_filter(index),
        up(index, LinkFlags::Up | LinkFlags::Noarp),
        neighbour(index, address, Layout::sandbox_mac(address)),
        route_to(index, address),
    ];
    step("bring up the host's end of a veth pair", host.perform(requests))?;
    inside::configure(layout, address, netns)?;
    // The other end came up second, so it can already transmit.
    match step("wait for a veth pair", carrier::settle(device))? {
        true => Ok(()),
        false => Err(LinkError::Kernel("connect a veth pair", io::ErrorKind::NotConnected.into())),
    }
}

fn veth_pair(device: &str, address: Ipv4Addr, netns: BorrowedFd<'_>) -> Request {
    let mut peer = LinkMessage::default();
    peer.attributes = vec![
        LinkAttribute::IfName(INSIDE_DEVICE.into()),
        LinkAttribute::Address(Layout::sandbox_mac(address).to_vec()),
        LinkAttribute::NumTxQueues(QUEUES),
        LinkAttribute::NumRxQueues(QUEUES),
        LinkAttribute::NetNsFd(netns.as_raw_fd()),
    ];
    let mut link = LinkMessage::default();
    link.attributes = vec![
        LinkAttribute::IfName(device.to_owned()),
        LinkAttribute::Address(Layout::host_mac(address).to_vec()),
        LinkAttribute::NumTxQueues(QUEUES),
        LinkAttribute::NumRxQueues(QUEUES),
        LinkAttribute::LinkInfo(vec![
            LinkInfo::Kind(InfoKind::Veth),
            LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(peer))),
        ]),
    ];
    (RouteNetlinkMessage::NewLink(link), NLM_F_CREATE | NLM_F_EXCL)
}

/// Sets `rp_filter`, which drops spoofed packets even without the firewall. [`super::guard`] relies on source addresses.
fn reverse_path_filter(index: u32) -> Request {
    let mut settings = InetDevConf::default();
    settings.rp_filter = 1;
    let mut link = LinkMessage::default();
    link.header.index = index;
    link.attributes =
        vec![LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet(vec![AfSpecInet::DevConfRequest(
            settings,
        )])])];
    (RouteNetlinkMessage::SetLink(link), 0)
}

/// Brings a device up, without an IPv6 address, because sandboxes have no IPv6.
pub(super) fn up(index: u32, flags: LinkFlags) -> Request {
    static HAS_IPV6: LazyLock<bool> = LazyLock::new(|| {
        !matches!(socket(SocketFamily::INET6, SocketType::DGRAM, None), Err(Errno::AFNOSUPPORT))
    });
    let mut link = up_message(index, flags);
    // A kernel without IPv6, as with `ipv6.disable=1`, rejects the whole request if it has this attribute.
    if *HAS_IPV6 {
        let no_address = AfSpecInet6::AddrGenMode(In6AddrGenMode::None);
        link.attributes = vec![LinkAttribute::AfSpecUnspec(vec![AfSpecUnspec::Inet6(vec![no_address])])];
    }
    (RouteNetlinkMessage::SetLink(link), 0)
}

pub(super) fn up_message(index: u32, flags: LinkFlags) -> LinkMessage {
    let mut link = LinkMessage::default();
    link.header.index = index;
    link.header.flags = flags;
    link.header.change_mask = flags;
    link
}

pub(super) fn neighbour(index: u32, address: Ipv4Addr, mac: [u8; 6]) -> Request {
    let mut neighbour = NeighbourMessage::default();
    neighbour.header.family = AddressFamily::Inet;
    neighbour.header.ifindex = index;
    neighbour.header.state = NeighbourState::Permanent;
    neighbour.header.kind = RouteType::Unicast;
    neighbour.attributes = vec![
        NeighbourAttribute::Destination(NeighbourAddress::Inet(address)),
        NeighbourAttribute::LinkLayerAddress(mac.to_vec()),
    ];
    (RouteNetlinkMessage::NewNeighbour(neighbour), NLM_F_CREATE | NLM_F_REPLACE)
}

fn route_to(index: u32, address: Ipv4Addr) -> Request {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet;
    route.header.destination_prefix_length = 32;
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Static;
    route.header.scope = RouteScope::Link;
    route.header.kind = RouteType::Unicast;
    route.attributes =
        vec![RouteAttribute::Destination(RouteAddress::Inet(address)), RouteAttribute::Oif(index)];
    (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Succeeds if there is no such device.
pub(super) fn remove(host: &mut Rtnetlink, device: &str) -> io::Result<()> {
    let mut link = LinkMessage::default();
    link.attributes = vec![LinkAttribute::IfName(device.to_owned())];
    match host.perform(vec![(RouteNetlinkMessage::DelLink(link), 0)]) {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::NODEV) => Ok(()),
        other => other,
    }
}

pub(super) fn index_of(device: &str) -> rustix::io::Result<u32> {
    let ioctl_socket = socket(SocketFamily::INET, SocketType::DGRAM, None)?;
    name_to_index(ioctl_socket.as_fd(), device)
}
