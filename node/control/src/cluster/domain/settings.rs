//! Converts the domain's settings between the API, which names nodes, and the cluster state.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use atoll_api::cluster_domain::DomainName;
use atoll_api::ids::NodeId;
use atoll_api_rest::{ClusterDomainAcme, ClusterDomainSettings};
use atoll_certs::public_tls::PublicName;
use atoll_cluster::domain::addresses::{ADDRESSES_MAX, is_unicast, ssh_port};
use atoll_cluster::domain::name_servers::{self, NAME_SERVERS_MAX};
use atoll_common::config::CertificateConfig;
use atoll_consensus::state::cluster::{ClusterState, DomainAcme, DomainSettings};
use atoll_ops::OpError::{self, BadRequest, Conflict};

/// The limit for the ACME settings together, which are stored in the Raft log.
const ACME_BYTES_MAX: usize = 32 * 1024;

pub(super) fn parse(request: ClusterDomainSettings, state: &ClusterState) -> Result<DomainSettings, OpError> {
    let name = request.name.parse::<DomainName>().map_err(|error| BadRequest(error.to_string()))?;
    if name.as_str().parse::<PublicName>().is_err() {
        return Err(BadRequest(format!("{name} is reserved for the mesh; choose another domain")));
    }
    check_unused(&name, state)?;
    let mut addresses = BTreeMap::new();
    for (node, texts) in &request.addresses {
        addresses.insert(node_id(node, state)?, parse_addresses(node, texts)?);
    }
    Ok(DomainSettings {
        ssh_port: choose_ssh_port(request.ssh_port, state)?,
        name_servers: parse_name_servers(&request.name_servers, state)?,
        addresses,
        acme: request.acme.map(|acme| parse_acme(acme, &name)).transpose()?,
        name,
    })
}

/// Leaves out the nodes that were removed.
pub(super) fn present(settings: &DomainSettings, state: &ClusterState) -> ClusterDomainSettings {
    let addresses = settings.addresses.iter().filter_map(|(node_id, addresses)| {
        Some((
            state.nodes.get(node_id)?.name.clone(),
            addresses.iter().map(IpAddr::to_string).collect::<Vec<_>>(),
        ))
    });
    let acme = |DomainAcme { directory, email, ca_pem }| ClusterDomainAcme {
        directory,
        email,
        ca_pem,
        external_account: None,
    };
    ClusterDomainSettings {
        name: settings.name.to_string(),
        name_servers: state.name_servers().iter().map(|(_, node_id)| state.node_name(*node_id)).collect(),
        addresses: addresses.collect(),
        ssh_port: Some(settings.ssh_port),
        acme: settings.acme.clone().map(acme),
    }
}

/// Rejects a domain that contains names which must not resolve to arbitrary nodes, or which an organization controls.
fn check_unused(name: &DomainName, state: &ClusterState) -> Result<(), OpError> {
    if let Some(custom) = state.domains.keys().find(|custom| name.contains(custom)) {
        return Err(Conflict(format!(
            "the custom domain {custom} is within {name}; delete it, or choose another domain"
        )));
    }
    for node in state.nodes.values() {
        let addresses = node.addresses.public_mesh.iter().chain([&node.addresses.mesh]);
        let mut hosts = addresses.filter_map(|address| Some(address.rsplit_once(':')?.0));
        if let Some(host) = hosts.find(|host| name.contains(&host.to_ascii_lowercase())) {
            let node = &node.name;
            return Err(Conflict(format!(
                "the mesh reaches {node} at {host}, within {name}; change its advertise.mesh or advertise.public_mesh"
            )));
        }
    }
    Ok(())
}

fn node_id(name: &str, state: &ClusterState) -> Result<NodeId, OpError> {
    let found = state.nodes.iter().find(|(_, node)| node.name == name).map(|(node_id, _)| *node_id);
    found.ok_or_else(|| BadRequest(format!("there is no node {name:?}; see `atoll node list`")))
}

fn parse_addresses(node: &str, texts: &[String]) -> Result<Vec<IpAddr>, OpError> {
    if !(1..=ADDRESSES_MAX).contains(&texts.len()) {
        return Err(BadRequest(format!("{node} must have 1 to {ADDRESSES_MAX} addresses")));
    }
    let parse = |text: &String| {
        let address = text.parse::<IpAddr>().ok().map(|ip| ip.to_canonical()).filter(|ip| is_unicast(*ip));
        address.ok_or_else(|| {
            BadRequest(format!("{text:?} is not an IP address at which clients can reach {node}"))
        })
    };
    texts.iter().map(parse).collect()
}

fn parse_name_servers(names: &[String], state: &ClusterState) -> Result<Vec<NodeId>, OpError> {
    if names.is_empty() {
        return Ok(name_servers::choose(state));
    }
    if names.len() > NAME_SERVERS_MAX || names.iter().collect::<BTreeSet<_>>().len() < names.len() {
        return Err(BadRequest(format!(
            "the name servers must be at most {NAME_SERVERS_MAX} different nodes"
        )));
    }
    names.iter().map(|name| node_id(name, state)).collect()
}

fn choose_ssh_port(requested: Option<u16>, state: &ClusterState) -> Result<u16, OpError> {
    let mut counts: BTreeMap<u16, usize> = BTreeMap::new();
    for port in state.nodes.values().filter_map(ssh_port) {
        *counts.entry(port).or_default() += 1;
    }
    let allowed = counts.into_iter().filter(|(port, _)| requested.is_none_or(|requested| requested == *port));
    let chosen = allowed.min_by_key(|(_, count)| Reverse(*count)).map(|(port, _)| port);
    chosen.ok_or_else(|| {
        BadRequest("no node advertises that SSH port; choose another, or change advertise.ssh".into())
    })
}

fn parse_acme(acme: ClusterDomainAcme, name: &DomainName) -> Result<DomainAcme, OpError> {
    let ClusterDomainAcme { directory, email, ca_pem, .. } = acme;
    if directory.len() + email.iter().chain(&ca_pem).map(String::len).sum::<usize>() > ACME_BYTES_MAX {
        return Err(BadRequest(format!("the ACME settings must have at most {ACME_BYTES_MAX} bytes")));
    }
    let (acme, names) = (Some(directory.clone()), vec![name.to_string()]);
    let config = CertificateConfig { acme, names, email: email.clone(), ..CertificateConfig::default() };
    config.source().map_err(|error| BadRequest(error.to_string()))?;
    let is_certificate = |pem: &String| {
        !pem.contains("PRIVATE KEY")
            && reqwest::Certificate::from_pem_bundle(pem.as_bytes()).is_ok_and(|bundle| !bundle.is_empty())
    };
    if !ca_pem.iter().all(is_certificate) {
        return Err(BadRequest(
            "the ACME server's CA must be a PEM certificate, without a private key".into(),
        ));
    }
    Ok(DomainAcme { directory, email, ca_pem })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn cluster() -> ClusterState {
        let node = |number: u64, ssh_port: u16| {
            let record = json!({
                "name": format!("n{number}"), "region": "eu", "command_version": 21, "joined_at_ms": number,
                "addresses": { "mesh": "n.mesh.example:1", "http": "http://n", "ssh": format!("n:{ssh_port}") },
                "capacity": { "total": atoll_common::config::DEFAULT_RESOURCES, "sandboxes_max": 1 },
            });
            (NodeId(number), serde_json::from_value(record).unwrap())
        };
        ClusterState { nodes: [node(1, 22), node(2, 9102), node(3, 9102)].into(), ..ClusterState::default() }
    }

    fn parsed(mut request: Value) -> Result<DomainSettings, OpError> {
        request.as_object_mut().unwrap().entry("name").or_insert(json!("Box.example."));
        parse(serde_json::from_value(request).unwrap(), &cluster())
    }

    #[test]
    fn defaults_follow_the_nodes() {
        let settings = parsed(json!({})).unwrap();

        assert_eq!((settings.name.as_str(), settings.ssh_port), ("box.example", 9102));
        assert_eq!(settings.name_servers, [1, 2, 3].map(NodeId));
    }

    #[test]
    fn invalid_settings_are_rejected_with_the_reason() {
        for (request, expected) in [
            (json!({ "name": "localhost" }), "malformed"),
            (json!({ "name": "atoll.internal" }), "reserved"),
            (json!({ "name": "mesh.example" }), "advertise.mesh"),
            (json!({ "nameServers": ["n1", "n1"] }), "different nodes"),
            (json!({ "nameServers": ["n9"] }), "no node"),
            (json!({ "addresses": { "n1": ["0.0.0.0"] } }), "not an IP address"),
            (json!({ "addresses": { "n1": [] } }), "1 to 4"),
            (json!({ "sshPort": 2222 }), "SSH port"),
            (json!({ "acme": { "directory": "http://ca.example" } }), "https://"),
            (json!({ "acme": { "directory": "https://ca.example", "caPem": "text" } }), "PEM"),
        ] {
            let error = parsed(request.clone()).unwrap_err().to_string();
            assert!(error.contains(expected), "{request}: {error}");
        }
    }
}
