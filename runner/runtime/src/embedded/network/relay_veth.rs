//! A veth pair inside a sandbox's network namespace, for a gVisor that uses its own network stack. gVisor
//! takes over every device that has an address. The other end stays with the host kernel, so that the runner
//! can connect: see [`atoll_api::daemon::relay`].
//!
//! ```text
//!   runner's socket ── kernel ── runner0 ──veth── atoll0 ── gVisor ── daemon ── process on localhost
//!                                        host ──veth── eth0 ──┘
//! ```

use std::fs;
use std::net::{IpAddr, Ipv4Addr};

use atoll_api::daemon::relay::{RUNNER, SANDBOX};
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressMessage};
use netlink_packet_route::link::{
    InfoData, InfoKind, InfoVeth, LinkAttribute, LinkFlags, LinkInfo, LinkMessage,
};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::carrier;
use super::inside::LOOPBACK_INDEX;
use super::link::{LinkError, QUEUES, index_of, neighbour, step, up};
use super::netlink::{Request, Rtnetlink};

struct End {
    name: &'static str,
    mac: [u8; 6],
}

const RUNNER_END: End = End { name: "runner0", mac: [2, 0, 0, 0, 0, 1] };
const GVISOR_END: End = End { name: "atoll0", mac: [2, 0, 0, 0, 0, 2] };
const PREFIX_BITS: u8 = 30;
const LOCAL_TABLE: u8 = 255;

/// Creates the pair in the calling thread's network namespace.
pub(super) fn create() -> Result<(), LinkError> {
    // The kernel also receives every packet addressed to gVisor, and must drop it.
    step("switch forwarding off in a sandbox", fs::write("/proc/sys/net/ipv4/ip_forward", "0"))?;
    let mut netlink = step("open a netlink socket in a sandbox", Rtnetlink::open())?;
    step("create the relay veth pair in a sandbox", netlink.perform(vec![veth_pair()]))?;
    let runner = step("look up the relay veth pair", index_of(RUNNER_END.name))?;
    let gvisor = step("look up the relay veth pair", index_of(GVISOR_END.name))?;
    let requests = vec![
        gvisor_address(gvisor),
        up(runner, LinkFlags::Up | LinkFlags::Noarp),
        up(gvisor, LinkFlags::Up),
        neighbour(runner, SANDBOX, GVISOR_END.mac),
        neighbour(gvisor, RUNNER, RUNNER_END.mac),
        // If the runner's address were assigned to a device, gVisor would take it over.
        local_route(RUNNER),
        route_to_gvisor(runner),
    ];
    step("set up the relay veth pair in a sandbox", netlink.perform(requests))?;
    step("wait for a veth pair", carrier::settle(RUNNER_END.name)).map(drop)
}

fn veth_pair() -> Request {
    let link = |end: End| {
        let mut link = LinkMessage::default();
        link.attributes = vec![
            LinkAttribute::IfName(end.name.into()),
            LinkAttribute::Address(end.mac.into()),
            LinkAttribute::NumTxQueues(QUEUES),
            LinkAttribute::NumRxQueues(QUEUES),
        ];
        link
    };
    let mut pair = link(RUNNER_END);
    pair.attributes.push(LinkAttribute::LinkInfo(vec![
        LinkInfo::Kind(InfoKind::Veth),
        LinkInfo::Data(InfoData::Veth(InfoVeth::Peer(link(GVISOR_END)))),
    ]));
    (RouteNetlinkMessage::NewLink(pair), NLM_F_CREATE | NLM_F_EXCL)
}

fn gvisor_address(index: u32) -> Request {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = PREFIX_BITS;
    message.header.index = index;
    message.attributes =
        vec![AddressAttribute::Local(IpAddr::V4(SANDBOX)), AddressAttribute::Address(IpAddr::V4(SANDBOX))];
    (RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE)
}

/// Makes the kernel treat an address as its own, without assigning it to a device.
pub(super) fn local_route(address: Ipv4Addr) -> Request {
    let mut route = route(RouteType::Local, RouteScope::Host, LOCAL_TABLE);
    route.attributes =
        vec![RouteAttribute::Destination(RouteAddress::Inet(address)), RouteAttribute::Oif(LOOPBACK_INDEX)];
    (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Builds the route to gVisor, which takes effect once gVisor has taken over its address.
fn route_to_gvisor(index: u32) -> Request {
    let mut route = route(RouteType::Unicast, RouteScope::Link, RouteHeader::RT_TABLE_MAIN);
    route.attributes = vec![
        RouteAttribute::Destination(RouteAddress::Inet(SANDBOX)),
        RouteAttribute::PrefSource(RouteAddress::Inet(RUNNER)),
        RouteAttribute::Oif(index),
    ];
    (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE)
}

fn route(kind: RouteType, scope: RouteScope, table: u8) -> RouteMessage {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet;
    route.header.destination_prefix_length = 32;
    route.header.protocol = RouteProtocol::Static;
    (route.header.kind, route.header.scope, route.header.table) = (kind, scope, table);
    route
}
