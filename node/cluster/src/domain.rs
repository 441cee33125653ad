//! The cluster's own domain: which nodes serve it, and under which addresses.
//!
//! Every node keeps a [`NodeReport`] about itself. Each name server fetches all reports once per second and builds its
//! zone from them, because heartbeats stay within a region. Health never enters the Raft log.

pub mod addresses;
pub mod name_servers;
#[cfg(test)]
mod tests;
pub mod zone;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::cluster_domain::DnsChallenge;
use atoll_api::ids::{NodeId, RegionName};
use atoll_consensus::rpc::{RpcClient, serve_requests};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::StreamHeader;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

/// A node that takes longer to report is left out of DNS answers.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// What a node does for the cluster's domain.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    /// The addresses at which clients reach the node.
    pub addresses: Vec<IpAddr>,
    /// Why the node cannot serve clients.
    pub fault: Option<String>,
    /// Why the node, if it is a name server, cannot answer queries.
    pub dns_fault: Option<String>,
    /// The challenges in the zone that the node serves.
    pub challenges: Vec<DnsChallenge>,
    /// The regions to which the node cannot forward requests.
    #[serde(default)]
    pub unreachable_regions: BTreeSet<RegionName>,
}

/// The reports of the nodes that responded and have started to serve the domain.
pub type Reports = BTreeMap<NodeId, NodeReport>;

/// Holds this node's report, and fetches those of other nodes.
pub struct Prober {
    me: NodeId,
    client: RpcClient,
    own: Mutex<Option<NodeReport>>,
}

impl Prober {
    pub fn new(me: NodeId, link: Arc<dyn Link>) -> Prober {
        Prober { me, client: RpcClient::new(link, StreamHeader::Domain), own: Mutex::default() }
    }

    /// Replaces this node's report. `None` takes the node out of DNS answers.
    pub fn publish(&self, report: Option<NodeReport>) {
        *self.own.lock() = report;
    }

    /// Asks the nodes concurrently. The cluster must have a domain, or some nodes may not support the request.
    pub fn probe(&self, nodes: Vec<NodeId>) -> BoxFuture<'_, Reports> {
        Box::pin(async move {
            let reports = join_all(nodes.iter().map(|node_id| self.probe_one(*node_id))).await;
            nodes.into_iter().zip(reports).filter_map(|(node_id, report)| Some((node_id, report?))).collect()
        })
    }

    async fn probe_one(&self, node_id: NodeId) -> Option<NodeReport> {
        if node_id == self.me {
            return self.own_report();
        }
        let response = self.client.call::<(), Option<NodeReport>>(node_id, &());
        timeout(PROBE_TIMEOUT, response).await.ok()?.ok()?
    }

    /// Closes the pooled streams to all other nodes.
    pub fn retain_peers(&self, nodes: &[NodeId]) {
        self.client.retain_peers(nodes);
    }

    /// Serves a `Domain` stream.
    pub fn serve(&self, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(
            async move { Ok(serve_requests(stream, |(): ()| std::future::ready(self.own_report())).await?) },
        )
    }

    fn own_report(&self) -> Option<NodeReport> {
        self.own.lock().clone()
    }
}
