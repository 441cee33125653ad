//! Read-only checks of the host's network configuration.

use std::fs;
use std::net::SocketAddr;

use serde_json::Value;

use super::layout::{DEVICE_PREFIX, Layout};
use super::link;
use super::resolver::nameservers;
use super::{anchor, blocking, nft, overlap_error, rules};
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
    match nft::probe(&rules::script(&layout, &super::Denied::default(), &uplinks)).await {
        Ok(()) => findings.extend(check_foreign_tables(nft::list(&["chains"]).await?.as_ref(), &layout)),
        Err(error) => findings.push(Finding::Fault(error.to_string())),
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

/// Reports other nftables tables that drop forwarded packets by default, which our rules cannot override.
/// [`super::iptables`] handles the tables that iptables manages.
fn check_foreign_tables(chains: Option<&Value>, layout: &Layout) -> Vec<Finding> {
    let chains = chains.and_then(|chains| chains["nftables"].as_array()).into_iter().flatten();
    let mut findings = Vec::new();
    for chain in chains.map(|entry| &entry["chain"]).filter(|chain| chain["hook"] == "forward") {
        let (family, table) = (text(&chain["family"]), text(&chain["table"]));
        if table == "firewalld" {
            findings.push(Finding::Limitation(format!(
                "firewalld is running and blocks sandbox traffic by default; run `firewall-cmd --permanent \
                 --zone=trusted --add-source={} && firewall-cmd --reload`",
                layout.range()
            )));
        } else if chain["policy"] == "drop" && family != "ip6" && (family, table) != ("ip", "filter") {
            findings.push(Finding::Fault(format!(
                "the nftables table {family} {table} drops packets by default, including sandbox traffic; \
                 add `iifname \"{DEVICE_PREFIX}*\" accept` and `oifname \"{DEVICE_PREFIX}*\" accept` to \
                 its chain {}",
                text(&chain["name"])
            )));
        }
    }
    findings.dedup();
    findings
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or("?")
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
    use atoll_api::ids::NodeId;
    use serde_json::json;

    use super::*;

    #[test]
    fn default_drop_tables_are_reported_with_a_fix() {
        let layout = Layout::new(NodeId(1), "10.88.0.0/16".parse().unwrap()).unwrap();
        let chain = |family: &str, table: &str, policy: &str| json!({ "chain": { "family": family, "table": table, "name": "fwd", "hook": "forward", "policy": policy } });
        let listed = json!({ "nftables": [
            { "metainfo": {} },
            chain("ip", "filter", "drop"),
            chain("inet", "mine", "accept"),
            chain("ip6", "six", "drop"),
            chain("inet", "site", "drop"),
            chain("inet", "firewalld", "accept"),
            chain("inet", "firewalld", "accept"),
        ] });

        let findings = check_foreign_tables(Some(&listed), &layout);

        let [Finding::Fault(site), Finding::Limitation(firewalld)] = findings.as_slice() else {
            panic!("{findings:?}")
        };
        assert!(site.contains("inet site") && site.contains("chain fwd"), "{site}");
        assert!(firewalld.contains("--add-source=10.88.0.0/16"), "{firewalld}");
    }

    #[test]
    fn only_problematic_sysctls_are_reported() {
        assert!(check_forwarding("1\n").is_none() && check_forwarding("0\n").is_some());
        assert!(check_conntrack("262144\n").is_none() && check_conntrack("").is_none());
        assert!(
            matches!(check_conntrack("8192\n"), Some(Finding::Limitation(message)) if message.contains("8192"))
        );
    }
}
