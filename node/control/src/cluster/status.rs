//! Collects the status of nodes and Raft groups from each region.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName, WarmPoolId};
use atoll_api::isolation::Isolation;
use atoll_api_rest::{Allocation, BrokenLink, NodeLoad, RegionLatency};
use atoll_consensus::state::region::{NodeHealth, NodeUsage, RegionNode};
use atoll_mesh::stream::StreamHeader;
use atoll_ops::*;
use serde::{Deserialize, Serialize};

use super::ClusterHandler;

/// If a region does not respond within this time, its nodes are shown with unknown health.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// The status of a region, sent to nodes of other regions on a `Status` stream.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct RegionStatus {
    pub health: BTreeMap<NodeId, NodeHealth>,
    pub sandboxes: BTreeMap<NodeId, u32>,
    pub groups: Vec<GroupStatusView>,
    /// Number of ready sandboxes in each warm pool. Pools without members have no entry.
    #[serde(default)]
    pub warm: BTreeMap<WarmPoolId, u32>,
    /// The strongest isolation level that each node supports, apart from [`Isolation::Vm`].
    #[serde(default)]
    pub isolation: BTreeMap<NodeId, Isolation>,
    /// The nodes that support [`Isolation::Vm`].
    #[serde(default)]
    pub vm_nodes: Vec<NodeId>,
    #[serde(default)]
    pub loads: BTreeMap<NodeId, NodeLoad>,
    #[serde(default)]
    pub latencies: Vec<RegionLatency>,
    #[serde(default)]
    pub broken_links: Vec<BrokenLink>,
    #[serde(default)]
    pub volumes: BTreeMap<NodeId, u32>,
}

impl ClusterHandler {
    pub(crate) async fn status(&self) -> Result<ClusterView, OpError> {
        let (cluster_id, nodes, regions, command_version, is_held, ca_awaits) = self.cluster.read(|state| {
            let id = state.identity.as_ref().map(|identity| identity.cluster_id);
            let regions: Vec<RegionName> = state.active_regions().cloned().collect();
            let (version, is_held) = (state.command_version(), state.held_version.is_some());
            (id, state.nodes.clone(), regions, version, is_held, state.nodes_blocking_ca_rotation())
        });
        let cluster_id = cluster_id.ok_or_else(|| OpError::unavailable("the cluster is initializing", 1))?;
        let mut all = self.local_status();
        all.groups.insert(0, self.cluster.status().into());
        let others =
            regions.iter().filter(|region| **region != self.home).map(|region| self.remote_status(region));
        for status in futures_util::future::join_all(others).await.into_iter().flatten() {
            let RegionStatus {
                health,
                sandboxes,
                groups,
                warm: _,
                isolation,
                vm_nodes,
                loads,
                latencies,
                broken_links,
                volumes,
            } = status;
            all.volumes.extend(volumes);
            all.latencies.extend(latencies);
            all.broken_links.extend(broken_links);
            all.loads.extend(loads);
            all.isolation.extend(isolation);
            all.vm_nodes.extend(vm_nodes);
            all.health.extend(health);
            all.sandboxes.extend(sandboxes);
            all.groups.extend(groups);
        }
        let nodes = nodes.into_iter().map(|(node_id, record)| NodeView {
            node_id,
            record,
            health: all.health.get(&node_id).copied(),
            sandboxes: all.sandboxes.get(&node_id).copied().unwrap_or(0),
            volumes: all.volumes.get(&node_id).copied(),
            isolation: all.isolation.get(&node_id).copied(),
            vm: all.vm_nodes.contains(&node_id),
            load: all.loads.remove(&node_id),
        });
        let nodes = nodes.collect();
        let RegionStatus { groups, latencies, broken_links, .. } = all;
        let (default_isolation, minimum) =
            self.cluster.read(|state| (state.default_isolation, state.min_isolation()));
        Ok(ClusterView {
            cluster_id,
            setting_warnings: Vec::new(),
            nodes,
            groups,
            command_version,
            is_held,
            ca_awaits,
            certificate_warnings: self.certificate_warnings(),
            backups: self.backup_schedule().map(|schedule| schedule.health),
            latencies,
            broken_links,
            default_isolation,
            min_isolation: (minimum < default_isolation).then_some(minimum),
        })
    }

    /// Fetches another region's status. Returns `None` if no node responds in time.
    pub(crate) async fn remote_status(&self, region: &RegionName) -> Option<RegionStatus> {
        let request = self.forwarder.read_region(
            region,
            StreamHeader::Status,
            &(),
            STATUS_TIMEOUT,
            |_: &RegionStatus| true,
        );
        tokio::time::timeout(STATUS_TIMEOUT, request).await.ok()?
    }

    /// The status of this node's region, from the local replica.
    pub fn local_status(&self) -> RegionStatus {
        let (health, sandboxes, volumes, warm) = self.region.read(|state| {
            let health = state.nodes.iter().map(|(node_id, node)| (*node_id, node.health)).collect();
            let (mut sandboxes, mut volumes) = (BTreeMap::new(), BTreeMap::new());
            for node_id in state.nodes.keys().copied() {
                // A volume occupies the slot of a sandbox.
                let records = state.assignments(node_id).filter(|(_, record)| record.is_volume());
                let volume_slots: u64 =
                    records.map(|(_, record)| NodeUsage::for_record(record).sandboxes).sum();
                sandboxes.insert(node_id, state.sandbox_count(node_id).saturating_sub(volume_slots) as u32);
                volumes.insert(node_id, volume_slots as u32);
            }
            let ready = |pool_id| (pool_id, state.ready_members(pool_id) as u32);
            (health, sandboxes, volumes, state.pools_with_members().map(ready).collect())
        });
        let isolation = self
            .region
            .read(|state| state.nodes.iter().map(|(node_id, node)| (*node_id, node.isolation)).collect());
        let vm_nodes = self.region.read(|state| {
            state.nodes.iter().filter(|(_, node)| node.vm).map(|(node_id, _)| *node_id).collect()
        });
        let groups = self.consensus.statuses().into_iter().filter(|group| group.name != "cluster");
        RegionStatus {
            // Only a quorum can declare a node down, so the recorded health is outdated without one.
            health: if self.region.is_stale() { BTreeMap::new() } else { health },
            sandboxes,
            groups: groups.map(GroupStatusView::from).collect(),
            warm,
            isolation,
            vm_nodes,
            loads: self.loads(),
            latencies: self.latencies(),
            broken_links: self.broken_links(),
            volumes,
        }
    }

    fn broken_links(&self) -> Vec<BrokenLink> {
        let regions = self.forwarder.region_links.unreachable().into_iter();
        regions.map(|to| BrokenLink { from: self.home.to_string(), to: to.to_string() }).collect()
    }

    /// Uses QUIC's estimates, so it sends no probes. The lowest estimate is the least affected by queueing.
    fn latencies(&self) -> Vec<RegionLatency> {
        let connections = self.mesh.connections();
        let mut lowest = BTreeMap::new();
        self.cluster.read(|state| {
            for connection in &connections {
                let Some(node) = state.nodes.get(&connection.peer) else { continue };
                let round_trip = lowest.entry(node.region.to_string()).or_insert(Duration::MAX);
                *round_trip = connection.round_trip.min(*round_trip);
            }
        });
        let latency = |(to, round_trip): (String, Duration)| RegionLatency {
            from: self.home.to_string(),
            to,
            round_trip_micros: round_trip.as_micros() as u64,
        };
        lowest.into_iter().map(latency).collect()
    }

    fn loads(&self) -> BTreeMap<NodeId, NodeLoad> {
        let reported = self.peers.loads();
        self.region.read(|state| {
            let node_load = |(node_id, node): (&NodeId, &RegionNode)| {
                let (used, reported) =
                    (state.usage(*node_id), reported.get(node_id).copied().unwrap_or_default());
                let allocation = |allocated, total: u32| Allocation { allocated, total: total.into() };
                let load = NodeLoad {
                    cpu: allocation(used.cpu, node.total.cpu),
                    memory_gib: allocation(used.memory_gib, node.total.memory_gib),
                    disk_gib: allocation(used.disk_gib, node.total.disk_gib),
                    busy_percent: reported.cpu_busy_permille / 10,
                    fault: reported
                        .fault()
                        .filter(|_| node.health == NodeHealth::Ready)
                        .map(|fault| fault.to_string()),
                    host: self.peers.host(*node_id),
                };
                (*node_id, load)
            };
            state.nodes.iter().map(node_load).collect()
        })
    }
}
