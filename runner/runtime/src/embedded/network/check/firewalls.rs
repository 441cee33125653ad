//! Finds other nftables tables that block sandbox traffic. A packet must pass every table, so our rules cannot
//! override them.

use ipnet::Ipv4Net;
use serde_json::Value;

use crate::embedded::network::layout::{DEVICE_PREFIX, Layout};
use crate::embedded::network::nft;
use crate::runtime::{Finding, RuntimeError};

/// Packets that sandboxes need, named after their direction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Traffic {
    FromSandboxes,
    /// Replies on connections that sandboxes have opened.
    ToSandboxes,
}

/// What a chain does with all packets of one [`Traffic`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Accepts,
    /// The chain drops them, unless another chain that it calls accepts them.
    MayDrop,
    Drops,
}

pub(super) async fn check(layout: &Layout) -> Result<Vec<Finding>, RuntimeError> {
    let mut findings = Vec::new();
    let chains = nft::list(&["chains"]).await?.unwrap_or_default();
    let chains: Vec<&Value> = objects(&chains, "chain").collect();
    let is_trusted = firewalld_trusts_sandboxes(&chains, layout).await?;
    for chain in chains {
        let [family, table, name] = ["family", "table", "name"].map(|key| text(&chain[key]));
        let (traffic, purpose) = match text(&chain["hook"]) {
            "forward" => (&[Traffic::FromSandboxes, Traffic::ToSandboxes][..], "outbound connections"),
            "input" => (&[Traffic::FromSandboxes][..], "DNS queries"),
            "output" => (&[Traffic::ToSandboxes][..], "DNS responses"),
            _ => continue,
        };
        // The runner adds its own rules to the chains of iptables.
        let is_iptables = (family, table) == ("ip", "filter") && name == text(&chain["hook"]).to_uppercase();
        if !matches!(family, "ip" | "inet") || is_iptables || table.starts_with("atoll_") {
            continue;
        }
        if table == "firewalld" && is_trusted {
            continue;
        }
        if table == "firewalld" {
            findings.push(Finding::Limitation(format!(
                "firewalld is running and blocks sandbox traffic by default; run `firewall-cmd --permanent \
                 --zone=trusted --add-source={} && firewall-cmd --reload`",
                layout.range()
            )));
            continue;
        }
        let listed = nft::list(&["chain", family, table, name]).await?.unwrap_or_default();
        let outcomes = traffic.iter().map(|traffic| (*traffic, outcome(&listed, chain, *traffic, layout)));
        let blocked: Vec<_> = outcomes.filter(|(_, outcome)| *outcome != Outcome::Accepts).collect();
        let commands: Vec<String> = blocked
            .iter()
            .map(|(traffic, _)| {
                format!(
                    "`nft insert rule {family} {table} {name} {} '\"{DEVICE_PREFIX}*\"' accept`",
                    traffic.device_key()
                )
            })
            .collect();
        let message = |verb: &str| {
            format!(
                "the chain {name} of the nftables table {family} {table} {verb} the {purpose} of sandboxes; run {}, \
                 and save the rules in the firewall's configuration",
                commands.join(" and ")
            )
        };
        match blocked.iter().map(|(_, outcome)| *outcome).max() {
            Some(Outcome::Drops) => findings.push(Finding::Fault(message("drops"))),
            Some(Outcome::MayDrop) => findings.push(Finding::Limitation(message("may drop"))),
            Some(Outcome::Accepts) | None => {}
        }
    }
    findings.dedup();
    Ok(findings)
}

/// Whether firewalld assigns all packets from sandboxes to its `trusted` zone. The name of the chain that selects the
/// zone depends on firewalld's version.
async fn firewalld_trusts_sandboxes(chains: &[&Value], layout: &Layout) -> Result<bool, RuntimeError> {
    for chain in chains {
        let [family, table, name] = ["family", "table", "name"].map(|key| text(&chain[key]));
        if table != "firewalld" || !name.starts_with("filter_INPUT_") {
            continue;
        }
        let listed = nft::list(&["chain", family, table, name]).await?.unwrap_or_default();
        if objects(&listed, "rule").any(|rule| selects_trusted_zone(rule, layout)) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn selects_trusted_zone(rule: &Value, layout: &Layout) -> bool {
    let Some((verdict, conditions)) = rule["expr"].as_array().and_then(|expr| expr.split_last()) else {
        return false;
    };
    ["jump", "goto"].into_iter().any(|key| verdict[key]["target"] == "filter_IN_trusted")
        && conditions
            .iter()
            .all(|condition| Traffic::FromSandboxes.always_matches(&condition["match"], layout))
}

/// Evaluates the listed rules of a base chain. It skips rules that apply to only some of the packets.
fn outcome(listed: &Value, chain: &Value, traffic: Traffic, layout: &Layout) -> Outcome {
    let mut dropping = Outcome::Drops;
    for rule in objects(listed, "rule") {
        let Some((verdict, conditions)) = rule["expr"].as_array().and_then(|expr| expr.split_last()) else {
            continue;
        };
        let has = |expression: &Value, keys: &[&str]| keys.iter().any(|key| expression.get(*key).is_some());
        let applies = conditions.iter().all(|condition| {
            has(condition, &["counter", "log"]) || traffic.always_matches(&condition["match"], layout)
        });
        if has(verdict, &["jump", "goto", "vmap"]) {
            dropping = Outcome::MayDrop;
        } else if applies && has(verdict, &["accept"]) {
            return Outcome::Accepts;
        } else if applies && has(verdict, &["drop", "reject"]) {
            return dropping;
        }
    }
    if chain["policy"] == "drop" { dropping } else { Outcome::Accepts }
}

impl Traffic {
    fn device_key(self) -> &'static str {
        match self {
            Traffic::FromSandboxes => "iifname",
            Traffic::ToSandboxes => "oifname",
        }
    }

    /// Whether every packet satisfies a rule's condition on its device, its address or its connection's state.
    fn always_matches(self, condition: &Value, layout: &Layout) -> bool {
        let (left, right) = (&condition["left"], &condition["right"]);
        let address_field = if self == Traffic::FromSandboxes { "saddr" } else { "daddr" };
        let matches = |value: &Value| {
            if left["meta"]["key"] == self.device_key() {
                text(value).strip_suffix('*').is_some_and(|prefix| layout.anchor().starts_with(prefix))
            } else if left["payload"]["field"] == address_field {
                let network = format!("{}/{}", text(&value["prefix"]["addr"]), value["prefix"]["len"]);
                network.parse::<Ipv4Net>().is_ok_and(|network| network.contains(&layout.range()))
            } else {
                self == Traffic::ToSandboxes && left["ct"]["key"] == "state" && value == "established"
            }
        };
        let alternatives = right.get("set").unwrap_or(right).as_array();
        matches!(text(&condition["op"]), "==" | "in")
            && alternatives.map_or_else(|| matches(right), |values| values.iter().any(matches))
    }
}

/// Returns the objects of one kind in the output of `nft list`.
fn objects<'a>(listed: &'a Value, kind: &'static str) -> impl Iterator<Item = &'a Value> {
    listed["nftables"].as_array().into_iter().flatten().filter_map(move |entry| entry.get(kind))
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}
