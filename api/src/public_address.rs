//! Classifies IP addresses as public or internal, to prevent SSRF. User-supplied URLs may only reach public
//! addresses unless the operator allows others. Otherwise a user could make a node send requests to its
//! loopback interface, the cloud metadata service or its private network.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

/// The metadata services of Azure and Alibaba Cloud. Those of other clouds are link-local.
pub const METADATA_ADDRESSES: [Ipv4Addr; 2] =
    [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];

/// Returns the address in the host of a parsed URL, or `None` for a name. The host must come from the URL parser that
/// the HTTP client uses, which normalizes other notations.
pub fn literal_address(url_host: &str) -> Option<IpAddr> {
    url_host.trim_matches(['[', ']']).parse().ok()
}

pub fn is_public(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(address) => is_public_v4(address),
        IpAddr::V6(address) => is_public_v6(address),
    }
}

fn is_public_v4(address: Ipv4Addr) -> bool {
    let [first, second, third, _] = address.octets();
    let is_shared = first == 100 && (64..128).contains(&second);
    let is_protocol = (first, second, third) == (192, 0, 0);
    let is_benchmark = first == 198 && (second == 18 || second == 19);
    !(address.is_private()
        || address.is_loopback()
        || address.is_link_local()
        || address.is_multicast()
        || address.is_documentation()
        || METADATA_ADDRESSES.contains(&address)
        || is_shared
        || is_protocol
        || is_benchmark
        || first == 0
        || first >= 240)
}

fn is_public_v6(address: Ipv6Addr) -> bool {
    let segments = address.segments();
    // IPv6 addresses that contain an IPv4 address.
    let embedded = match segments {
        [0, 0, 0, 0, 0, 0xffff, high, low] | [0x64, 0xff9b, 0, 0, 0, 0, high, low] => Some((high, low)),
        [0x2002, high, low, ..] => Some((high, low)),
        _ => None,
    };
    if let Some((high, low)) = embedded {
        let [[a, b], [c, d]] = [high.to_be_bytes(), low.to_be_bytes()];
        return is_public_v4(Ipv4Addr::new(a, b, c, d));
    }
    // Public addresses are in 2000::/3, and one range of it is reserved for documentation.
    segments[0] & 0xe000 == 0x2000 && !(segments[0] == 0x2001 && segments[1] == 0xdb8)
}
