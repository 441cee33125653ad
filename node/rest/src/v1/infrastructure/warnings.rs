//! Derives the warnings that the dashboard and `atoll status` show.

use std::collections::BTreeSet;

use atoll_api_rest::{
    Cluster, ClusterGroup, ClusterNode, ClusterWarning, NodeHealth, ReplicationStatus, Severity,
};

const FAILOVER_NODES_MIN: usize = 3;

/// Returns the cluster's warnings and the problems of its nodes, regions and Raft groups, critical ones first.
pub(super) fn for_cluster(cluster: &Cluster) -> Vec<ClusterWarning> {
    let mut warnings = cluster.warnings.clone();
    if find_group(cluster, "cluster").is_some_and(|group| spare_voters(group, cluster).is_none()) {
        let advice = "Keys, snapshots and members cannot change until most voters are back.";
        warnings.push(critical("The cluster has no quorum", advice, "/docs/quorum"));
    }
    if cluster.held {
        let advice = "New features stay disabled until the hold is released.";
        warnings.push(warning("An upgrade hold is active", advice, "/docs/upgrade"));
    }
    if !cluster.ca_awaits.is_empty() {
        let advice = format!("It is waiting for {}.", cluster.ca_awaits.join(", "));
        warnings.push(warning("A CA rotation is in progress", &advice, "/docs/key-rotation"));
    }
    warnings.extend(for_backups(cluster));
    let regions: BTreeSet<&str> = cluster.nodes.iter().map(|node| node.region.as_str()).collect();
    warnings.extend(regions.iter().filter_map(|region| for_region(cluster, region)));
    warnings.extend(regions.iter().filter_map(|region| for_isolation(cluster, region)));
    warnings.extend(for_links(cluster));
    warnings.extend(cluster.nodes.iter().filter_map(for_node));
    warnings.sort_by_key(|warning| warning.severity);
    warnings
}

/// Lists the problems of stored objects, critical ones first.
pub(super) fn for_replication(status: &ReplicationStatus) -> Vec<ClusterWarning> {
    let mut warnings = Vec::new();
    if status.unavailable > 0 {
        let objects = pluralize(status.unavailable, "object has", "objects have");
        let title = format!("{objects} no reachable replica");
        warnings.push(critical(&title, "Bring back the missing nodes.", "/docs/durability"));
    }
    let repairable = status.under_replicated.saturating_sub(status.unavailable);
    if repairable > 0 {
        let title = format!("{} under-replicated", pluralize(repairable, "object is", "objects are"));
        warnings.push(warning(&title, "Repair is automatic if enough nodes are up.", "/docs/durability"));
    }
    warnings
}

fn for_backups(cluster: &Cluster) -> Option<ClusterWarning> {
    let backups = cluster.backups.as_ref()?;
    let advice = "An administrator can see the cause with `atoll cluster backup-schedule status`.";
    if backups.paused {
        let advice = "Once all regions are restored, run `atoll cluster backup-schedule set` again.";
        Some(warning("Backups are paused after a restore", advice, "/docs/backup"))
    } else if backups.overdue {
        Some(critical("A complete backup is overdue", advice, "/docs/backup"))
    } else {
        backups.failing.then(|| warning("The last backup had a problem", advice, "/docs/backup"))
    }
}

fn for_region(cluster: &Cluster, name: &str) -> Option<ClusterWarning> {
    let Some(group) = find_group(cluster, &format!("region/{name}")) else {
        let advice = "Check its nodes and the network between the regions.";
        return Some(critical(&format!("Region {name} is unreachable"), advice, "/docs/troubleshooting"));
    };
    let Some(spare_voters) = spare_voters(group, cluster) else {
        let advice = "It rejects writes until most voters are back.";
        return Some(critical(&format!("Region {name} has no quorum"), advice, "/docs/quorum"));
    };
    let nodes: Vec<&ClusterNode> = cluster.nodes.iter().filter(|node| node.region == name).collect();
    let ready = nodes.iter().filter(|node| node.is_ready()).count();
    let title = format!("Region {name} cannot survive a node failure");
    if ready == 0 {
        let title = format!("Region {name} accepts no new sandboxes");
        Some(critical(&title, "Repair, uncordon or add a node.", "/docs/maintenance"))
    } else if nodes.len() < FAILOVER_NODES_MIN {
        let missing = pluralize(FAILOVER_NODES_MIN - nodes.len(), "node", "nodes");
        Some(warning(&title, &format!("Add {missing} to enable failover."), "/docs/failover"))
    } else if spare_voters == 0 {
        Some(warning(&title, "Losing another voter would end its quorum.", "/docs/failover"))
    } else if ready == 1 {
        let advice = "Only one node accepts sandboxes. Repair, uncordon or add a node.";
        Some(warning(&title, advice, "/docs/maintenance"))
    } else {
        None
    }
}

/// Warns if some of the region's nodes cannot run sandboxes at the cluster's default isolation level.
fn for_isolation(cluster: &Cluster, region: &str) -> Option<ClusterWarning> {
    let level = cluster.default_isolation;
    let nodes = || cluster.nodes.iter().filter(|node| node.region == region);
    let lacking: Vec<&str> =
        nodes().filter(|node| node.lacks(level)).map(|node| node.name.as_str()).collect();
    if lacking.is_empty() {
        return None;
    }
    let advice =
        format!("It is the cluster's default isolation level. Install it on {}.", lacking.join(", "));
    Some(if lacking.len() == nodes().count() {
        critical(&format!("No node in region {region} has {}", level.title()), &advice, "/docs/gvisor")
    } else {
        warning(&format!("Some nodes in region {region} lack {}", level.title()), &advice, "/docs/gvisor")
    })
}

/// Warns once about each broken link, although both of its ends may report it.
fn for_links(cluster: &Cluster) -> Vec<ClusterWarning> {
    let ends = cluster.broken_links.iter().map(|link| (link.from.as_str(), link.to.as_str()));
    let pairs: BTreeSet<(&str, &str)> = ends.map(|(from, to)| (from.min(to), from.max(to))).collect();
    let advice = "Check that their nodes are running and can reach each other's mesh port (UDP).";
    let titles = pairs.into_iter().map(|(one, other)| format!("The link between {one} and {other} is down"));
    titles.map(|title| critical(&title, advice, "/docs/troubleshooting")).collect()
}

fn for_node(node: &ClusterNode) -> Option<ClusterWarning> {
    if node.health == NodeHealth::Down {
        let advice = "Restart the node, or remove it if it is permanently lost.";
        return Some(critical(&format!("Node {} is down", node.name), advice, "/docs/maintenance"));
    }
    let advice = format!("Reason: {}.", node.fault()?);
    Some(warning(&format!("Node {} accepts no new sandboxes", node.name), &advice, "/docs/troubleshooting"))
}

fn find_group<'a>(cluster: &'a Cluster, name: &str) -> Option<&'a ClusterGroup> {
    cluster.groups.iter().find(|group| group.name == name)
}

/// Returns how many more voters can fail, or `None` if the group has no quorum.
fn spare_voters(group: &ClusterGroup, cluster: &Cluster) -> Option<usize> {
    let up =
        cluster.nodes.iter().filter(|node| node.health.is_up() && group.voters.contains(&node.id)).count();
    group.leader.and(up.checked_sub(group.voters.len() / 2 + 1))
}

fn critical(title: &str, advice: &str, link: &str) -> ClusterWarning {
    ClusterWarning { severity: Severity::Critical, ..warning(title, advice, link) }
}

fn warning(title: &str, advice: &str, link: &str) -> ClusterWarning {
    ClusterWarning {
        severity: Severity::Warning,
        title: title.into(),
        advice: advice.into(),
        page: link.trim_start_matches("/docs/").into(),
    }
}

fn pluralize(count: usize, singular: &str, plural: &str) -> String {
    format!("{count} {}", if count == 1 { singular } else { plural })
}

#[cfg(test)]
mod tests {
    use atoll_api::ids::NodeId;
    use atoll_api::isolation::Isolation::{Gvisor, SharedKernel};
    use serde_json::json;

    use super::*;

    const FRAGILE: &str = "Region eu cannot survive a node failure";

    /// Builds a cluster with one region, in which the first three nodes are voters. A `faulty` node is ready, but has
    /// no runner.
    fn cluster(health: &[&str]) -> Cluster {
        let ids: Vec<NodeId> = (0..health.len() as u64).map(NodeId).collect();
        let nodes = health.iter().zip(&ids).map(|(health, id)| {
            let unused = json!({ "allocated": 0, "total": 1 });
            let load = json!({ "cpu": unused, "memoryGib": unused, "diskGib": unused, "busyPercent": 0,
                "fault": (*health == "faulty").then_some("cannot run sandboxes") });
            json!({ "id": id, "name": format!("n{}", id.0), "region": "eu", "health": health.replace("faulty", "ready"),
                "version": 1, "sandboxes": 0, "load": load, "http": "", "ssh": "", "mesh": "", "self": false })
        });
        let (voters, learners) = ids.split_at(ids.len().min(3));
        let group = json!({ "name": "region/eu", "leader": ids[0], "term": 1, "voters": voters, "learners": learners });
        let cluster = json!({ "clusterId": uuid::Uuid::nil(), "nodes": nodes.collect::<Vec<_>>(), "groups": [group],
            "version": 1, "held": false, "caAwaits": [], "defaultIsolation": "shared-kernel" });
        serde_json::from_value(cluster).unwrap()
    }

    #[test]
    fn a_backup_is_overdue_after_two_intervals() {
        let mut schedule = atoll_api::backups::Schedule { last_success_ms: Some(1), ..Default::default() };
        schedule.settings.interval_minutes = 1;
        let severity_at = |now_ms| {
            let backups = Some(atoll_api_rest::BackupSchedule::new(&schedule, now_ms).health);
            for_cluster(&Cluster { backups, ..cluster(&["ready"; 3]) }).pop().map(|warning| warning.severity)
        };

        assert_eq!([120_001, 120_002].map(severity_at), [None, Some(Severity::Critical)]);
    }

    fn titles(health: &[&str]) -> Vec<String> {
        for_cluster(&cluster(health)).into_iter().map(|warning| warning.title).collect()
    }

    #[test]
    fn a_broken_link_is_named_once() {
        let links = json!([{ "from": "us", "to": "ap" }, { "from": "ap", "to": "us" }]);
        let status =
            Cluster { broken_links: serde_json::from_value(links).unwrap(), ..cluster(&["ready"; 3]) };

        let titles: Vec<String> = for_cluster(&status).into_iter().map(|warning| warning.title).collect();

        assert_eq!(titles, ["The link between ap and us is down"]);
    }

    #[test]
    fn nodes_without_the_default_isolation_level_are_reported() {
        for (default_isolation, levels, expected) in [
            (SharedKernel, [SharedKernel; 3], None),
            (Gvisor, [Gvisor; 3], None),
            (Gvisor, [Gvisor, SharedKernel, Gvisor], Some("Some nodes in region eu lack gVisor")),
            (Gvisor, [SharedKernel; 3], Some("No node in region eu has gVisor")),
        ] {
            let mut status = Cluster { default_isolation, ..cluster(&["ready"; 3]) };
            for (node, level) in status.nodes.iter_mut().zip(levels) {
                node.isolation = Some(level);
            }

            let warnings = for_cluster(&status);

            assert_eq!(warnings.first().map(|warning| warning.title.as_str()), expected);
        }
    }

    #[test]
    fn warnings_of_the_control_plane_are_kept_and_sorted() {
        let expiry = warning("A public certificate expires within 20 days", "", "/docs/tls");
        let status =
            Cluster { warnings: vec![expiry.clone()], ..cluster(&["ready", "ready", "ready", "down"]) };

        assert_eq!(for_cluster(&status).get(1), Some(&expiry));
    }

    #[test]
    fn region_needs_a_spare_voter_and_a_spare_ready_node() {
        assert!(titles(&["ready", "ready", "cordoned"]).is_empty());
        assert_eq!(titles(&["ready"]), [FRAGILE]);
        assert_eq!(titles(&["ready", "ready"]), [FRAGILE]);
        assert_eq!(titles(&["ready", "cordoned", "cordoned"]), [FRAGILE]);
        assert_eq!(titles(&["ready", "ready", "down", "ready"]), ["Node n2 is down", FRAGILE]);
        assert_eq!(titles(&["ready", "ready", "ready", "down"]), ["Node n3 is down"]);
    }

    #[test]
    fn node_without_a_runner_is_not_ready() {
        assert_eq!(titles(&["ready", "ready", "faulty"]), ["Node n2 accepts no new sandboxes"]);
        assert_eq!(titles(&["ready", "faulty", "faulty"])[0], FRAGILE);
        assert_eq!(titles(&["faulty"])[0], "Region eu accepts no new sandboxes");
    }

    #[test]
    fn lost_quorum_and_unreachable_regions_are_reported() {
        assert_eq!(titles(&["ready", "down", "down"])[0], "Region eu has no quorum");
        let unreachable = Cluster { groups: Vec::new(), ..cluster(&["unknown"]) };
        assert_eq!(for_cluster(&unreachable)[0].title, "Region eu is unreachable");
    }

    #[test]
    fn unavailable_objects_are_not_counted_twice() {
        let status = ReplicationStatus { under_replicated: 3, unavailable: 1, ..Default::default() };
        let titles: Vec<String> = for_replication(&status).into_iter().map(|warning| warning.title).collect();
        assert_eq!(titles, ["1 object has no reachable replica", "2 objects are under-replicated"]);
    }
}
