//! Configures the sandbox's end of its veth pair, from inside its network namespace.

use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::address::{AddressAttribute, AddressMessage, AddressScope};
use netlink_packet_route::link::LinkFlags;
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteMessage, RouteProtocol, RouteScope, RouteType,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::fs::{CWD, Mode, OFlags, openat};
use rustix::mount::{FsMountFlags, FsOpenFlags, MountAttrFlags, fsconfig_create, fsmount, fsopen};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::layout::Layout;
use super::link::{INSIDE_DEVICE, LinkError, index_of, neighbour, step, up, up_message};
use super::netlink::{Request, Rtnetlink};

pub(super) const LOOPBACK_INDEX: u32 = 1;

/// `/proc/sys/net` shows the network namespace of the thread that opens it.
const SYSCTLS: [(&str, &str); 2] = [
    // Disable IPv6 addresses and neighbour discovery on later devices. `lo` already exists, so it keeps ::1 for
    // programs that need it.
    ("sys/net/ipv6/conf/default/disable_ipv6", "1"),
    // Any user may bind ports below 1024, since sandbox users are not host users.
    ("sys/net/ipv4/ip_unprivileged_port_start", "0"),
];

/// Must run before eth0 is created, so that eth0 inherits `disable_ipv6`. Writing a device's own setting
/// busy-waits for the host-wide RTNL lock, which is contended while sandboxes are created and deleted.
pub(super) fn set_sysctls(netns: BorrowedFd<'_>) -> Result<(), LinkError> {
    with_netns(netns, write_sysctls)
}

pub(super) fn configure(layout: &Layout, address: Ipv4Addr, netns: BorrowedFd<'_>) -> Result<(), LinkError> {
    with_netns(netns, || configure_current_netns(layout, address))
}

/// Runs `work` in a network namespace.
///
/// # Panics
/// Panics if the thread cannot return to its original namespace.
pub(super) fn with_netns<T>(
    netns: BorrowedFd<'_>,
    work: impl FnOnce() -> Result<T, LinkError>,
) -> Result<T, LinkError> {
    let host_netns = step(
        "open the host's network namespace",
        openat(CWD, "/proc/thread-self/ns/net", OFlags::RDONLY | OFlags::CLOEXEC, Mode::empty()),
    )?;
    step(
        "enter a sandbox's network namespace",
        move_into_link_name_space(netns, Some(LinkNameSpaceType::Network)),
    )?;
    let result = work();
    move_into_link_name_space(host_netns.as_fd(), Some(LinkNameSpaceType::Network))
        .expect("a thread may return to the network namespace that it came from");
    result
}

fn write_sysctls() -> Result<(), LinkError> {
    let dir_flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let proc =
        step("open /proc", mount_private_proc().or_else(|_| openat(CWD, "/proc", dir_flags, Mode::empty())))?;
    for (path, value) in SYSCTLS {
        let file = openat(&proc, path, OFlags::WRONLY | OFlags::CLOEXEC, Mode::empty());
        match file.and_then(|file| rustix::io::write(file, value.as_bytes())).map_err(io::Error::from) {
            Ok(_) => {}
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound && path.contains("/ipv6/") => {}
            Err(error) => return Err(LinkError::Kernel("write a sandbox's network settings", error)),
        }
    }
    Ok(())
}

fn configure_current_netns(layout: &Layout, address: Ipv4Addr) -> Result<(), LinkError> {
    let mut netlink = step("open a netlink socket in a sandbox", Rtnetlink::open())?;
    let index = step("look up eth0 in a sandbox", index_of(INSIDE_DEVICE))?;
    let requests = vec![
        up_loopback(),
        with_address(index, address),
        up(index, LinkFlags::Up),
        neighbour(index, layout.gateway(), Layout::host_mac(address)),
        default_route(index, layout.gateway()),
    ];
    step("set up eth0 in a sandbox", netlink.perform(requests))
}

/// Mounts a private procfs. In the host's, the sysctl entries of all namespaces share one list, so lookups
/// slow down with each sandbox.
fn mount_private_proc() -> rustix::io::Result<OwnedFd> {
    let context = fsopen("proc", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_create(&context)?;
    fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, MountAttrFlags::empty())
}

fn up_loopback() -> Request {
    (RouteNetlinkMessage::SetLink(up_message(LOOPBACK_INDEX, LinkFlags::Up)), 0)
}

fn with_address(index: u32, address: Ipv4Addr) -> Request {
    let mut message = AddressMessage::default();
    message.header.family = AddressFamily::Inet;
    message.header.prefix_len = 32;
    message.header.scope = AddressScope::Universe;
    message.header.index = index;
    message.attributes =
        vec![AddressAttribute::Local(IpAddr::V4(address)), AddressAttribute::Address(IpAddr::V4(address))];
    (RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)
}

/// Builds the default route. It needs `onlink`, because the gateway is outside the sandbox's /32.
fn default_route(index: u32, gateway: Ipv4Addr) -> Request {
    let mut route = RouteMessage::default();
    route.header.address_family = AddressFamily::Inet;
    route.header.table = RouteHeader::RT_TABLE_MAIN;
    route.header.protocol = RouteProtocol::Static;
    route.header.scope = RouteScope::Universe;
    route.header.kind = RouteType::Unicast;
    route.header.flags = RouteFlags::Onlink;
    route.attributes = vec![RouteAttribute::Gateway(RouteAddress::Inet(gateway)), RouteAttribute::Oif(index)];
    (RouteNetlinkMessage::NewRoute(route), NLM_F_CREATE | NLM_F_REPLACE)
}
