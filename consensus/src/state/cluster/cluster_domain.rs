//! The cluster's own domain, for which nodes answer DNS queries.

use std::collections::BTreeMap;
use std::net::IpAddr;

use atoll_api::cluster_domain::{DnsChallenge, DomainName};
use atoll_api::ids::NodeId;
use serde::{Deserialize, Serialize};

use super::{ApplyResult, ClusterRejection, ClusterState, PublicCertificateRecord};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterDomainRecord {
    pub settings: DomainSettings,
    pub certificate: Option<PublicCertificateRecord>,
    /// Why the last certificate order failed.
    pub failure: Option<String>,
    /// The TXT records of the order in progress.
    pub challenges: Vec<DnsChallenge>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainSettings {
    pub name: DomainName,
    /// The port in SSH commands. The SSH host name resolves only to the nodes that advertise it.
    pub ssh_port: u16,
    /// The nodes behind `ns1`, `ns2` and so on. A removed node keeps its position, because the parent zone has glue
    /// records for the others.
    pub name_servers: Vec<NodeId>,
    /// Public addresses that replace those that nodes advertise.
    pub addresses: BTreeMap<NodeId, Vec<IpAddr>>,
    /// `None` if the cluster orders no certificate for the domain.
    pub acme: Option<DomainAcme>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DomainAcme {
    pub directory: String,
    pub email: Option<String>,
    /// The CA of a private ACME server.
    pub ca_pem: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClusterDomainCommand {
    /// Enables the domain or replaces its settings, and clears the last failure. Rejected if another domain is enabled.
    Enable(DomainSettings),
    Disable,
    PutChallenges(Vec<DnsChallenge>),
    /// Records the result of an order. Rejected if the domain no longer needs it.
    Certify {
        name: DomainName,
        outcome: Result<PublicCertificateRecord, String>,
    },
}

impl ClusterDomainRecord {
    /// Returns whether the API uses the domain in URLs. A domain with ACME waits for its first certificate, which
    /// also proves that the delegation works.
    pub fn is_active(&self) -> bool {
        self.settings.acme.is_none() || self.certificate.is_some()
    }
}

impl ClusterState {
    /// Returns the settings of the cluster's domain, if the API uses it in URLs.
    pub fn active_domain(&self) -> Option<&DomainSettings> {
        self.cluster_domain.as_ref().filter(|domain| domain.is_active()).map(|domain| &domain.settings)
    }

    /// Returns the members that are name servers, with their host names. If none is left, as after a restore, one
    /// member becomes `ns1`.
    pub fn name_servers(&self) -> Vec<(String, NodeId)> {
        let Some(ClusterDomainRecord { settings, .. }) = &self.cluster_domain else { return Vec::new() };
        let mut members: Vec<(usize, NodeId)> = settings.name_servers.iter().copied().enumerate().collect();
        members.retain(|(_, node_id)| self.nodes.contains_key(node_id));
        if members.is_empty() {
            let oldest = self.nodes.iter().min_by_key(|(_, node)| node.joined_at_ms);
            members.extend(oldest.map(|(node_id, _)| (0, *node_id)));
        }
        members
            .into_iter()
            .map(|(position, node_id)| (settings.name.name_server(position), node_id))
            .collect()
    }

    pub(super) fn apply_to_cluster_domain(&mut self, command: ClusterDomainCommand) -> ApplyResult {
        match command {
            ClusterDomainCommand::Enable(settings) => return self.enable_domain(settings),
            ClusterDomainCommand::Disable => self.cluster_domain = None,
            ClusterDomainCommand::PutChallenges(challenges) => {
                self.cluster_domain.as_mut().ok_or(ClusterRejection::NotFound)?.challenges = challenges;
            }
            ClusterDomainCommand::Certify { name, outcome } => {
                let domain = self.cluster_domain.as_mut();
                let domain =
                    domain.filter(|domain| domain.settings.name == name && domain.settings.acme.is_some());
                let domain = domain.ok_or(ClusterRejection::NotFound)?;
                match outcome {
                    Ok(certificate) => (domain.certificate, domain.failure) = (Some(certificate), None),
                    Err(failure) => domain.failure = Some(failure),
                }
            }
        }
        Ok(())
    }

    fn enable_domain(&mut self, settings: DomainSettings) -> ApplyResult {
        match &mut self.cluster_domain {
            Some(domain) if domain.settings.name != settings.name => {
                return Err(ClusterRejection::OtherDomainEnabled(domain.settings.name.to_string()));
            }
            Some(domain) => {
                domain.certificate.take_if(|_| settings.acme.is_none());
                (domain.settings, domain.failure) = (settings, None);
            }
            None => {
                let (certificate, failure, challenges) = (None, None, Vec::new());
                self.cluster_domain =
                    Some(ClusterDomainRecord { settings, certificate, failure, challenges });
            }
        }
        Ok(())
    }
}
