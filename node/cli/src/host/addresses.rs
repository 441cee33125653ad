//! Finds the peers to join through, and the address at which they reach this machine.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs, UdpSocket};

use anyhow::{Context, Result, ensure};
use atoll_certs::join_token::JoinToken;
use atoll_cluster::membership::joining::JoinTarget;
use atoll_common::config::{Listen, Settings};
use atoll_mesh::dial_back::wildcard_for;
use reqwest::Url;

use super::host_ranges::parse_routes;
pub(crate) use crate::client::address::DEFAULT_BASE_PORT;

const DEFAULT_MESH_PORT: u16 = DEFAULT_BASE_PORT + 3;
/// Documentation addresses (RFC 5737 and RFC 3849), which only a default route covers.
const OFF_LINK: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// Parses the values of `--token` and `--peer`.
pub fn join_target(token: &str, peer: Option<&str>) -> Result<JoinTarget> {
    let token: JoinToken = token.parse().context("--token")?;
    let peers = match peer {
        Some(peer) => {
            vec![mesh_address(peer, token.peers()).context("--peer must be HOST, HOST:PORT or a URL")?]
        }
        None => token.peers().to_vec(),
    };
    ensure!(!peers.is_empty(), "this token has no node addresses; name any node of the cluster with --peer");
    Ok(JoinTarget { token, peers })
}

/// Returns `host:port`. The port of a URL is an HTTP port, so it is ignored.
fn mesh_address(peer: &str, known: &[String]) -> Option<String> {
    let (url, has_mesh_port) = match peer.parse::<Ipv6Addr>() {
        Ok(address) => (format!("udp://[{address}]"), false),
        Err(_) if peer.contains("://") => (peer.to_owned(), false),
        Err(_) => (format!("udp://{peer}"), true),
    };
    let url = Url::parse(&url).ok()?;
    let host = url.host_str()?;
    let known_port =
        || known.iter().find_map(|address| address.strip_prefix(host)?.strip_prefix(':')?.parse().ok());
    let port = url.port().filter(|_| has_mesh_port).or_else(known_port).unwrap_or(DEFAULT_MESH_PORT);
    Some(format!("{host}:{port}"))
}

/// Returns this machine's address on the route to the cluster, or its primary address in a new cluster.
pub(super) fn detect(target: Option<&JoinTarget>) -> Result<IpAddr> {
    let Some(JoinTarget { peers, .. }) = target else {
        return primary_address().context("cannot detect this machine's IP address; set it with --address");
    };
    let resolved = peers.iter().filter_map(|peer| peer.to_socket_addrs().ok()).flatten();
    // A dual-stack name may belong to a node that listens only on IPv4.
    let source = resolved.filter_map(|peer| source_address(peer.ip())).min_by_key(IpAddr::is_ipv6);
    source.with_context(|| {
        format!("cannot resolve or route to {}; name a reachable node with --peer", peers.join(", "))
    })
}

/// Returns whether no interface of this machine has the address, as behind NAT.
pub(super) fn is_translated(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == std::io::ErrorKind::AddrNotAvailable)
}

/// Advertises `address` to clients, and in the mesh setting `mesh_key`.
pub(super) fn advertise(settings: &mut Settings, listen: &Listen, address: IpAddr, mesh_key: &str) {
    let translated = |socket: SocketAddr| SocketAddr::new(address, socket.port()).to_string();
    settings.set(mesh_key, translated(listen.mesh));
    settings.set("advertise.ssh", translated(listen.ssh));
    if let Some(https) = listen.https {
        settings.set("advertise.https", format!("https://{}", translated(https)));
    }
}

/// Returns the address on the default route or, on an isolated network, the only address.
fn primary_address() -> Option<IpAddr> {
    // QEMU's user networking assigns addresses from the deprecated range fec0::/10.
    let is_site_local =
        |address: &IpAddr| matches!(address, IpAddr::V6(v6) if v6.segments()[0] & 0xffc0 == 0xfec0);
    OFF_LINK.into_iter().filter_map(source_address).find(|address| !is_site_local(address)).or_else(|| {
        let routes = parse_routes(&std::fs::read_to_string("/proc/net/route").ok()?);
        let sources: BTreeSet<IpAddr> =
            routes.iter().filter_map(|route| source_address(route.hosts().next()?.into())).collect();
        sources.first().copied().filter(|_| sources.len() == 1)
    })
}

/// Looks up a route. Connecting a UDP socket sends no packets.
fn source_address(destination: IpAddr) -> Option<IpAddr> {
    let destination = SocketAddr::new(destination, DEFAULT_MESH_PORT);
    let socket = UdpSocket::bind(wildcard_for(destination)).ok()?;
    socket.connect(destination).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_a_host_an_address_or_a_url() {
        for (peer, expected) in [
            ("n1.example", Some("n1.example:9103")),
            ("n1.example:443", Some("n1.example:443")),
            ("https://n1.example:9101/api", Some("n1.example:9103")),
            ("https://10.0.0.12", Some("10.0.0.12:7003")),
            ("10.0.0.1", Some("10.0.0.1:9103")),
            ("fd00::1", Some("[fd00::1]:9103")),
            ("[fd00::1]:5", Some("[fd00::1]:5")),
            ("n1:port", None),
            ("", None),
        ] {
            assert_eq!(mesh_address(peer, &["10.0.0.12:7003".into()]).as_deref(), expected, "{peer}");
        }
    }
}
