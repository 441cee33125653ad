//! Tests for the cluster's own domain.

use super::*;

const NAME: &str = "box.example";

fn settings(name: &str) -> DomainSettings {
    DomainSettings {
        name: name.parse().unwrap(),
        ssh_port: 9102,
        name_servers: vec![NodeId(1), NodeId(2)],
        addresses: [(NodeId(1), vec!["192.0.2.1".parse().unwrap(), "2001:db8::1".parse().unwrap()])].into(),
        acme: Some(DomainAcme { directory: "https://ca.example".into(), email: None, ca_pem: None }),
    }
}

fn apply(state: &mut ClusterState, command: ClusterDomainCommand) -> ClusterOutcome {
    state.apply(ClusterCommand::ClusterDomain(Box::new(command)))
}

fn certify(name: &str) -> ClusterDomainCommand {
    let (chain_pem, directory) = ("chain".to_owned(), "https://ca.example".to_owned());
    let certificate =
        PublicCertificateRecord { chain_pem, sealed_key: vec![7], names: Vec::new(), directory };
    ClusterDomainCommand::Certify { name: name.parse().unwrap(), outcome: Ok(certificate) }
}

fn cluster() -> ClusterState {
    let mut state = ClusterState::default();
    state.apply(admit(None, 1, record("n1", "eu"), NOW_MS));
    state.apply(join_token("t", 1, NOW_MS + 1));
    state.apply(admit(Some("t"), 2, record("n2", "eu"), NOW_MS));
    assert_eq!(apply(&mut state, ClusterDomainCommand::Enable(settings(NAME))), APPLIED);
    state
}

#[test]
fn a_domain_is_active_once_certified_and_stays_active_when_its_settings_change() {
    let mut state = cluster();
    assert_eq!(state.active_domain(), None);
    assert_eq!(apply(&mut state, certify("other.example")), ClusterOutcome::Rejected(NotFound));

    assert_eq!(apply(&mut state, certify(NAME)), APPLIED);
    apply(&mut state, ClusterDomainCommand::Enable(DomainSettings { ssh_port: 22, ..settings(NAME) }));

    assert_eq!(state.active_domain().map(|settings| settings.ssh_port), Some(22));
    assert_eq!(state.sealed().get(&Sealed::DomainKey), Some(&vec![7]), "a secret rotation reseals the key");
}

#[test]
fn another_domain_requires_disabling_the_first() {
    let (mut state, other) = (cluster(), ClusterDomainCommand::Enable(settings("other.example")));
    assert_eq!(apply(&mut state, other.clone()), ClusterOutcome::Rejected(OtherDomainEnabled(NAME.into())));

    apply(&mut state, ClusterDomainCommand::Disable);

    assert_eq!(apply(&mut state, other), APPLIED);
}

#[test]
fn name_servers_keep_their_names_when_a_node_is_removed() {
    let mut state = cluster();

    state.apply(ClusterCommand::RemoveNode { node_id: NodeId(1), now_ms: NOW_MS });

    assert_eq!(state.name_servers(), [("ns2.box.example".to_owned(), NodeId(2))]);
}

#[test]
fn a_restored_cluster_keeps_the_domain_and_has_a_name_server() {
    let mut state = cluster();
    apply(&mut state, certify(NAME));
    let backup: ClusterState = wire::decode(&wire::encode(&state).unwrap()).unwrap();

    let restored = backup.restored_on(NodeId(9), record("n9", "eu"), NOW_MS).unwrap();

    assert_eq!(restored.active_domain(), Some(&settings(NAME)));
    assert_eq!(restored.name_servers(), [("ns1.box.example".to_owned(), NodeId(9))]);
}
