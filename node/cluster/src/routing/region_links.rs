//! Probes the other regions, to learn which of them this node reaches and which of their nodes serves requests.

use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName};
use atoll_consensus::rpc::{RpcClient, serve_requests};
use atoll_consensus::{ClusterGroup, RegionGroup};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::StreamHeader;
use futures_util::future::{BoxFuture, join_all};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use tracing::{info, warn};

use crate::context::NodeContext;
use crate::routing::hedge::first_final;
use crate::routing::revocations::Revocations;
use crate::ticker::ticker;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);
/// How long a probe waits for one node before it also asks the next.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
const NODES_PER_ROUND_MAX: usize = 3;
/// How long probes must fail before a link is down, or find no serving node before a region is unavailable.
const DOWN_AFTER: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct ProbeResponse {
    node_id: NodeId,
    is_serving: bool,
    /// The last index of the `cluster` log that the node has applied.
    applied: u64,
}

#[derive(Debug, Clone, Copy, Default)]
struct LinkState {
    /// The node that last reported that it serves requests.
    preferred: Option<NodeId>,
    /// The number of nodes that the next round skips, so that the rounds cover a large region.
    skipped: usize,
    failing_since: Option<Instant>,
    is_down: bool,
    unserved_since: Option<Instant>,
    is_unavailable: bool,
}

impl LinkState {
    fn record(&mut self, response: Option<ProbeResponse>, now: Instant) {
        let serving = response.filter(|response| response.is_serving).map(|response| response.node_id);
        self.preferred = serving.or(self.preferred);
        self.skipped = if serving.is_some() { 0 } else { self.skipped.wrapping_add(NODES_PER_ROUND_MAX) };
        self.failing_since = response.is_none().then_some(self.failing_since.unwrap_or(now));
        self.is_down = self.failing_since.is_some_and(|since| now - since >= DOWN_AFTER);
        self.unserved_since = serving.is_none().then_some(self.unserved_since.unwrap_or(now));
        self.is_unavailable = self.unserved_since.is_some_and(|since| now - since >= DOWN_AFTER);
    }
}

pub struct RegionLinks {
    pub revocations: Revocations,
    me: NodeId,
    home: RegionName,
    cluster: ClusterGroup,
    region: RegionGroup,
    client: RpcClient,
    is_serving: AtomicBool,
    states: Mutex<BTreeMap<RegionName, LinkState>>,
}

impl RegionLinks {
    pub(super) fn new(node: &NodeContext) -> RegionLinks {
        RegionLinks {
            revocations: Revocations::new(node),
            me: node.me,
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            client: RpcClient::new(node.link.clone(), StreamHeader::RegionProbe),
            is_serving: AtomicBool::new(false),
            states: Mutex::default(),
        }
    }

    /// Sets whether other regions should forward their requests to this node.
    pub fn set_serving(&self, is_serving: bool) {
        self.is_serving.store(is_serving, Ordering::Relaxed);
    }

    /// Returns the regions whose link from this node is down.
    pub fn unreachable(&self) -> BTreeSet<RegionName> {
        self.states
            .lock()
            .iter()
            .filter(|(_, state)| state.is_down)
            .map(|(region, _)| region.clone())
            .collect()
    }

    /// Returns whether another region is unreachable, or responds but serves no requests, as without its quorum.
    pub fn is_unavailable(&self, region: &RegionName) -> bool {
        self.state(region).is_unavailable
    }

    /// Returns the region's nodes, starting with one that serves requests.
    pub(super) fn nodes_of(&self, region: &RegionName) -> Vec<NodeId> {
        let mut nodes: Vec<NodeId> = self.cluster.read(|state| state.node_ids_of_region(region).collect());
        let preferred = self.state(region).preferred;
        nodes.sort_by_key(|node_id| Some(*node_id) != preferred);
        nodes
    }

    /// Probes the other regions until the future is dropped.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let mut tick = ticker(PROBE_INTERVAL);
            loop {
                tick.tick().await;
                let regions = self.probed_regions();
                self.states.lock().retain(|region, _| regions.contains(region));
                let responses = join_all(regions.into_iter().map(|region| self.probe_region(region))).await;
                let responders: Vec<NodeId> = responses.iter().flatten().map(|it| it.node_id).collect();
                self.client.retain_peers(&responders);
            }
        })
    }

    /// Serves a `RegionProbe` stream.
    pub fn serve(&self, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move { Ok(serve_requests(stream, |(): ()| ready(self.response())).await?) })
    }

    fn response(&self) -> ProbeResponse {
        let is_serving = self.is_serving.load(Ordering::Relaxed) && !self.region.is_cut_off();
        ProbeResponse { node_id: self.me, is_serving, applied: self.revocations.applied() }
    }

    fn probed_regions(&self) -> Vec<RegionName> {
        self.cluster
            .read(|state| state.active_regions().filter(|region| **region != self.home).cloned().collect())
    }

    fn state(&self, region: &RegionName) -> LinkState {
        self.states.lock().get(region).copied().unwrap_or_default()
    }

    async fn probe_region(&self, region: RegionName) -> Option<ProbeResponse> {
        let (mut state, mut nodes) = (self.state(&region), self.nodes_of(&region));
        let first = state.skipped.checked_rem(nodes.len())?;
        nodes.rotate_left(first);
        let probes: Vec<_> =
            nodes.into_iter().take(NODES_PER_ROUND_MAX).map(|node_id| self.probe(node_id)).collect();
        let response = first_final(probes, HEDGE_DELAY, |response: &ProbeResponse| response.is_serving).await;
        let was_down = state.is_down;
        state.record(response, Instant::now());
        match (was_down, state.is_down) {
            (false, true) => warn!(%region, "the link to another region is down"),
            (true, false) => info!(%region, "the link to another region is up again"),
            _ => {}
        }
        self.states.lock().insert(region, state);
        if let Some(response) = response {
            self.revocations.keep_up_with(response.node_id, response.applied).await;
        }
        response
    }

    async fn probe(&self, node_id: NodeId) -> Option<ProbeResponse> {
        timeout(PROBE_TIMEOUT, self.client.call::<(), ProbeResponse>(node_id, &())).await.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(node: u64, is_serving: bool) -> Option<ProbeResponse> {
        Some(ProbeResponse { node_id: NodeId(node), is_serving, applied: 0 })
    }

    #[test]
    fn a_link_is_down_after_repeated_failures_until_any_node_responds() {
        let (mut state, start) = (LinkState::default(), Instant::now());
        let rounds = [(0, None), (2, None), (3, None), (4, response(1, false)), (9, None)];

        let is_down = rounds.map(|(second, response)| {
            state.record(response, start + Duration::from_secs(second));
            state.is_down
        });

        assert_eq!(is_down, [false, false, true, false, false]);
    }

    #[test]
    fn a_region_is_unavailable_until_a_node_serves_again() {
        let (mut state, start) = (LinkState::default(), Instant::now());
        let rounds = [(0, None), (2, response(1, false)), (3, response(1, false)), (4, response(2, true))];

        let is_unavailable = rounds.map(|(second, response)| {
            state.record(response, start + Duration::from_secs(second));
            state.is_unavailable
        });

        assert_eq!(is_unavailable, [false, false, true, false]);
    }

    #[test]
    fn only_a_serving_node_is_preferred() {
        let mut state = LinkState::default();

        state.record(response(1, false), Instant::now());
        assert_eq!((state.preferred, state.skipped), (None, NODES_PER_ROUND_MAX));
        state.record(response(4, true), Instant::now());
        assert_eq!((state.preferred, state.skipped), (Some(NodeId(4)), 0));
    }
}
