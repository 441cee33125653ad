//! Identifies the peer of a loopback connection. The kernel's socket table lists both ends with their owners'
//! UIDs.

use std::net::{IpAddr, SocketAddr};

use crate::sys::process_table;

/// The UID that the kernel reports for a user who is not mapped in this user namespace.
const OVERFLOW_UID: u32 = 65534;
const UID_FIELD: usize = 7;

/// Returns whether the peer is the user, root or the node.
///
/// The node appears as root if the sandbox shares the host's IDs, and as the overflow UID otherwise. The
/// sandbox's `nobody` has the same UID, so it is rejected while any process runs as that user.
pub fn is_authorized(peer: SocketAddr, local: SocketAddr, user: u32) -> bool {
    let Some(uid) = peer_uid(peer, local) else { return false };
    let has_unmapped_ids = || {
        // If the map covers the whole range, there are no unmapped users.
        let map = std::fs::read_to_string("/proc/self/uid_map").unwrap_or_default();
        map.split_ascii_whitespace().nth(2) != Some("4294967295")
    };
    uid == 0
        || uid == user
        || (uid == OVERFLOW_UID && has_unmapped_ids() && !process_table::has_process_with_uid(OVERFLOW_UID))
}

/// Returns the peer's UID, or `None` if the connection has closed.
fn peer_uid(peer: SocketAddr, local: SocketAddr) -> Option<u32> {
    // An IPv6 socket can connect over IPv4, but is listed in `tcp6`.
    ["/proc/self/net/tcp", "/proc/self/net/tcp6"].iter().find_map(|table| {
        let table = std::fs::read_to_string(table).ok()?;
        find(&table, peer, local)
    })
}

fn find(table: &str, peer: SocketAddr, local: SocketAddr) -> Option<u32> {
    let (peer, local) = (proc_format(peer)?, proc_format(local)?);
    table.lines().skip(1).find_map(|line| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let is_match = fields.get(1)?.ends_with(&peer) && fields.get(2)?.ends_with(&local);
        is_match.then(|| fields.get(UID_FIELD)?.parse().ok())?
    })
}

/// Formats an address as `/proc/net/tcp` does: hexadecimal, with the IP in native byte order.
fn proc_format(address: SocketAddr) -> Option<String> {
    match address.ip() {
        IpAddr::V4(ip) => Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(ip.octets()), address.port())),
        IpAddr::V6(_) => None,
    }
}

// The sample tables are in little-endian byte order.
#[cfg(test)]
#[cfg(target_endian = "little")]
mod tests {
    use super::*;

    #[test]
    fn peer_is_found_in_ipv4_and_ipv6_tables() {
        let (peer, local) = ("127.0.0.1:40000".parse().unwrap(), "127.0.0.1:22222".parse().unwrap());
        let server = "   0: 0100007F:56CE 0100007F:9C40 01 00000000:00000000 00:00000000 00000000     0        0 1 1\n";
        let client = "   1: 0100007F:9C40 0100007F:56CE 01 00000000:00000000 00:00000000 00000000  1000        0 2 1\n";
        let mapped = "   1: 0000000000000000FFFF00000100007F:9C40 0000000000000000FFFF00000100007F:56CE 01 00000000:00000000 00:00000000 00000000  1001        0 2 1\n";

        assert_eq!(find(&format!("head\n{server}{client}"), peer, local), Some(1000));
        assert_eq!(find(&format!("head\n{mapped}"), peer, local), Some(1001));
        assert_eq!(find(&format!("head\n{server}"), peer, local), None);
    }
}
