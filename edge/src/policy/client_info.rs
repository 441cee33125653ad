//! Determines the client's address, scheme and requested host, from the connection or from the
//! `X-Forwarded-*` headers of a trusted proxy.

use std::net::IpAddr;

use http::HeaderValue;
use ipnet::IpNet;

use crate::message::fields::{Fields, Name};
use crate::message::validation::parse_host;
use crate::policy::cookie::Transport;

/// A longer address list is discarded, because no real proxy chain is that long.
const ADDRESSES_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientInfo {
    pub transport: Transport,
    /// The `X-Forwarded-For` value: the client, followed by each proxy.
    pub addresses: Option<HeaderValue>,
    /// The original host, if a trusted proxy reported it.
    pub host: Option<String>,
}

impl Default for ClientInfo {
    fn default() -> ClientInfo {
        ClientInfo { transport: Transport::Plain, addresses: None, host: None }
    }
}

/// Proxies in front of this node whose `X-Forwarded-For` and `X-Forwarded-Proto` headers are trusted.
#[derive(Debug, Clone, Default)]
pub struct TrustedProxies {
    pub networks: Vec<IpNet>,
    /// Whether to also trust `X-Forwarded-Host`. Many proxies pass the client's value through, which would
    /// let a page pose as same-origin.
    pub trust_forwarded_host: bool,
}

/// The other end of a connection.
pub struct Peer {
    direct: ClientInfo,
    is_trusted: bool,
    trust_forwarded_host: bool,
}

impl Peer {
    pub fn new(address: Option<IpAddr>, transport: Transport, proxies: &TrustedProxies) -> Peer {
        // A dual-stack listener reports IPv4 clients as IPv4-mapped addresses.
        let address = address.map(|address| address.to_canonical());
        let addresses = address.and_then(|address| HeaderValue::try_from(address.to_string()).ok());
        let is_trusted = |address| proxies.networks.iter().any(|network| network.contains(&address));
        Peer {
            direct: ClientInfo { transport, addresses, host: None },
            is_trusted: address.is_some_and(is_trusted),
            trust_forwarded_host: proxies.trust_forwarded_host,
        }
    }

    /// Returns the client info for a request from this peer.
    pub fn client_info(&self, fields: &Fields) -> ClientInfo {
        if self.is_trusted {
            self.direct.with_forwarded_headers(fields, self.trust_forwarded_host)
        } else {
            self.direct.clone()
        }
    }
}

impl ClientInfo {
    fn with_forwarded_headers(&self, fields: &Fields, trust_forwarded_host: bool) -> ClientInfo {
        // In a proxy chain, the first value comes from the proxy closest to the client.
        let first = |name| fields.text(name).and_then(|values| values.split(',').next()).map(str::trim);
        let host = first(Name::ForwardedHost).filter(|_| trust_forwarded_host).and_then(parse_host);
        let transport = match first(Name::ForwardedProto) {
            Some(scheme) if scheme.eq_ignore_ascii_case("https") => Transport::Tls,
            Some(scheme) if scheme.eq_ignore_ascii_case("http") => Transport::Plain,
            _ => self.transport,
        };
        let forwarded = fields.all(Name::ForwardedFor);
        let addresses: Vec<&[u8]> =
            forwarded.chain(self.addresses.as_ref().map(HeaderValue::as_bytes)).collect();
        let joined = addresses.join(&b", "[..]);
        let addresses = if joined.len() <= ADDRESSES_BYTES_MAX {
            HeaderValue::from_bytes(&joined).ok()
        } else {
            self.addresses.clone()
        };
        ClientInfo { transport, addresses, host: host.map(|host| host.text) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn client_info(peer: &str, trust_forwarded_host: bool, headers: &[(&str, &str)]) -> ClientInfo {
        let networks = vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()];
        let proxies = TrustedProxies { networks, trust_forwarded_host };
        Peer::new(Some(peer.parse().unwrap()), Transport::Plain, &proxies)
            .client_info(&Fields::from_pairs(headers))
    }

    fn resolve(peer: &str, headers: &[(&str, &str)]) -> (Transport, String) {
        let client_info = client_info(peer, false, headers);
        let addresses = client_info.addresses.unwrap().to_str().unwrap().to_owned();
        (client_info.transport, addresses)
    }

    const FORWARDED: [(&str, &str); 2] =
        [("x-forwarded-for", "192.0.2.7, 10.1.1.1"), ("x-forwarded-proto", "HTTPS, http")];

    #[test]
    fn trusted_proxy_headers_are_used() {
        for proxy in ["10.0.0.9", "::ffff:10.0.0.9", "fd00::1"] {
            let (transport, addresses) = resolve(proxy, &FORWARDED);
            let proxy_ip = proxy.trim_start_matches("::ffff:");
            assert_eq!(transport, Transport::Tls);
            assert_eq!(addresses, format!("192.0.2.7, 10.1.1.1, {proxy_ip}"));
        }
    }

    #[test]
    fn forwarded_host_requires_opt_in() {
        let host = |peer, trust_forwarded_host, forwarded| {
            client_info(peer, trust_forwarded_host, &[("x-forwarded-host", forwarded)]).host
        };

        assert_eq!(host("10.0.0.9", true, "app.example:8443, inner").as_deref(), Some("app.example:8443"));
        assert_eq!(host("10.0.0.9", true, "app.example/<b>"), None);
        assert_eq!(host("10.0.0.9", false, "app.example"), None);
        assert_eq!(host("192.0.2.1", true, "app.example"), None);
    }

    #[test]
    fn untrusted_peer_headers_are_ignored() {
        for peer in ["192.0.2.1", "11.0.0.1", "::1"] {
            assert_eq!(resolve(peer, &FORWARDED), (Transport::Plain, peer.to_owned()));
        }
    }

    #[test]
    fn invalid_forwarded_values_are_ignored() {
        let long = "1.1.1.1,".repeat(500);
        let forwarded = [("x-forwarded-for", long.as_str()), ("x-forwarded-proto", "ws")];

        assert_eq!(resolve("10.0.0.9", &forwarded), (Transport::Plain, "10.0.0.9".to_owned()));
    }
}
