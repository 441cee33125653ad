//! Resets the connections to the relay of a gVisor that has exited. Its network stack is gone without having
//! closed them, so their readers would wait forever, and the sockets would keep the namespace alive.
//!
//! The sockets belong to the node by now. The kernel therefore takes over gVisor's address, and sends each
//! socket a SYN from there. The socket responds with a challenge ACK (RFC 5961), which triggers a reset.
//! Unlike `SOCK_DESTROY`, this needs no optional kernel feature.

use std::net::SocketAddrV4;

use atoll_api::access::DAEMON_PORT;
use atoll_api::daemon::relay::{RUNNER, SANDBOX};
use rustix::net::sockopt::set_socket_reuseaddr;
use rustix::net::{AddressFamily, SocketFlags, SocketType, bind, connect, socket_with};

use super::link::{LinkError, step};
use super::netlink::Rtnetlink;
use super::relay_veth::local_route;

const TIME_WAIT: &str = "06";

/// Resets the connections in the calling thread's network namespace. Later connections are refused.
pub(super) fn reset_all() -> Result<(), LinkError> {
    let mut netlink = step("open a netlink socket in a sandbox", Rtnetlink::open())?;
    step("take over the relay's address", netlink.perform(vec![local_route(SANDBOX)]))?;
    let table = step("list a sandbox's connections", std::fs::read_to_string("/proc/thread-self/net/tcp"))?;
    step("reset a connection to a sandbox", open_ports(&table).into_iter().try_for_each(send_syn))
}

/// Returns the runner's ports from lines of `sl local_address rem_address st …`. Addresses are hexadecimal in
/// native byte order.
fn open_ports(table: &str) -> Vec<u16> {
    let runner = format!("{:08X}:", u32::from_ne_bytes(RUNNER.octets()));
    let port = |line: &str| {
        let mut fields = line.split_ascii_whitespace().skip(1);
        let port = u16::from_str_radix(fields.next()?.strip_prefix(runner.as_str())?, 16).ok()?;
        (fields.nth(1)? != TIME_WAIT).then_some(port)
    };
    table.lines().filter_map(port).collect()
}

fn send_syn(port: u16) -> rustix::io::Result<()> {
    let flags = SocketFlags::NONBLOCK | SocketFlags::CLOEXEC;
    let socket = socket_with(AddressFamily::INET, SocketType::STREAM, flags, None)?;
    set_socket_reuseaddr(&socket, true)?;
    bind(&socket, &SocketAddrV4::new(SANDBOX, DAEMON_PORT))?;
    // The connection is not meant to succeed.
    let _ = connect(&socket, &SocketAddrV4::new(RUNNER, port));
    Ok(())
}

// The sample table is in little-endian byte order.
#[cfg(test)]
#[cfg(target_endian = "little")]
mod tests {
    use super::*;

    #[test]
    fn only_open_connections_of_the_runner_are_listed() {
        let table = "  sl  local_address rem_address   st tx_queue
           0: 0107FEA9:9C40 0207FEA9:08E8 01 0:0
           1: 0107FEA9:9C41 0207FEA9:08E8 06 0:0
           2: 0107FEA9:9C42 0207FEA9:08E8 05 0:0
           3: 0100007F:9C43 0100007F:08E8 01 0:0";

        assert_eq!(open_ports(table), [40000, 40002]);
    }
}
