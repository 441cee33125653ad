//! Finds the real memory of the largest node. A node's capacity is overcommitted, so it does not show this.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_api::ids::RegionName;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::ClusterHandler;

const CACHE_TTL: Duration = Duration::from_secs(60);

/// Heartbeats stay within a region. This caches the responses of other regions, so that few creates wait for one.
#[derive(Default)]
pub(crate) struct NodeMemory(Mutex<BTreeMap<RegionName, (Instant, Option<u64>)>>);

impl NodeMemory {
    pub(crate) async fn largest_mib(
        &self,
        handler: &ClusterHandler,
        region: Option<&RegionName>,
    ) -> Option<u64> {
        let regions: Vec<RegionName> = match region {
            Some(region) => vec![region.clone()],
            None => handler.cluster.read(|state| state.active_regions().cloned().collect()),
        };
        let sizes = join_all(regions.iter().map(|region| self.largest_in(handler, region))).await;
        sizes.into_iter().flatten().max()
    }

    async fn largest_in(&self, handler: &ClusterHandler, region: &RegionName) -> Option<u64> {
        if *region == handler.home {
            let nodes: Vec<_> = handler.region.read(|state| state.nodes.keys().copied().collect());
            return nodes
                .into_iter()
                .filter_map(|id| handler.peers.host(id))
                .map(|host| host.memory_mib)
                .max();
        }
        let cached = self.0.lock().get(region).copied();
        if let Some((_, mib)) = cached.filter(|(at, _)| at.elapsed() < CACHE_TTL) {
            return mib;
        }
        let loads = handler.remote_status(region).await.map(|status| status.loads).unwrap_or_default();
        let mib = loads.into_values().filter_map(|load| load.host).map(|host| host.memory_mib).max();
        self.0.lock().insert(region.clone(), (Instant::now(), mib));
        mib
    }
}
