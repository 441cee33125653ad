//! Compares the settings that the nodes have reported.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api_rest::{ClusterWarning, Severity};
use atoll_common::config::stored::{REGIONAL, section};
use atoll_consensus::state::cluster::{ClusterState, SettingsReport};

const NAMES_MAX: usize = 5;

struct Node<'a> {
    name: &'a str,
    region: String,
    report: &'a SettingsReport,
}

pub(super) fn warnings(state: &ClusterState) -> Vec<ClusterWarning> {
    let nodes = state.nodes.iter().filter_map(|(node_id, node)| {
        Some(Node {
            name: &node.name,
            region: node.region.to_string(),
            report: state.node_settings.get(node_id)?,
        })
    });
    let mut nodes: Vec<Node<'_>> = nodes.collect();
    nodes.sort_by_key(|node| node.name);
    compare(&nodes)
}

/// Returns one warning for each table that differs, and one for all nodes that need a restart.
fn compare(nodes: &[Node<'_>]) -> Vec<ClusterWarning> {
    let keys: BTreeSet<&String> = nodes.iter().flat_map(|node| node.report.values.keys()).collect();
    let mut differences: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for key in keys {
        let mut scopes: BTreeMap<Option<&str>, Vec<&Node<'_>>> = BTreeMap::new();
        for node in nodes {
            scopes
                .entry(REGIONAL.contains(&section(key)).then_some(node.region.as_str()))
                .or_default()
                .push(node);
        }
        for sentence in scopes.values().filter_map(|scope| difference(key, scope)) {
            differences.entry(section(key)).or_default().push(sentence);
        }
    }
    let mut warnings = Vec::new();
    for (name, sentences) in differences {
        let remedy = match REGIONAL.contains(&name) {
            true => "Change node.toml and restart the node.",
            false => "Store one value with `atoll cluster config set`.",
        };
        warnings
            .push(warning(format!("Nodes differ in {name}"), format!("{} {remedy}", sentences.join(" "))));
    }
    let waiting = || nodes.iter().filter(|node| !node.report.awaiting_restart.is_empty());
    let pending: BTreeSet<&str> =
        waiting().flat_map(|node| &node.report.awaiting_restart).map(String::as_str).collect();
    if !pending.is_empty() {
        let names: Vec<&str> = waiting().map(|node| node.name).collect();
        let keys = Vec::from_iter(pending).join(", ");
        let advice = format!("To apply {keys}, restart atoll-node on {}, one node at a time.", list(&names));
        warnings.push(warning("Some settings await a restart".to_owned(), advice));
    }
    warnings
}

fn difference(key: &str, nodes: &[&Node<'_>]) -> Option<String> {
    let mut by_value: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for node in nodes {
        by_value
            .entry(node.report.values.get(key).map_or("unset", String::as_str))
            .or_default()
            .push(node.name);
    }
    let groups: Vec<String> =
        by_value.iter().map(|(value, names)| format!("{value} on {}", list(names))).collect();
    (groups.len() > 1).then(|| format!("{key} is {}.", groups.join("; ")))
}

fn list(names: &[&str]) -> String {
    match names.len().saturating_sub(NAMES_MAX) {
        0 => names.join(", "),
        more => format!("{} and {more} more", names[..NAMES_MAX].join(", ")),
    }
}

fn warning(title: String, advice: String) -> ClusterWarning {
    ClusterWarning { severity: Severity::Warning, title, advice, page: "cluster-settings".to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regional_settings_are_compared_only_within_a_region() {
        for (key, region, expected) in [
            ("login.issuer", "us", Some("login.issuer is a on n1; unset on n2")),
            ("bucket.name", "eu", Some("bucket.name is a on n1; unset on n2")),
            ("bucket.name", "us", None),
        ] {
            let set =
                SettingsReport { values: [(key.to_owned(), "a".to_owned())].into(), ..Default::default() };
            let unset = SettingsReport::default();

            let found = compare(&[
                Node { name: "n1", region: "eu".to_owned(), report: &set },
                Node { name: "n2", region: region.to_owned(), report: &unset },
            ]);

            assert_eq!(found.first().and_then(|warning| warning.advice.split(". ").next()), expected);
        }
    }
}
