//! Tests of the choice of addresses, name servers and healthy nodes.

use atoll_api::sandbox::Resources;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterDomainCommand, ClusterState, DomainSettings, NodeAddresses, NodeCapacity,
    NodeRecord,
};

use super::addresses::{PublicAddress, is_private_in_public_zone, public_address};
use super::*;

fn node(number: u64, region: &str, host: &str) -> NodeRecord {
    NodeRecord {
        name: format!("n{number}"),
        region: region.parse().unwrap(),
        zone: None,
        addresses: NodeAddresses {
            mesh: format!("{host}:9103"),
            public_mesh: None,
            http: "http://127.0.0.1:9100".into(),
            https: Some(format!("https://{host}:9101")),
            ssh: format!("{host}:9102"),
        },
        capacity: NodeCapacity { total: Resources { cpu: 1, memory_gib: 1, disk_gib: 1 }, sandboxes_max: 1 },
        command_version: 21,
        joined_at_ms: number,
        cordoned: false,
        cas: Default::default(),
        is_joining: false,
    }
}

fn settings(name_servers: Vec<NodeId>) -> DomainSettings {
    let name = "box.example".parse().unwrap();
    DomainSettings { name, ssh_port: 9102, name_servers, addresses: BTreeMap::new(), acme: None }
}

/// Returns a cluster with a domain, nodes 1 to 4 in `eu`, and node 5 in `us`.
fn cluster() -> ClusterState {
    let region = |number| if number == 5 { "us" } else { "eu" };
    let nodes =
        (1..=5).map(|number| (NodeId(number), node(number, region(number), &format!("192.0.2.{number}"))));
    let mut state = ClusterState { nodes: nodes.collect(), ..ClusterState::default() };
    let enable = ClusterDomainCommand::Enable(settings(name_servers::choose(&state)));
    state.apply(ClusterCommand::ClusterDomain(Box::new(enable)));
    state
}

#[test]
fn name_servers_span_regions_and_only_vacant_positions_change() {
    let mut state = cluster();
    assert_eq!(name_servers::choose(&state), [1, 5, 2].map(NodeId));

    state.nodes.remove(&NodeId(1));
    assert_eq!(name_servers::choose(&state), [3, 5, 2].map(NodeId));

    state.nodes.retain(|node_id, _| *node_id == NodeId(4));
    assert_eq!(name_servers::choose(&state), [NodeId(4)]);
}

#[test]
fn a_private_address_is_omitted_only_beside_public_addresses() {
    let (mut state, private) = (cluster(), [IpAddr::from([10, 0, 0, 6])]);
    state.nodes.insert(NodeId(6), node(6, "eu", "10.0.0.6"));
    assert!(is_private_in_public_zone(&state, NodeId(6), &private));
    assert!(!is_private_in_public_zone(&state, NodeId(1), &[IpAddr::from([192, 0, 2, 1])]));

    state.nodes.retain(|node_id, _| *node_id == NodeId(6));
    assert!(!is_private_in_public_zone(&state, NodeId(6), &private));
}

#[test]
fn only_other_regions_dial_the_public_mesh_address() {
    let (mut node, us) = (node(1, "eu", "10.0.0.1"), "us".parse().unwrap());
    assert_eq!(node.mesh_address_from(&us), "10.0.0.1:9103");

    node.addresses.public_mesh = Some("192.0.2.1:9103".into());
    assert_eq!(node.mesh_address_from(&us), "192.0.2.1:9103");
    assert_eq!(node.mesh_address_from(&node.region), "10.0.0.1:9103");
}

#[test]
fn the_public_address_is_the_override_or_the_advertised_host() {
    let mut settings = settings(Vec::new());
    let known = |text: &str| PublicAddress::Known(vec![text.parse().unwrap()]);
    for (host, expected) in [
        ("192.0.2.1", known("192.0.2.1")),
        ("[2001:db8::1]", known("2001:db8::1")),
        ("N1.example", PublicAddress::Host("n1.example".into())),
        ("0.0.0.0", PublicAddress::Missing),
        ("box.example", PublicAddress::Missing),
    ] {
        assert_eq!(public_address(&settings, NodeId(1), &node(1, "eu", host)), expected, "{host}");
    }

    settings.addresses.insert(NodeId(1), vec!["198.51.100.1".parse().unwrap()]);
    assert_eq!(public_address(&settings, NodeId(1), &node(1, "eu", "10.0.0.1")), known("198.51.100.1"));
}

#[test]
fn the_zone_has_only_members_that_report_no_fault() {
    let address = |number: u64| IpAddr::from([192, 0, 2, number as u8]);
    let report = |number| NodeReport { addresses: vec![address(number)], ..NodeReport::default() };
    let mut reports: Reports = [2, 3, 9].map(|number| (NodeId(number), report(number))).into();
    reports.insert(NodeId(4), NodeReport { fault: Some("no leader".into()), ..report(4) });
    let mut state = cluster();
    state.apply(ClusterCommand::CordonNode { node_id: NodeId(3), cordoned: true });

    let zone = zone::zone(&state, &reports, true).unwrap();

    let nodes: Vec<_> = zone.nodes.iter().map(|node| (node.addresses[0], node.is_cordoned)).collect();
    assert_eq!(nodes, [(address(2), false), (address(3), true)]);
    assert_eq!(zone.name_servers[0].addresses, [address(1)], "a name server that is down keeps its address");
}
