//! Allocates default subnets and UID ranges for sandboxes, so that several nodes and dev clusters can share a
//! machine.

use std::net::Ipv4Addr;

use anyhow::{Context, Result};
use atoll_common::config::UID_BASE;
use ipnet::Ipv4Net;

/// Each range is a /16. A node gets a /20 of it, or a smaller subnet in a cluster of more than 16 nodes.
const FIRST_OCTET: u8 = 10;
const RANGES: u8 = 32;
const FIRST_RANGE: u8 = 88;
const NODES_PER_RANGE: u32 = 16;
/// Each node's ports lie within a block of this size.
const PORTS_PER_NODE: u16 = 10;
/// Enough for 1,024 concurrent sandboxes with 65,536 UIDs each.
const UIDS_PER_NODE: u32 = 1024 << 16;
/// The number of per-node UID ranges that fit above [`UID_BASE`].
pub(super) const UID_RANGES: u32 = (u32::MAX - UID_BASE) / UIDS_PER_NODE;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HostRanges(u8);

impl HostRanges {
    /// Finds a range that overlaps no host route. The search starts at an offset derived from `base_port`, so
    /// that clusters that start concurrently choose different ranges.
    pub fn find_free(base_port: u16) -> Result<HostRanges> {
        let routes = std::fs::read_to_string("/proc/net/route").context("read the host's routes")?;
        HostRanges::first_free(&parse_routes(&routes), base_port).context(
            "all default sandbox networks (10.88.0.0/16 to 10.119.0.0/16) are in use on this host; set a free subnet \
             as runtime.network in the node's configuration",
        )
    }

    fn first_free(routes: &[Ipv4Net], base_port: u16) -> Option<HostRanges> {
        let first = (base_port / PORTS_PER_NODE) % u16::from(RANGES);
        let candidates =
            (0..RANGES).map(|step| HostRanges(((first + u16::from(step)) % u16::from(RANGES)) as u8));
        candidates.into_iter().find(|range| {
            let network = range.network();
            !routes.iter().any(|route| route.contains(&network) || network.contains(route))
        })
    }

    pub fn network(self) -> Ipv4Net {
        Ipv4Net::new_assert(Ipv4Addr::new(FIRST_OCTET, FIRST_RANGE + self.0, 0, 0), 16)
    }

    /// Returns the sandbox subnet of node `index` in a cluster of `nodes`.
    pub fn node_network(self, index: u8, nodes: usize) -> Ipv4Net {
        let bits = nodes.max(NODES_PER_RANGE as usize).next_power_of_two().ilog2() as u8;
        Ipv4Net::new_assert(
            Ipv4Addr::new(FIRST_OCTET, FIRST_RANGE + self.0, index << (8 - bits), 0),
            16 + bits,
        )
    }

    /// Returns the first sandbox UID of node `index`. UIDs do not overlap between the nodes of a range, or
    /// between small clusters in nearby ranges.
    pub fn node_uid_base(self, index: u8) -> u32 {
        let number = u32::from(self.0) * NODES_PER_RANGE + u32::from(index);
        UID_BASE + number % UID_RANGES * UIDS_PER_NODE
    }
}

/// Parses `/proc/net/route`, whose destinations and masks are hexadecimal in native byte order. Skips the
/// default route, which overlaps everything.
pub(super) fn parse_routes(text: &str) -> Vec<Ipv4Net> {
    let address = |field: &str| Some(Ipv4Addr::from(u32::from_str_radix(field, 16).ok()?.to_ne_bytes()));
    let route = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        Ipv4Net::with_netmask(address(fields.get(1)?)?, address(fields.get(7)?)?).ok()
    };
    text.lines().filter_map(route).filter(|route| route.prefix_len() > 0).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_that_overlap_host_routes_are_skipped() {
        let routes = "Iface Destination Gateway Flags RefCnt Use Metric Mask MTU Window IRTT\n\
                      eth0 00000000 0100000A 0003 0 0 0 00000000 0 0 0\n\
                      atl 0010580A 00000000 0001 0 0 0 00F0FFFF 0 0 0\n";
        let routes = parse_routes(routes);

        assert_eq!(routes, ["10.88.16.0/20".parse::<Ipv4Net>().unwrap()]);
        // 3200 / 10 is a multiple of 32: the search begins at the first range.
        let range = HostRanges::first_free(&routes, 3200).unwrap();
        assert_eq!(range.node_network(2, 3).to_string(), "10.89.32.0/20");
        assert_eq!(range.node_network(49, 50).to_string(), "10.89.196.0/22");
        assert_eq!(HostRanges::first_free(&["10.0.0.0/8".parse().unwrap()], 3200), None);
    }

    #[test]
    fn uid_ranges_of_nearby_nodes_do_not_overlap() {
        let bases = |ranges: u8, nodes: u8| {
            let all = (0..ranges)
                .flat_map(move |range| (0..nodes).map(move |index| HostRanges(range).node_uid_base(index)));
            all.collect::<std::collections::BTreeSet<u32>>()
        };

        assert_eq!(bases(1, 59).len(), 59);
        assert_eq!(bases(10, 4).len(), 40);
        let all = bases(RANGES, 16);
        assert!(all.iter().all(|base| base.checked_add(UIDS_PER_NODE).is_some()));
    }
}
