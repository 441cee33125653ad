//! The host's nameservers, from its `resolv.conf`.

use std::fs;
use std::net::{IpAddr, SocketAddr};

const HOST_RESOLV_CONF: &str = "/etc/resolv.conf";
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";
const PORT: u16 = 53;
/// The same limit as the C library's.
const COUNT_MAX: usize = 3;

pub(crate) fn from_host() -> Vec<SocketAddr> {
    let read = |path| fs::read_to_string(path).unwrap_or_default();
    select(&read(HOST_RESOLV_CONF), &read(SYSTEMD_RESOLV_CONF))
}

/// Our resolver runs on the host, so it can query a loopback stub. systemd's list of upstream servers is only a
/// fallback, because it lacks the per-interface routing that VPNs rely on.
fn select(host: &str, systemd: &str) -> Vec<SocketAddr> {
    let servers = parse(host);
    if servers.is_empty() { parse(systemd) } else { servers }
}

fn parse(resolv_conf: &str) -> Vec<SocketAddr> {
    let servers = resolv_conf.lines().filter_map(|line| {
        let mut words = line.split_whitespace();
        let address = words.next().filter(|word| *word == "nameserver").and(words.next())?;
        // This skips scoped link-local addresses, which only the host's resolver can use.
        address.parse::<IpAddr>().ok()
    });
    servers.take(COUNT_MAX).map(|address| SocketAddr::new(address, PORT)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sandboxes_use_the_same_servers_as_the_host() {
        let real = "# by hand\nnameserver 192.0.2.1\nnameserver\t2001:db8::1 # second\nsearch example.org\n";
        let stub = "nameserver 127.0.0.53\noptions edns0\n";
        let texts = |servers: Vec<SocketAddr>| servers.iter().map(ToString::to_string).collect::<Vec<_>>();

        assert_eq!(texts(select(real, "")), ["192.0.2.1:53", "[2001:db8::1]:53"]);
        assert_eq!(texts(select("", real)), ["192.0.2.1:53", "[2001:db8::1]:53"]);
        assert_eq!(texts(select(stub, real)), ["127.0.0.53:53"]);
        assert_eq!(texts(select("nameserver fe80::1%eth0\nnameserverx 1.1.1.1\n", "")), [""; 0]);
    }
}
