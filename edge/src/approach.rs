//! How a request reached us: as the connection says, or as a proxy in front of us does, if the configuration trusts it.

use std::net::IpAddr;

use http::HeaderValue;
use ipnet::IpNet;

use crate::cookie::Transport;
use crate::fields::{Fields, Name};

/// A longer list of addresses is cut off: each proxy adds one, and nobody has that many.
const ADDRESSES_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Approach {
    pub transport: Transport,
    /// For `X-Forwarded-For`: the client, then the proxies on its way to us.
    pub addresses: Option<HeaderValue>,
    /// What a client's own proxy was asked for, if the client may say so.
    pub host: Option<String>,
}

impl Default for Approach {
    fn default() -> Approach {
        Approach { transport: Transport::Plain, addresses: None, host: None }
    }
}

/// The other end of a connection.
pub struct Peer {
    own: Approach,
    is_trusted: bool,
}

impl Peer {
    pub fn new(address: Option<IpAddr>, transport: Transport, trusted_proxies: &[IpNet]) -> Peer {
        // A listener for both families sees IPv4 clients by their mapped addresses.
        let address = address.map(|address| address.to_canonical());
        let addresses = address.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
        let is_trusted = |address| trusted_proxies.iter().any(|network| network.contains(&address));
        Peer {
            own: Approach { transport, addresses, host: None },
            is_trusted: address.is_some_and(is_trusted),
        }
    }

    /// Of its request with these fields.
    pub fn approach(&self, fields: &Fields) -> Approach {
        if self.is_trusted { self.own.told_by_proxy(fields) } else { self.own.clone() }
    }
}

impl Approach {
    fn told_by_proxy(&self, fields: &Fields) -> Approach {
        // Of several proxies, the first one wrote the first value.
        let scheme = fields.text(Name::ForwardedProto).and_then(|schemes| schemes.split(',').next());
        let transport = match scheme.map(str::trim) {
            Some(scheme) if scheme.eq_ignore_ascii_case("https") => Transport::Tls,
            Some(scheme) if scheme.eq_ignore_ascii_case("http") => Transport::Plain,
            _ => self.transport,
        };
        let told = fields.all(Name::ForwardedFor);
        let addresses: Vec<&[u8]> = told.chain(self.addresses.as_ref().map(HeaderValue::as_bytes)).collect();
        let joined = addresses.join(&b", "[..]);
        let addresses = if joined.len() <= ADDRESSES_BYTES_MAX {
            HeaderValue::from_bytes(&joined).ok()
        } else {
            self.addresses.clone()
        };
        Approach { transport, addresses, host: None }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(peer: &str, given: &[(&str, &str)]) -> (Transport, String) {
        let trusted = ["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()];
        let approach =
            Peer::new(Some(peer.parse().unwrap()), Transport::Plain, &trusted).approach(&Fields::of(given));
        let addresses = approach.addresses.unwrap().to_str().unwrap().to_owned();
        (approach.transport, addresses)
    }

    const TOLD: [(&str, &str); 2] =
        [("x-forwarded-for", "192.0.2.7, 10.1.1.1"), ("x-forwarded-proto", "HTTPS, http")];

    #[test]
    fn a_trusted_proxy_is_believed() {
        for proxy in ["10.0.0.9", "::ffff:10.0.0.9", "fd00::1"] {
            let (transport, addresses) = seen(proxy, &TOLD);
            let own = proxy.trim_start_matches("::ffff:");
            assert_eq!(transport, Transport::Tls);
            assert_eq!(addresses, format!("192.0.2.7, 10.1.1.1, {own}"));
        }
    }

    #[test]
    fn nobody_else_is() {
        for peer in ["192.0.2.1", "11.0.0.1", "::1"] {
            assert_eq!(seen(peer, &TOLD), (Transport::Plain, peer.to_owned()));
        }
    }

    #[test]
    fn what_a_proxy_says_is_judged_all_the_same() {
        let long = "1.1.1.1,".repeat(500);
        let told = [("x-forwarded-for", long.as_str()), ("x-forwarded-proto", "ws")];

        assert_eq!(seen("10.0.0.9", &told), (Transport::Plain, "10.0.0.9".to_owned()));
    }
}
