//! The MTU of the sandboxes' network. Docker defaults to 1500, which stalls downloads if the uplink's MTU is smaller.

use std::fs;

const ETHERNET_MTU: u32 = 1500;

/// Returns the smallest MTU of the interfaces with a default route, and at most 1500.
pub(super) fn from_host() -> u32 {
    let routes = fs::read_to_string("/proc/net/route").unwrap_or_default();
    select(&routes, |interface| {
        fs::read_to_string(format!("/sys/class/net/{interface}/mtu")).ok()?.trim().parse().ok()
    })
}

fn select(routes: &str, mtu_of: impl Fn(&str) -> Option<u32>) -> u32 {
    let uplinks = routes.lines().filter_map(|route| {
        let mut fields = route.split_whitespace();
        let (interface, destination) = (fields.next()?, fields.next()?);
        (destination == "00000000").then_some(interface)
    });
    uplinks.filter_map(mtu_of).fold(ETHERNET_MTU, u32::min)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mtu_follows_the_default_route() {
        let routes = "Iface\tDestination\tGateway\nens4\t00000000\t0100800A\nwg0\t0000090A\t00000000\n";

        assert_eq!(select(routes, |interface| Some(if interface == "ens4" { 1460 } else { 1280 })), 1460);
        assert_eq!(select(routes, |_| Some(9001)), 1500);
        assert_eq!(select("", |_| Some(1280)), 1500);
    }
}
