//! Enables and disables the cluster's own domain, and reports whether it works.

mod settings;

use std::net::IpAddr;
use std::time::SystemTime;

use atoll_api::ids::NodeId;
use atoll_api_rest::{ClusterDomain, ClusterDomainNode, ClusterDomainSettings, DelegationRecord};
use atoll_cluster::domain::Reports;
use atoll_cluster::domain::addresses::ssh_port;
use atoll_cluster::domain::zone::{addresses_of, delegation_check};
use atoll_cluster::leader::certificate::account;
use atoll_cluster::membership::public_certificate::unseal_certificate;
use atoll_consensus::state::cluster::{
    AcmeCommand, ClusterCommand, ClusterDomainCommand, ClusterDomainRecord, ClusterState, NodeRecord,
};
use atoll_ops::OpError;

use super::ClusterHandler;

impl ClusterHandler {
    pub(super) async fn enable_cluster_domain(&self, request: ClusterDomainSettings) -> Result<(), OpError> {
        let external = request.acme.as_ref().and_then(|acme| acme.external_account.clone());
        let settings = self.cluster.read(|state| settings::parse(request, state))?;
        // A request for a second domain is rejected below, and must not replace the first domain's account.
        let has_other_domain = self.cluster.read(|state| {
            state.cluster_domain.as_ref().is_some_and(|domain| domain.settings.name != settings.name)
        });
        if let Some(external) = external.filter(|_| !has_other_domain) {
            let bound = account::bind(&settings, &external, &self.secrets).await;
            let account = bound.map_err(|error| OpError::BadRequest(format!("{error:#}")))?;
            self.propose(ClusterCommand::Acme(Box::new(AcmeCommand::PutAccount(account)))).await?;
        }
        self.propose(ClusterCommand::ClusterDomain(Box::new(ClusterDomainCommand::Enable(settings)))).await
    }

    pub(super) async fn disable_cluster_domain(&self) -> Result<(), OpError> {
        if self.cluster.read(|state| state.cluster_domain.is_none()) {
            return Ok(());
        }
        self.propose(ClusterCommand::ClusterDomain(Box::new(ClusterDomainCommand::Disable))).await
    }

    pub(super) async fn cluster_domain_status(&self) -> Result<ClusterDomain, OpError> {
        let nodes = self.cluster.read(|state| {
            state.cluster_domain.as_ref().map(|_| state.nodes.keys().copied().collect::<Vec<NodeId>>())
        });
        let reports = self.domain_prober.probe(nodes.ok_or_else(not_enabled)?).await;
        let check = self.cluster.read(|state| delegation_check(state, &reports)).ok_or_else(not_enabled)?;
        let verdict = check.run().await;
        let described = self.cluster.read(|state| {
            let domain = state.cluster_domain.as_ref()?;
            Some((describe(state, domain, &reports), domain.certificate.clone()))
        });
        let (mut status, certificate) = described.ok_or_else(not_enabled)?;
        let certificate =
            certificate.and_then(|record| unseal_certificate(&record, &self.secrets.current()).ok());
        status.certified =
            certificate.and_then(|it| it.expires_at()).is_some_and(|at| at > SystemTime::now());
        status.delegated = verdict.works;
        status.problems.extend(verdict.problems);
        Ok(status)
    }
}

fn not_enabled() -> OpError {
    OpError::NotFound("the cluster has no domain; enable one with `atoll cluster domain enable NAME`".into())
}

/// Describes everything but the delegation and the certificate's validity.
fn describe(state: &ClusterState, domain: &ClusterDomainRecord, reports: &Reports) -> ClusterDomain {
    let (name, servers) = (&domain.settings.name, state.name_servers());
    let record = |name: &str, kind: &str, value: String| DelegationRecord {
        name: format!("{name}."),
        kind: kind.into(),
        value,
    };
    let mut records: Vec<_> =
        servers.iter().map(|(server, _)| record(name.as_str(), "NS", format!("{server}."))).collect();
    for (server, node_id) in &servers {
        let glue = |ip: IpAddr| record(server, if ip.is_ipv4() { "A" } else { "AAAA" }, ip.to_string());
        records.extend(addresses_of(state, *node_id, reports).into_iter().map(glue));
    }

    let describe_node = |(node_id, node): (&NodeId, &NodeRecord)| ClusterDomainNode {
        name: node.name.clone(),
        region: node.region.to_string(),
        addresses: addresses_of(state, *node_id, reports).iter().map(IpAddr::to_string).collect(),
        name_server: servers.iter().find(|(_, server)| server == node_id).map(|(name, _)| name.clone()),
        fault: fault(domain, *node_id, node, reports),
    };
    let mut nodes: Vec<_> = state.nodes.iter().map(describe_node).collect();
    nodes.sort_by(|a, b| a.name.cmp(&b.name));

    let mut problems = Vec::new();
    let has_vacancy = servers.len() < domain.settings.name_servers.len().max(2);
    if has_vacancy && servers.len() < state.nodes.len() {
        problems.push(format!(
            "the domain is short of name servers; run `atoll cluster domain enable {name}` again"
        ));
    }
    problems
        .extend(domain.failure.iter().map(|failure| format!("the last certificate order failed: {failure}")));
    let settings = settings::present(&domain.settings, state);
    ClusterDomain {
        settings,
        active: domain.is_active(),
        delegated: false,
        certified: false,
        records,
        nodes,
        problems,
    }
}

fn fault(
    domain: &ClusterDomainRecord,
    node_id: NodeId,
    node: &NodeRecord,
    reports: &Reports,
) -> Option<String> {
    let Some(report) = reports.get(&node_id) else { return Some("it does not respond".into()) };
    let port = domain.settings.ssh_port;
    let other_port =
        (ssh_port(node) != Some(port)).then(|| format!("it does not advertise SSH on port {port}"));
    let cordoned = node.cordoned.then(|| "it is cordoned".to_owned());
    report.fault.clone().or_else(|| report.dns_fault.clone()).or(cordoned).or(other_port)
}
