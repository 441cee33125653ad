//! Derives problems from what the cluster reports about itself.

use std::collections::BTreeMap;

use atoll_api::ids::NodeId;
use atoll_api_rest::{
    Cluster, ClusterDiagnostics, ClusterDomain, ClusterNode, ClusterWarning, LinkFault, NodeDiagnostics,
    NodeHealth, ReplicationStatus, Severity, Timestamp,
};
use atoll_consensus::clock::SKEW_MAX_MS;

use super::report::{LinkRow, Problem, Report, format_ms};
use crate::terminal::count;

/// NTP keeps clocks much closer than this.
const SKEW_WARNING_MS: u64 = 1_000;
const DAY_MS: u64 = 86_400_000;
/// The thresholds of the alerts. Both kinds of certificate are normally renewed long before.
const NODE_CERTIFICATE_DAYS_MIN: u64 = 14;
const PUBLIC_CERTIFICATE_DAYS_MIN: u64 = 7;
/// QUIC's smallest packet, with IPv6 and UDP headers.
const QUIC_MTU_MIN: u16 = 1_248;
const NAMES_MAX: usize = 5;

pub const READ_LOG: &str =
    "Run `atoll doctor` on the node, and read `journalctl -u atoll-node -u atoll-runner`.";

pub fn is_up(node: &ClusterNode) -> bool {
    node.health.is_up()
}

/// The nodes' problems use the titles of the cluster's own warnings, so that each is reported once.
pub fn status(cluster: &Cluster) -> Vec<Problem> {
    let of_node = |node: &ClusterNode| match (node.health, node.fault()) {
        (NodeHealth::Down, _) => Some(Problem::failure(
            format!("Node {} is down", node.name),
            format!(
                "Start the node and allow UDP to {}, or remove it with `atoll cluster remove-node {}`.",
                node.mesh, node.name
            ),
        )),
        (NodeHealth::Unknown, _)
            if cluster.groups.iter().any(|group| group.name == format!("region/{}", node.region)) =>
        {
            Some(Problem::failure(
                format!("The health of region {} is unknown without a quorum", node.region),
                "Start its nodes, and check that the mesh port (UDP) is open between them.",
            ))
        }
        (NodeHealth::Unknown, _) => Some(Problem::failure(
            format!("Region {} is unreachable", node.region),
            "Check that its nodes run, and that the mesh port (UDP) is open between the regions.",
        )),
        (_, Some(fault)) => Some(Problem::failure(
            format!("Node {} accepts no new sandboxes", node.name),
            format!("Reason: {fault}. {READ_LOG}"),
        )),
        _ => None,
    };
    let of_warning = |ClusterWarning { severity, title, advice, page }: &ClusterWarning| {
        let remedy = format!("{advice} See /docs/{page}.");
        match severity {
            Severity::Critical => Problem::failure(title, remedy),
            Severity::Warning => Problem::warning(title, remedy),
        }
    };
    cluster.nodes.iter().filter_map(of_node).chain(cluster.warnings.iter().map(of_warning)).collect()
}

pub fn replication(status: &ReplicationStatus) -> Vec<Problem> {
    let objects = |number: usize| count(number as u64, "object");
    let repairable = status.under_replicated.saturating_sub(status.unavailable);
    let unavailable = (status.unavailable > 0).then(|| {
        Problem::failure(
            format!("No replica of {} is reachable", objects(status.unavailable)),
            "Bring back the missing nodes. `atoll cluster status` lists the objects.",
        )
    });
    let repairable = (repairable > 0).then(|| {
        Problem::warning(
            format!("Replicas of {} are missing", objects(repairable)),
            "Repair is automatic if enough nodes are up. `atoll cluster status` lists the objects.",
        )
    });
    unavailable.into_iter().chain(repairable).collect()
}

pub fn domain(domain: &ClusterDomain) -> Vec<Problem> {
    let problem = |problem: &String| {
        let message = format!("The domain {} has a problem: {problem}", domain.settings.name);
        Problem::failure(message, "Run `atoll cluster domain status`, and see /docs/cluster-domain.")
    };
    domain.problems.iter().map(problem).collect()
}

/// Adds the clocks, certificates and links to the report. Nodes that are down have a failure already.
pub fn diagnostics(report: &mut Report, cluster: &Cluster, all: &ClusterDiagnostics, client_offset_ms: i64) {
    let mut measured = Vec::new();
    for node in cluster.nodes.iter().filter(|node| is_up(node)) {
        match all.nodes.iter().find(|diagnostics| diagnostics.id == node.id) {
            // The node was removed during the check.
            None => {}
            Some(NodeDiagnostics { error: Some(error), .. }) => report.add(Problem::failure(
                format!("Node {} did not send its measurements: {error}", node.name),
                open_mesh_port(node),
            )),
            Some(diagnostics) => measured.push((node, diagnostics)),
        }
    }
    let offsets: Vec<i64> =
        measured.iter().filter_map(|(_, diagnostics)| diagnostics.clock_offset_ms).collect();
    let median_ms = median(offsets, client_offset_ms);
    for (node, diagnostics) in &measured {
        let offset_ms = diagnostics.clock_offset_ms.map(|offset_ms| offset_ms.saturating_sub(median_ms));
        let uncertainty_ms = diagnostics.clock_uncertainty_ms.unwrap_or(0);
        let problems = offset_ms.and_then(|offset_ms| clock(node, offset_ms, uncertainty_ms));
        problems
            .into_iter()
            .chain(certificates(node, diagnostics, all.now))
            .for_each(|problem| report.add(problem));
        if let Some(row) = report.nodes.iter_mut().find(|row| row.name == node.name) {
            row.release.clone_from(&diagnostics.release);
            row.clock_offset_ms = offset_ms;
            row.certificate_expires_at = diagnostics.certificate_expires_at;
            row.certificate_days = diagnostics.certificate_expires_at.map(|at| days_left(at, all.now));
        }
    }
    let client_skew_ms = client_offset_ms.abs_diff(median_ms);
    if client_skew_ms > SKEW_MAX_MS {
        report.add(Problem::warning(
            format!("This machine's clock and the cluster's differ by {}", format_ms(client_skew_ms)),
            "Run an NTP client on this machine and on the nodes.",
        ));
    }
    links(report, cluster, &measured);
}

/// The client's clock breaks a tie, which shows which of two nodes is wrong.
fn median(mut offsets_ms: Vec<i64>, client_offset_ms: i64) -> i64 {
    if offsets_ms.len().is_multiple_of(2) {
        offsets_ms.push(client_offset_ms);
    }
    offsets_ms.sort_unstable();
    offsets_ms[offsets_ms.len() / 2]
}

fn clock(node: &ClusterNode, offset_ms: i64, uncertainty_ms: u64) -> Option<Problem> {
    let direction = if offset_ms < 0 { "behind" } else { "ahead" };
    let message =
        format!("The clock of {} is {} {direction}", node.name, format_ms(offset_ms.unsigned_abs()));
    let remedy = "Run an NTP client such as chrony on the node. See /docs/clocks.";
    match offset_ms.unsigned_abs().saturating_sub(uncertainty_ms) {
        skew_ms if skew_ms > SKEW_MAX_MS => Some(Problem::failure(message, remedy)),
        skew_ms if skew_ms > SKEW_WARNING_MS => Some(Problem::warning(message, remedy)),
        _ => None,
    }
}

fn certificates(node: &ClusterNode, diagnostics: &NodeDiagnostics, now: Timestamp) -> Vec<Problem> {
    let expiry = |at: Timestamp| format!("{} at {at}", if at > now { "expires" } else { "expired" });
    let own = diagnostics.certificate_expires_at.filter(|at| days_left(*at, now) < NODE_CERTIFICATE_DAYS_MIN);
    let own = own.map(|at| {
        Problem::failure(
            format!("The node certificate of {} {}", node.name, expiry(at)),
            "Its automatic renewal is failing. Check the node's clock, and search its log for the reason.",
        )
    });
    let public = diagnostics.public_certificate_expires_at;
    // The nodes normally share this certificate, so the message names none and is reported once.
    let public = public.filter(|at| days_left(*at, now) < PUBLIC_CERTIFICATE_DAYS_MIN).map(|at| {
        let message = format!("The public certificate {}", expiry(at));
        let remedy = format!(
            "Replace the certificate files on {}, or search the leader's log for ACME errors. See /docs/tls.",
            node.name
        );
        if at > now { Problem::warning(message, remedy) } else { Problem::failure(message, remedy) }
    });
    own.into_iter().chain(public).collect()
}

fn links(report: &mut Report, cluster: &Cluster, measured: &[(&ClusterNode, &NodeDiagnostics)]) {
    let up: BTreeMap<NodeId, &ClusterNode> =
        cluster.nodes.iter().filter(|node| is_up(node)).map(|node| (node.id, node)).collect();
    let mut rows: BTreeMap<(&str, &str), LinkRow> = BTreeMap::new();
    let mut faults: BTreeMap<(NodeId, LinkFault), Vec<&str>> = BTreeMap::new();
    for (from, diagnostics) in measured {
        for link in &diagnostics.links {
            let Some(to) = up.get(&link.to) else { continue };
            let row = rows.entry((from.region.as_str(), to.region.as_str())).or_insert_with(|| LinkRow {
                from: from.region.clone(),
                to: to.region.clone(),
                ..LinkRow::default()
            });
            row.round_trip_micros = row.round_trip_micros.max(link.round_trip_micros);
            row.path_mtu = row.path_mtu.into_iter().chain(link.path_mtu).min();
            if let Some(fault) = link.fault {
                row.failed = true;
                faults.entry((to.id, fault)).or_default().push(&from.name);
            }
        }
    }
    for ((id, fault), sources) in faults {
        let (to, sources) = (up[&id], list(&sources));
        let message = match fault {
            LinkFault::Unreachable => format!("Node {} is unreachable from {sources}", to.name),
            LinkFault::DropsLargePackets => format!("Large packets from {sources} do not reach {}", to.name),
        };
        report.add(Problem::failure(message, open_mesh_port(to)));
    }
    for row in rows.values().filter(|row| row.path_mtu.is_some_and(|mtu| mtu <= QUIC_MTU_MIN)) {
        report.add(Problem::warning(
            format!("The path MTU from {} to {} is barely large enough for QUIC", row.from, row.to),
            "Raise the MTU of the tunnel or link to 1280 or more. Heavy packet loss has the same effect.",
        ));
    }
    report.links = rows.into_values().collect();
}

fn open_mesh_port(node: &ClusterNode) -> String {
    format!("Allow UDP to {} from all nodes, on a path with an MTU of at least 1280.", node.mesh)
}

fn days_left(expires_at: Timestamp, now: Timestamp) -> u64 {
    expires_at.0.saturating_sub(now.0) / DAY_MS
}

pub fn list(names: &[&str]) -> String {
    match names.split_at_checked(NAMES_MAX) {
        Some((first, rest)) if !rest.is_empty() => format!("{} and {} more", first.join(", "), rest.len()),
        _ => names.join(", "),
    }
}

#[cfg(test)]
mod tests {
    use atoll_api_rest::LinkDiagnostics;
    use serde_json::json;

    use super::*;
    use crate::commands::cluster::check::report::NodeRow;

    const NOW: Timestamp = Timestamp(1000 * DAY_MS);

    /// Returns healthy nodes `n0`, `n1` and so on, of which only the first is in the region `us`.
    fn healthy(nodes: u64) -> (Cluster, Vec<NodeDiagnostics>) {
        let node = |id: u64| {
            json!({ "id": NodeId(id), "name": format!("n{id}"), "region": if id == 0 { "us" } else { "eu" },
                "health": "ready", "version": 22, "sandboxes": 0, "http": "", "ssh": "", "mesh": format!("n{id}:9103"),
                "self": false })
        };
        let cluster = json!({ "clusterId": "00000000-0000-0000-0000-000000000000", "groups": [], "version": 22,
            "held": false, "caAwaits": [], "defaultIsolation": "shared-kernel",
            "nodes": (0..nodes).map(node).collect::<Vec<_>>() });
        let link = |to| LinkDiagnostics {
            to: NodeId(to),
            fault: None,
            round_trip_micros: Some(500),
            path_mtu: Some(1500),
        };
        let diagnostics = (0..nodes).map(|id| NodeDiagnostics {
            id: NodeId(id),
            error: None,
            release: None,
            clock_offset_ms: Some(0),
            clock_uncertainty_ms: Some(1),
            certificate_expires_at: Some(Timestamp(NOW.0 + 60 * DAY_MS)),
            public_certificate_expires_at: None,
            links: (0..nodes).filter(|to| *to != id).map(link).collect(),
        });
        (serde_json::from_value(cluster).unwrap(), diagnostics.collect())
    }

    fn assess(
        cluster: &Cluster,
        nodes: Vec<NodeDiagnostics>,
        client_offset_ms: i64,
    ) -> (Report, Vec<String>) {
        let mut report = Report::new(cluster.nodes.iter().map(NodeRow::new).collect(), status(cluster));
        diagnostics(&mut report, cluster, &ClusterDiagnostics { now: NOW, nodes }, client_offset_ms);
        let lines = report.problems.iter().map(|it| format!("{:?}: {}", it.severity, it.message)).collect();
        (report, lines)
    }

    #[test]
    fn wrong_clock_is_named_even_if_it_is_the_responding_nodes() {
        for count in [2, 3] {
            let (cluster, mut nodes) = healthy(count);
            nodes[1..].iter_mut().for_each(|node| node.clock_offset_ms = Some(-60_000));

            assert_eq!(assess(&cluster, nodes, -60_000).1, ["Failure: The clock of n0 is 60.0s ahead"]);
        }
    }

    #[test]
    fn offset_within_the_measurements_error_is_no_problem() {
        let (cluster, mut nodes) = healthy(3);
        (nodes[1].clock_offset_ms, nodes[1].clock_uncertainty_ms) = (Some(2_000), Some(1_500));
        nodes[2].clock_offset_ms = Some(-2_000);

        assert_eq!(assess(&cluster, nodes, 0).1, ["Warning: The clock of n2 is 2.0s behind"]);
    }

    #[test]
    fn single_node_is_compared_with_the_client() {
        let (cluster, nodes) = healthy(1);

        assert!(assess(&cluster, nodes.clone(), 100).1.is_empty());
        assert_eq!(
            assess(&cluster, nodes, 9_000).1,
            ["Warning: This machine's clock and the cluster's differ by 9.0s"]
        );
    }

    #[test]
    fn overdue_certificates_are_reported_once() {
        let (cluster, mut nodes) = healthy(2);
        nodes[0].certificate_expires_at = Some(Timestamp(NOW.0 + DAY_MS));
        nodes.iter_mut().for_each(|node| node.public_certificate_expires_at = Some(Timestamp(0)));

        let expected = [
            "Failure: The node certificate of n0 expires at 1972-09-28T00:00:00.000Z",
            "Failure: The public certificate expired at 1970-01-01T00:00:00.000Z",
        ];
        assert_eq!(assess(&cluster, nodes, 0).1, expected);
    }

    #[test]
    fn links_show_the_worst_values_of_each_pair_of_regions() {
        let (cluster, mut nodes) = healthy(3);
        (nodes[0].links[0].path_mtu, nodes[0].links[1].round_trip_micros) = (Some(1228), Some(900));
        nodes[1..].iter_mut().for_each(|node| node.links[0].fault = Some(LinkFault::DropsLargePackets));

        let (report, problems) = assess(&cluster, nodes, 0);

        let expected = [
            "Failure: Large packets from n1, n2 do not reach n0",
            "Warning: The path MTU from us to eu is barely large enough for QUIC",
        ];
        assert_eq!(problems, expected);
        let rows: Vec<_> =
            report.links.iter().map(|row| (row.failed, row.round_trip_micros, row.path_mtu)).collect();
        assert_eq!(rows[1..], [(true, Some(500), Some(1500)), (false, Some(900), Some(1228))]);
    }

    #[test]
    fn down_node_fails_once() {
        let (mut cluster, mut nodes) = healthy(3);
        cluster.nodes[0].health = NodeHealth::Down;
        nodes[0].error = Some("timed out".into());
        nodes[1].links[0].fault = Some(LinkFault::Unreachable);

        assert_eq!(assess(&cluster, nodes, 0).1, ["Failure: Node n0 is down"]);
    }
}
