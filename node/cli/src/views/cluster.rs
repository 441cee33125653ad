//! Views of nodes, Raft groups and cluster-wide settings.

use std::collections::BTreeMap;

use atoll_api::ids::NodeId;
use atoll_api::isolation::Isolation;
use atoll_api_rest::{Cluster, NodeHealth, ReplicationStatus, UpdateOrganizationRegionQuota};

use crate::commands::cluster::releases::Releases;
use crate::output::print_line;
use crate::terminal::{Cell, Table, count};

pub fn status(description: &str, cluster: &Cluster, replication: Option<&ReplicationStatus>) {
    let ready = cluster.nodes.iter().filter(|node| node.is_ready()).count();
    let unknown = match cluster.nodes.iter().filter(|node| node.health == NodeHealth::Unknown).count() {
        0 => String::new(),
        nodes => format!(", {nodes} unknown"),
    };
    Table::details([
        ("Cluster", Cell::new(description)),
        ("Nodes", Cell::new(format!("{ready} of {} ready{unknown}", cluster.nodes.len()))),
        ("Default isolation", Cell::new(cluster.default_isolation.name())),
        ("Minimum isolation", Cell::optional(cluster.min_isolation.map(Isolation::name))),
        ("Replication", replication.map_or_else(|| Cell::dim("unknown"), replication_health)),
        ("Upgrade", Cell::optional(cluster.held.then_some("on hold; see `atoll cluster upgrade-status`"))),
        ("CA rotation awaits", Cell::new(cluster.ca_awaits.join(", "))),
    ])
    .print();
    print_line("");
    nodes(cluster);
    print_line("");
    groups(cluster);
    links(cluster);
}

fn links(cluster: &Cluster) {
    let round_trips = link_round_trips(cluster);
    if round_trips.is_empty() {
        return;
    }
    let rows = round_trips.into_iter().map(|(name, micros)| {
        let state = Cell::state(if micros.is_some() { "healthy" } else { "down" });
        [
            Cell::new(name),
            state,
            Cell::optional(micros.map(|micros| format!("{:.1} ms", micros as f64 / 1000.0))),
        ]
    });
    print_line("");
    Table::new(["LINK", "STATE", "ROUND TRIP"], rows).print();
}

/// Returns the round trip of each link between two regions in microseconds, or `None` if the link is down.
fn link_round_trips(cluster: &Cluster) -> BTreeMap<String, Option<u64>> {
    let name = |from: &str, to: &str| format!("{} - {}", from.min(to), from.max(to));
    let measured = cluster.latencies.iter().filter(|link| link.from != link.to);
    let mut links: BTreeMap<String, Option<u64>> =
        measured.map(|link| (name(&link.from, &link.to), Some(link.round_trip_micros))).collect();
    links.extend(cluster.broken_links.iter().map(|link| (name(&link.from, &link.to), None)));
    links
}

fn replication_health(status: &ReplicationStatus) -> Cell {
    match (status.under_replicated, status.unreachable_regions.as_slice()) {
        (0, []) => Cell::state("healthy"),
        (0, regions) => Cell::error(format!("unknown in {}", regions.join(", "))),
        (objects, _) => Cell::error(count(objects as u64, "under-replicated object")),
    }
}

pub fn nodes(cluster: &Cluster) {
    let rows = cluster.nodes.iter().map(|node| {
        [
            Cell::new(&node.name),
            if node.fault().is_some() { Cell::error("faulty") } else { Cell::state(node.health.name()) },
            Cell::new(&node.region),
            Cell::optional(node.zone.as_ref()),
            Cell::new(node.sandboxes),
            Cell::new(node.https.as_ref().unwrap_or(&node.http)),
            Cell::optional(node.strongest_isolation().map(Isolation::name)),
            Cell::dim(node.id),
        ]
    });
    Table::new(["NODE", "HEALTH", "REGION", "ZONE", "SANDBOXES", "ADDRESS", "ISOLATION", "ID"], rows)
        .sorted()
        .optional_columns(3)
        .print();
}

fn groups(cluster: &Cluster) {
    let name = |id: &NodeId| {
        let node = cluster.nodes.iter().find(|node| node.id == *id);
        node.map_or_else(|| id.to_string(), |node| node.name.clone())
    };
    let names = |ids: &[NodeId]| {
        let mut names: Vec<String> = ids.iter().map(name).collect();
        names.sort();
        Cell::new(names.join(", "))
    };
    let rows = cluster.groups.iter().map(|group| {
        let leader = group.leader.map_or_else(|| Cell::error("none"), |id| Cell::new(name(&id)));
        [Cell::new(&group.name), leader, Cell::new(group.term), names(&group.voters), names(&group.learners)]
    });
    Table::new(["RAFT GROUP", "LEADER", "TERM", "VOTERS", "LEARNERS"], rows)
        .sorted()
        .optional_columns(1)
        .print();
}

pub fn upgrade_status(cluster: &Cluster, newest: u32, releases: &Releases) {
    let rows = cluster.nodes.iter().map(|node| {
        let is_behind = node.version < newest || releases.is_behind(node.id);
        let upgrade = if is_behind { Cell::state("pending") } else { Cell::new("done") };
        [
            Cell::new(&node.name),
            Cell::state(node.health.name()),
            Cell::new(&node.region),
            Cell::new(releases.of(node)),
            Cell::new(node.version),
            upgrade,
        ]
    });
    Table::new(["NODE", "HEALTH", "REGION", "RELEASE", "VERSION", "UPGRADE"], rows).sorted().print();
    let next_step = match (cluster.held, cluster.version < newest) {
        (true, _) => {
            "The upgrade is on hold, so nodes can be rolled back.\nEnable new features with `atoll cluster upgrade-finish`."
        }
        (false, true) => "New features are enabled once all nodes are upgraded.",
        (false, false) if cluster.nodes.iter().any(|node| releases.is_behind(node.id)) => {
            "Some nodes run an earlier release."
        }
        (false, false) => "All nodes are upgraded.",
    };
    print_line(format_args!("\nThe cluster uses version {}. {next_step}", cluster.version));
}

pub fn quota(quota: &UpdateOrganizationRegionQuota) {
    let row = |resource: &str, unit: &str, limits: [Option<u32>; 2]| {
        let [per_region, per_sandbox] = limits.map(|limit| match limit {
            None | Some(0) => Cell::dim("unlimited"),
            Some(limit) => Cell::new(format!("{limit}{unit}")),
        });
        [Cell::new(resource), per_region, per_sandbox]
    };
    let rows = [
        row("CPUs", "", [quota.total_cpu_quota, quota.max_cpu_per_sandbox]),
        row("Memory", " GiB", [quota.total_memory_quota, quota.max_memory_per_sandbox]),
        row("Disk", " GiB", [quota.total_disk_quota, quota.max_disk_per_sandbox]),
    ];
    Table::new(["RESOURCE", "PER REGION", "PER SANDBOX"], rows).print();
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_link_is_listed_once_and_is_down_if_either_end_says_so() {
        let latencies = [("eu", "eu"), ("eu", "us"), ("us", "eu"), ("ap", "us")]
            .map(|(from, to)| json!({ "from": from, "to": to, "roundTripMicros": 83 }));
        let cluster = json!({ "clusterId": "00000000-0000-0000-0000-000000000000", "nodes": [], "groups": [],
            "version": 1, "held": false, "caAwaits": [], "defaultIsolation": "shared-kernel",
            "latencies": latencies, "brokenLinks": [{ "from": "us", "to": "ap" }] });

        let links = link_round_trips(&serde_json::from_value(cluster).unwrap());

        assert_eq!(links, BTreeMap::from([("ap - us".to_owned(), None), ("eu - us".to_owned(), Some(83))]));
    }
}
