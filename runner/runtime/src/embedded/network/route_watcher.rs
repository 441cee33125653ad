//! Detects when a route to another network appears or disappears, for example through a VPN, a late interface
//! or a new router.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_route::RouteNetlinkMessage;
use netlink_packet_route::route::{RouteAttribute, RouteMessage};
use netlink_sys::{Socket, SocketAddr, protocols::NETLINK_ROUTE};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

use crate::embedded::sys::attach_socket_filter;

/// `RTNLGRP_IPV4_ROUTE`.
const ROUTES: u32 = 7;
/// Routes usually change several at a time.
const DEBOUNCE: Duration = Duration::from_millis(300);

pub(super) struct RouteWatcher(AsyncFd<Socket>);

impl RouteWatcher {
    pub(super) fn watch() -> io::Result<RouteWatcher> {
        let mut socket = Socket::new(NETLINK_ROUTE)?;
        socket.bind(&SocketAddr::new(0, 0))?;
        // The filter only saves wakeups, so it is optional.
        let _ = attach_socket_filter(socket.as_fd(), &sandbox_route_filter());
        socket.add_membership(ROUTES)?;
        socket.set_non_blocking(true)?;
        // This constructor is deprecated because some types can close or swap a registered descriptor. This
        // type cannot.
        #[expect(deprecated)]
        let watched = AsyncFd::with_interest(socket, Interest::READABLE)?;
        Ok(RouteWatcher(watched))
    }

    /// Waits for the next change, and consumes those that follow it within [`DEBOUNCE`]. Routes to individual
    /// sandboxes are ignored.
    pub(super) async fn changed(&self) -> io::Result<()> {
        self.next_change().await?;
        let consume = async {
            loop {
                self.next_change().await?;
                // A socket that is always readable would otherwise keep the timeout from being polled.
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(DEBOUNCE, consume).await.unwrap_or(Ok(()))
    }

    async fn next_change(&self) -> io::Result<()> {
        loop {
            let mut ready = self.0.readable().await?;
            match ready.try_io(|socket| socket.get_ref().recv_from_full()) {
                Ok(Ok((bytes, _))) if !has_uplink_change(&bytes) => {}
                Ok(Ok(_)) => return Ok(()),
                // The socket buffer overflowed, so a relevant change may have been lost.
                Ok(Err(error)) if error.raw_os_error() == Some(libc::ENOBUFS) => return Ok(()),
                Ok(Err(error)) => return Err(error),
                Err(_) => {}
            }
        }
    }
}

/// Returns a BPF program that drops notifications about on-link /32 routes. Every sandbox has such a route, which
/// would wake every runner on the host.
fn sandbox_route_filter() -> [libc::sock_filter; 6] {
    // Offsets of `rtm_dst_len` and `rtm_scope`, including the netlink header.
    const PREFIX_LENGTH: u32 = 17;
    const SCOPE: u32 = 22;
    let instruction = |code: u32, k: u32, jf: u8| libc::sock_filter { code: code as u16, jt: 0, jf, k };
    let load_byte = |offset| instruction(libc::BPF_LD | libc::BPF_B | libc::BPF_ABS, offset, 0);
    let skip_unless = |value, count| instruction(libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K, value, count);
    let keep_bytes = |count| instruction(libc::BPF_RET | libc::BPF_K, count, 0);
    [
        load_byte(PREFIX_LENGTH),
        skip_unless(32, 3),
        load_byte(SCOPE),
        skip_unless(u32::from(libc::RT_SCOPE_LINK), 1),
        keep_bytes(0),
        keep_bytes(u32::MAX),
    ]
}

fn has_uplink_change(mut bytes: &[u8]) -> bool {
    while !bytes.is_empty() {
        let Ok(message) = NetlinkMessage::<RouteNetlinkMessage>::deserialize(bytes) else { return true };
        if let NetlinkPayload::InnerMessage(
            RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route),
        ) = &message.payload
            && is_uplink_route(route)
        {
            return true;
        }
        let length = (message.header.length as usize).next_multiple_of(4);
        match bytes.get(length..) {
            Some(rest) if length > 0 => bytes = rest,
            _ => return false,
        }
    }
    false
}

fn is_uplink_route(route: &RouteMessage) -> bool {
    let has_gateway = |attribute: &RouteAttribute| {
        matches!(
            attribute,
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) | RouteAttribute::MultiPath(_)
        )
    };
    route.header.destination_prefix_length == 0 || route.attributes.iter().any(has_gateway)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use tokio::time::timeout;

    use super::*;
    use crate::embedded::sys::unshare;

    fn ip(arguments: &str) {
        assert!(Command::new("ip").args(arguments.split(' ')).status().unwrap().success());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_burst_of_routes_is_one_change() {
        let test = async {
            unshare(libc::CLONE_NEWNET).expect("this test needs root");
            ip("link set lo up");
            let routes = RouteWatcher::watch().unwrap();

            (1..=5).for_each(|metric| ip(&format!("route add default dev lo metric {metric}")));
            timeout(30 * DEBOUNCE, routes.changed()).await.unwrap().unwrap();
            assert!(timeout(2 * DEBOUNCE, routes.changed()).await.is_err());

            ip("route delete default");
            timeout(30 * DEBOUNCE, routes.changed()).await.unwrap().unwrap();
        };
        // The thread stays in the new namespace, so no other test may reuse it.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        std::thread::spawn(move || runtime.block_on(test)).join().unwrap();
    }
}
