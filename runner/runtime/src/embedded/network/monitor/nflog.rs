//! Receives the packet headers that the firewall logs through NFLOG.

use std::io::{self, ErrorKind};
use std::net::Ipv4Addr;
use std::ops::Range;

use atoll_api::egress::{Action, Protocol};
use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_netfilter::nflog::{ConfigCmd, ConfigMode, ConfigNla, PacketNla, ULogMessage};
use netlink_packet_netfilter::{
    NetfilterHeader, NetfilterMessage, NetfilterMessageInner, NetfilterProtoFamily,
};
use netlink_sys::{Socket, protocols::NETLINK_NETFILTER};
use parking_lot::Mutex;
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::embedded::network::netlink::Netlink;

/// Each runner on a host binds the first free group.
const GROUPS: Range<u16> = 41_000..41_256;
/// The IPv4 header and the ports. The firewall drops packets with IP options.
const HEADER_BYTES: u32 = 24;
const SOCKET_BUFFER_BYTES: usize = 4 << 20;
/// More messages than the socket buffer holds.
const DRAIN_MAX: usize = 16_384;

pub(super) struct Nflog {
    pub(super) group: u16,
    socket: AsyncFd<Socket>,
    /// Held from receiving a packet until it has been handled.
    draining: Mutex<()>,
}

pub(super) struct Packet {
    pub(super) action: Action,
    pub(super) protocol: Protocol,
    pub(super) from: Ipv4Addr,
    pub(super) to: Ipv4Addr,
    pub(super) port: Option<u16>,
}

impl Nflog {
    pub(super) fn bind() -> io::Result<Nflog> {
        let mut netlink = Netlink::connect(NETLINK_NETFILTER)?;
        let group = bind_free_group(&mut netlink)?;
        let socket = netlink.into_socket();
        socket.set_non_blocking(true)?;
        if let Err(error) = set_socket_recv_buffer_size_force(&socket, SOCKET_BUFFER_BYTES) {
            tracing::debug!(%error, "cannot enlarge the NFLOG buffer");
        }
        #[expect(deprecated, reason = "this socket type cannot close or swap its descriptor")]
        let socket = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(Nflog { group, socket, draining: Mutex::default() })
    }

    /// Handles packets as they arrive.
    pub(super) async fn run(&self, handle: impl Fn(Packet)) {
        while let Ok(mut ready) = self.socket.readable().await {
            if self.drain(&handle) {
                ready.clear_ready();
            }
            tokio::task::yield_now().await;
        }
    }

    /// Handles every packet that was logged before this call. Returns whether the socket is now empty.
    pub(super) fn drain(&self, handle: impl Fn(Packet)) -> bool {
        let _guard = self.draining.lock();
        for _ in 0..DRAIN_MAX {
            match self.socket.get_ref().recv_from_full() {
                Ok((bytes, _)) => parse(&bytes).into_iter().for_each(&handle),
                Err(error) if error.kind() == ErrorKind::WouldBlock => return true,
                Err(error) => tracing::warn!(%error, "some connections are missing from egress logs"),
            }
        }
        false
    }
}

fn bind_free_group(netlink: &mut Netlink<NetfilterMessage>) -> io::Result<u16> {
    for group in GROUPS {
        // A threshold of 1 delivers each packet immediately, in its own datagram.
        let config =
            vec![ConfigCmd::Bind.into(), ConfigMode::new_packet(HEADER_BYTES).into(), ConfigNla::QThresh(1)];
        let header = NetfilterHeader::new(NetfilterProtoFamily::IPv4, 0, group);
        match netlink.perform(vec![(NetfilterMessage::new(header, ULogMessage::Config(config)), 0)]) {
            Err(error) if matches!(error.kind(), ErrorKind::PermissionDenied | ErrorKind::ResourceBusy) => {}
            result => return result.map(|()| group),
        }
    }
    Err(io::Error::other("no NFLOG group is available"))
}

fn parse(bytes: &[u8]) -> Option<Packet> {
    let payload = NetlinkMessage::<NetfilterMessage>::deserialize(bytes).ok()?.payload;
    let NetlinkPayload::InnerMessage(message) = payload else { return None };
    let NetfilterMessageInner::ULog(ULogMessage::Packet(attributes)) = message.inner else { return None };
    let (mut action, mut header) = (Action::Deny, Vec::new());
    for attribute in attributes {
        match attribute {
            PacketNla::Prefix(prefix) if prefix.as_bytes() == b"allow" => action = Action::Allow,
            PacketNla::Payload(bytes) => header = bytes,
            _ => {}
        }
    }
    let address = |offset: usize| Some(Ipv4Addr::from(*header.get(offset..)?.first_chunk::<4>()?));
    let port = || Some(u16::from_be_bytes(*header.get(22..)?.first_chunk()?));
    let (protocol, port) = match i32::from(*header.get(9)?) {
        libc::IPPROTO_TCP => (Protocol::Tcp, port()),
        libc::IPPROTO_UDP => (Protocol::Udp, port()),
        libc::IPPROTO_ICMP => (Protocol::Icmp, None),
        _ => (Protocol::Ip, None),
    };
    Some(Packet { action, protocol, from: address(12)?, to: address(16)?, port })
}
