//! Read-only checks of the host's network configuration.

pub(super) mod dns;
mod firewalls;

use std::fs;
use std::net::SocketAddr;

use super::layout::Layout;
use super::link;
use super::listing::Listing;
use super::resolver::nameservers;
use super::{anchor, blocking, guard, nft, overlap_error, rules};
use crate::runtime::{Finding, RuntimeError};

const FORWARDING: &str = "/proc/sys/net/ipv4/ip_forward";
const CONNTRACK_MAX_PATH: &str = "/proc/sys/net/netfilter/nf_conntrack_max";
/// Enough for a few hundred sandboxes with a few hundred connections each.
const CONNTRACK_RECOMMENDED_MIN: u64 = 65_536;

pub(super) async fn check(layout: Layout, configured: &[SocketAddr]) -> Result<Vec<Finding>, RuntimeError> {
    let mut findings = Vec::new();
    if !rustix::process::geteuid().is_root() {
        let message = "sandbox networking requires root; run `atoll runner` as root";
        findings.push(Finding::Fault(message.into()));
        return Ok(findings);
    }
    let routes = blocking(|| link::step("list the host's routes", anchor::routes())).await?;
    if let Some(route) = anchor::overlapping(&layout, &routes) {
        findings.push(Finding::Fault(overlap_error(&layout, route).to_string()));
    }
    let uplinks = anchor::uplinks(&routes);
    if uplinks.is_empty() {
        let message =
            "this host has no external route, so sandboxes have no network access; add a default route";
        findings.push(Finding::Limitation(message.into()));
    }
    match nft::probe(&rules::script(&layout, &super::Denied::default(), &uplinks, &Listing::default())).await
    {
        Ok(()) => findings.extend(firewalls::check(&layout).await?),
        Err(error) => findings.push(Finding::Fault(error.to_string())),
    }
    if !guard::is_supported() {
        let message = "the kernel has no XFRM policies, so sandboxes are not isolated between a flush of nftables and \
             the runner's repair; run `modprobe xfrm_user`";
        findings.push(Finding::Limitation(message.into()));
    }
    if configured.is_empty() && nameservers::from_host().is_empty() {
        let message = "/etc/resolv.conf lists no nameserver, so DNS lookups in sandboxes will fail; add one there or \
             in the node's configuration";
        findings.push(Finding::Limitation(message.into()));
    }
    findings.extend(check_forwarding(&fs::read_to_string(FORWARDING).unwrap_or_default()));
    findings.extend(check_conntrack(&fs::read_to_string(CONNTRACK_MAX_PATH).unwrap_or_default()));
    Ok(findings)
}

fn check_forwarding(value: &str) -> Option<Finding> {
    (value.trim() != "1").then(|| {
        Finding::Limitation(
            "IP forwarding is disabled; the runner will enable it (net.ipv4.ip_forward), and the host will \
             then route packets from any source unless a firewall blocks them"
                .into(),
        )
    })
}

fn check_conntrack(value: &str) -> Option<Finding> {
    let max: u64 = value.trim().parse().ok()?;
    (max < CONNTRACK_RECOMMENDED_MIN).then(|| {
        Finding::Limitation(format!(
            "the conntrack table holds only {max} connections, so one busy sandbox can exhaust it; run \
             `sysctl net.netfilter.nf_conntrack_max=262144`"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_problematic_sysctls_are_reported() {
        assert!(check_forwarding("1\n").is_none() && check_forwarding("0\n").is_some());
        assert!(check_conntrack("262144\n").is_none() && check_conntrack("").is_none());
        assert!(
            matches!(check_conntrack("8192\n"), Some(Finding::Limitation(message)) if message.contains("8192"))
        );
    }
}
