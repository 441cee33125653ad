//! Resolves this node's public addresses, and finds the local addresses that receive their traffic.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use atoll_api::cluster_domain::DNS_PORT;
use atoll_cluster::domain::addresses::{ADDRESSES_MAX, PublicAddress, is_unicast};
use tokio::net::lookup_host;
use tokio::time::{Instant, timeout};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const LOOKUP_INTERVAL: Duration = Duration::from_secs(30);
pub(super) const HINT: &str = "set one with `atoll cluster domain enable --address NODE=IP`";

/// The addresses to bind, or why there are none.
pub(super) type LocalAddresses = Result<BTreeSet<IpAddr>, String>;

/// The addresses of the host name that this node advertises. They stay in use while lookups fail.
#[derive(Default)]
pub(super) struct AddressCache {
    addresses: Vec<IpAddr>,
    next_lookup_at: Option<Instant>,
}

impl AddressCache {
    pub(super) async fn resolve(&mut self, address: PublicAddress) -> Result<Vec<IpAddr>, String> {
        let host = match address {
            PublicAddress::Known(addresses) => return Ok(addresses),
            PublicAddress::Missing => return Err(format!("it advertises no address of its own; {HINT}")),
            PublicAddress::Host(host) => host,
        };
        if self.next_lookup_at.is_none_or(|at| at <= Instant::now()) {
            self.next_lookup_at = Some(Instant::now() + LOOKUP_INTERVAL);
            if let Ok(Ok(found)) = timeout(LOOKUP_TIMEOUT, lookup_host((host.as_str(), 0))).await {
                // Debian maps a machine's own name to 127.0.1.1.
                let usable = found.map(|found| found.ip()).filter(|ip| is_unicast(*ip) && !ip.is_loopback());
                self.addresses =
                    usable.collect::<BTreeSet<IpAddr>>().into_iter().take(ADDRESSES_MAX).collect();
            }
        }
        match self.addresses.is_empty() {
            true => Err(format!("{host} resolves to no public address on the node; {HINT}")),
            false => Ok(self.addresses.clone()),
        }
    }
}

/// Returns one local address for each public address. The wildcard address is never used, because local resolvers
/// such as systemd-resolved's stub on 127.0.0.53 hold port 53 on other addresses.
pub(super) fn local_addresses(public: &[IpAddr], listen: Option<SocketAddr>) -> LocalAddresses {
    let local = |public: &IpAddr| {
        local_address(*public, listen).map_err(|error| format!("no local address matches {public}: {error}"))
    };
    public.iter().map(local).collect()
}

fn local_address(public: IpAddr, listen: Option<SocketAddr>) -> io::Result<IpAddr> {
    if UdpSocket::bind((public, 0)).is_ok() {
        return Ok(public);
    }
    // The node is behind NAT.
    let listen = listen.map(|listen| listen.ip());
    if let Some(listen) = listen.filter(|ip| !ip.is_unspecified() && ip.is_ipv4() == public.is_ipv4()) {
        return Ok(listen);
    }
    // Connecting a UDP socket sends nothing, but selects the source address of the route.
    let any: IpAddr =
        if public.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((public, DNS_PORT))?;
    Ok(socket.local_addr()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_behind_nat_binds_its_listen_address() {
        let [own, listen, translated] =
            ["127.0.0.1", "127.0.0.2", "198.51.100.1"].map(|ip| ip.parse().unwrap());

        let local = local_addresses(&[own, translated], Some(SocketAddr::new(listen, 9101)));

        assert_eq!(local, Ok(BTreeSet::from([own, listen])));
    }

    #[tokio::test]
    async fn a_name_that_resolves_to_loopback_is_not_published() {
        let resolved = AddressCache::default().resolve(PublicAddress::Host("localhost".into())).await;

        assert!(resolved.unwrap_err().contains("--address"));
    }
}
