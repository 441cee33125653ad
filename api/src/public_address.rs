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
    is_public_or_documentation(address) && !address.is_documentation()
}

/// Like [`is_public`], but also accepts the documentation ranges (RFC 5737), which test networks use in place of the
/// internet. This decides what a sandbox may reach by an allowed name. A node's own requests are not subject to the
/// sandbox firewall, so they use the stricter [`is_public`].
pub fn is_public_or_documentation(address: Ipv4Addr) -> bool {
    let [first, second, third, _] = address.octets();
    let is_shared = first == 100 && (64..128).contains(&second);
    let is_protocol = (first, second, third) == (192, 0, 0);
    let is_benchmark = first == 198 && (second == 18 || second == 19);
    !(address.is_private()
        || address.is_loopback()
        || address.is_link_local()
        || address.is_multicast()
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

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(address: &str) -> (bool, bool) {
        let address: Ipv4Addr = address.parse().unwrap();
        assert_eq!(is_public(address.to_ipv6_mapped().into()), is_public(address.into()), "{address}");
        (is_public(address.into()), is_public_or_documentation(address))
    }

    #[test]
    fn private_and_reserved_addresses_are_not_public() {
        for inside in [
            "0.0.0.0",
            "10.1.2.3",
            "100.64.0.1",
            "127.0.0.53",
            "168.63.129.16",
            "169.254.169.254",
            "172.31.0.1",
            "192.0.0.8",
            "192.168.1.1",
            "198.18.0.1",
            "224.0.0.1",
            "240.0.0.1",
            "255.255.255.255",
        ] {
            assert_eq!(classify(inside), (false, false), "{inside}");
        }
        for outside in ["1.1.1.1", "93.184.216.34", "172.32.0.1", "100.128.0.1", "223.255.255.255"] {
            assert_eq!(classify(outside), (true, true), "{outside}");
        }
    }

    #[test]
    fn documentation_addresses_are_accepted_only_on_request() {
        for address in ["192.0.2.1", "198.51.100.1", "203.0.113.10"] {
            assert_eq!(classify(address), (false, true), "{address}");
        }
    }
}
