//! Finds the nodes that this machine can reach directly, to send each sandbox's traffic through another node.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use atoll_api_rest::{Cluster, ClusterNode};
use futures_util::future::join_all;

use super::assess::{is_up, list};
use super::report::Problem;
use crate::client::Client;
use crate::client::address::root;
use crate::client::known_nodes::KnownNodes;
use crate::client::probe::NodeConfig;
use crate::client::responses::GatewayConfig;

const PROBE_TIMEOUT: Duration = Duration::from_secs(8);

pub struct Gateway {
    /// `None` stands for the address in use, which may be a load balancer's.
    pub node: Option<String>,
    /// The URL without `/api`.
    pub root: String,
    /// `host:port`.
    pub ssh: String,
    pub http: reqwest::Client,
}

pub struct Gateways {
    /// The nodes that are up, by name, in the order of the cluster's list.
    direct: Vec<(String, Option<Gateway>)>,
    in_use: Gateway,
    /// Trusts the cluster's CA in addition to the CAs that the user trusts.
    pub http: reqwest::Client,
    pub ssh_host_keys: Vec<String>,
}

impl Gateways {
    pub async fn find(
        client: &Client,
        cluster: &Cluster,
        config: &GatewayConfig,
    ) -> Result<(Gateways, Vec<Problem>)> {
        let (current, cluster_ca) = (client.node().await, config.ca_certificate.as_deref());
        let http = client.http_for_other_nodes(cluster_ca).context("create an HTTP client")?;
        let up: Vec<&ClusterNode> = cluster.nodes.iter().filter(|node| is_up(node)).collect();
        let probes = join_all(up.iter().map(|node| probe(&http, node, &current.api_url, cluster_ca))).await;
        let reached = up.iter().zip(&probes).filter(|(_, probe)| matches!(probe, Ok(Some(_))));
        let reached_regions: BTreeSet<&str> = reached.map(|(node, _)| node.region.as_str()).collect();

        let (mut direct, mut problems, mut hidden, mut reason) = (Vec::new(), Vec::new(), Vec::new(), None);
        for (node, probe) in up.iter().zip(probes) {
            match &probe {
                Ok(Some(_)) => {}
                Err(error) if reached_regions.contains(node.region.as_str()) => problems.push(Problem::failure(
                    format!("This machine cannot connect to {} at {}: {}", node.name, base(node), error.root_cause()),
                    "Open the port to clients, and check advertise.https and the certificate in the node's configuration.",
                )),
                // A region whose nodes are all out of reach is normal behind a load balancer.
                _ if node.is_self && up.len() == 1 => {}
                Ok(None) => hidden.push(node.name.as_str()),
                Err(error) => {
                    hidden.push(node.name.as_str());
                    reason.get_or_insert_with(|| format!(" ({})", error.root_cause()));
                }
            }
            direct.push((node.name.clone(), probe.ok().flatten()));
        }
        if !hidden.is_empty() {
            problems.push(Problem::warning(
                format!("This machine cannot connect to {} directly{}", list(&hidden), reason.unwrap_or_default()),
                "To test their HTTPS and SSH ports, run the check from a machine that reaches the nodes and trusts their certificates.",
            ));
        }
        let in_use = Gateway {
            node: None,
            root: root(&current.api_url).to_owned(),
            ssh: format!("{}:{}", config.ssh_gateway_host, config.ssh_gateway_port),
            http: current.http,
        };
        let ssh_host_keys = config.ssh_gateway_host_keys.clone();
        Ok((Gateways { direct, in_use, http, ssh_host_keys }, problems))
    }

    /// Returns the next reachable node after `node`, or `node` itself if there is no other.
    pub fn for_sandbox_on(&self, node: &ClusterNode) -> &Gateway {
        let index = self.direct.iter().position(|(name, _)| *name == node.name).map_or(0, |index| index + 1);
        let (before, after) = self.direct.split_at(index);
        after.iter().chain(before).find_map(|(_, gateway)| gateway.as_ref()).unwrap_or(&self.in_use)
    }
}

fn base(node: &ClusterNode) -> &str {
    node.https.as_ref().unwrap_or(&node.http).trim_end_matches('/')
}

/// Returns `None` if the node's address would protect the API key less than the address in use does.
async fn probe(
    http: &reqwest::Client,
    node: &ClusterNode,
    api_url_in_use: &str,
    cluster_ca: Option<&str>,
) -> Result<Option<Gateway>> {
    let candidates = node.https.iter().chain([&node.http]);
    let api_urls = candidates.map(|base| format!("{}/api", base.trim_end_matches('/'))).collect();
    let usable = KnownNodes { api_urls, ..KnownNodes::default() }.alternatives(api_url_in_use);
    let Some(api_url) = usable.first() else { return Ok(None) };
    let response = http.get(format!("{api_url}/config")).timeout(PROBE_TIMEOUT).send().await?;
    let config: NodeConfig = response.error_for_status()?.json().await?;
    let is_foreign = config.ca_certificate.as_deref() != cluster_ca;
    ensure!(config.is_node() && !is_foreign, "the address belongs to another server");
    let (root, ssh) = (root(api_url).to_owned(), node.ssh.clone());
    Ok(Some(Gateway { node: Some(node.name.clone()), root, ssh, http: http.clone() }))
}
