//! Runs several nodes in one process for deterministic tests, with a simulated network and disks that lose
//! unsynced writes.
//!
//! All nodes are in one region. Methods panic on failure.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::{NodeId, RegionName, RegionOrdinal};
use atoll_api::sandbox::Resources;
use atoll_api::tokens::TokenHash;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::StreamHandler;
use atoll_mesh::sim::{NetworkConditions, SimNetwork};
use atoll_mesh::stream::{GroupName, StreamHeader};
use atoll_wait::eventually;
use tokio::time::Instant;

use crate::consensus::{Compaction, Consensus, ConsensusConfig, Timings};
use crate::disk::latency::SimulatedLatency;
use crate::disk::memory::MemoryDisk;
use crate::disk::{Disk, DiskExecutor};
use crate::state::cluster::{
    ClusterCommand, ClusterIdentity, ClusterOutcome, NodeAddresses, NodeCapacity, NodeRecord,
};
use crate::state::region::{RegionCommand, RegionOutcome};

const DISK_LATENCY: Duration = Duration::from_millis(1);
const JOIN_TOKEN: &str = "sim";
const JOIN_TOKEN_USES: u32 = 1_000;
const CPUS_PER_NODE: u32 = 1_000_000;

pub struct Simulation {
    pub network: SimNetwork,
    pub timings: Timings,
    pub cluster_timings: Timings,
    pub compaction: Compaction,
    /// Applies to nodes started after it is set.
    pub disk_latency: Duration,
    /// The maximum random addition to `disk_latency`, which reorders concurrent writes.
    pub disk_jitter: Duration,
    started: Instant,
    make_handler: HandlerFactory,
    nodes: BTreeMap<NodeId, SimNode>,
}

/// Creates a node's stream handler.
type HandlerFactory = Arc<dyn Fn(NodeId, Consensus) -> Arc<dyn StreamHandler> + Send + Sync>;

#[derive(Default)]
struct SimNode {
    disk: MemoryDisk,
    latency: Option<Arc<SimulatedLatency>>,
    running: Option<Consensus>,
}

struct ConsensusHandler(Consensus);

#[async_trait]
impl StreamHandler for ConsensusHandler {
    async fn handle(&self, peer: NodeId, header: StreamHeader, stream: ByteStream) {
        self.0.serve(peer, header, stream).await;
    }
}

impl Simulation {
    /// Creates a simulation and seeds all randomness on this thread.
    pub fn new(seed: u64) -> Simulation {
        crate::seed_this_thread(seed);
        Simulation {
            network: SimNetwork::new(seed, NetworkConditions::reliable()),
            timings: Timings::default(),
            cluster_timings: Timings::default(),
            compaction: Compaction::default(),
            disk_latency: DISK_LATENCY,
            disk_jitter: Duration::ZERO,
            started: Instant::now(),
            make_handler: Arc::new(|_, consensus| Arc::new(ConsensusHandler(consensus))),
            nodes: BTreeMap::new(),
        }
    }

    /// Sets the stream handler for nodes started later. It must pass Raft streams to [`Consensus::serve`].
    pub fn serve_with(
        &mut self,
        make_handler: impl Fn(NodeId, Consensus) -> Arc<dyn StreamHandler> + Send + Sync + 'static,
    ) {
        self.make_handler = Arc::new(make_handler);
    }

    /// Creates a simulation with the default settings, and forms a cluster in it.
    pub async fn cluster(seed: u64, size: u64) -> Simulation {
        let mut simulation = Simulation::new(seed);
        simulation.form_cluster(size).await;
        simulation
    }

    /// Starts a cluster of nodes 1 to `size` and waits for the full number of voters.
    pub async fn form_cluster(&mut self, size: u64) {
        self.bootstrap(NodeId(1)).await;
        self.join((2..=size).map(NodeId).collect()).await;
        let voters = crate::membership::voter_count(size as usize);
        self.wait_for_voters(voters, Duration::from_secs(10)).await;
    }

    pub fn region() -> RegionName {
        "sim".parse().expect("a region's name")
    }

    pub fn ordinal() -> RegionOrdinal {
        RegionOrdinal::new(0).expect("the first ordinal")
    }

    pub fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    pub fn node(&self, node: NodeId) -> Consensus {
        self.nodes[&node].running.clone().expect("the node is up")
    }

    pub fn is_up(&self, node: NodeId) -> bool {
        self.nodes.get(&node).is_some_and(|node| node.running.is_some())
    }

    pub fn disk(&self, node: NodeId) -> MemoryDisk {
        self.nodes[&node].disk.reopen()
    }

    pub fn nodes(&self) -> Vec<NodeId> {
        self.nodes.keys().copied().collect()
    }

    pub fn running_nodes(&self) -> Vec<NodeId> {
        self.nodes().into_iter().filter(|node| self.is_up(*node)).collect()
    }

    /// Replaces the disk that the node uses from its next start.
    pub fn replace_disk(&mut self, node: NodeId, disk: MemoryDisk) {
        self.nodes.entry(node).or_default().disk = disk;
    }

    pub async fn start(&mut self, node: NodeId) -> Consensus {
        let disk = self.nodes.entry(node).or_default().disk.reopen();
        self.start_on(node, Arc::new(disk)).await
    }

    /// Starts the node on another kind of disk. [`Simulation::crash`] does not affect that disk.
    pub async fn start_on(&mut self, node: NodeId, disk: Arc<dyn Disk>) -> Consensus {
        let sim_node = self.nodes.entry(node).or_default();
        let config = ConsensusConfig {
            node_id: node,
            data_dir: Default::default(),
            timings: self.timings,
            cluster_timings: self.cluster_timings,
            compaction: self.compaction,
            runtime: tokio::runtime::Handle::current(),
        };
        let latency =
            sim_node.latency.insert(Arc::new(SimulatedLatency::new(self.disk_latency, self.disk_jitter)));
        let executor = DiskExecutor::Simulated(Arc::clone(latency));
        let opened = Consensus::open_on(config, self.network.link(node), disk, executor).await;
        let consensus = opened.expect("a node can start from its synced data");
        consensus.enable_extensions(Some(Instant::now()));
        consensus.host(GroupName::Region(Simulation::region())).await.expect("a node can host its region");
        self.network.start(node, (self.make_handler)(node, consensus.clone()));
        sim_node.running = Some(consensus.clone());
        consensus
    }

    /// Makes the node's disk complete no new request for `duration`.
    pub fn stall_disk(&self, node: NodeId, duration: Duration) {
        self.nodes[&node].latency.as_ref().expect("the node was started").stall(duration);
    }

    /// Simulates a power loss on the node. A random suffix of its unsynced writes is lost.
    pub async fn crash(&mut self, node: NodeId) {
        self.network.crash(node);
        let sim_node = self.nodes.get_mut(&node).expect("the node was started");
        let unsynced = sim_node.disk.unsynced_writes() as u64;
        sim_node.disk.lose_power(self.network.random_below(unsynced + 1) as usize);
        if let Some(running) = sim_node.running.take() {
            running.shutdown().await;
        }
    }

    /// Crashes the node and erases its disk.
    pub async fn wipe(&mut self, node: NodeId) {
        self.crash(node).await;
        self.nodes[&node].disk.wipe();
    }

    pub async fn bootstrap(&mut self, node: NodeId) {
        let consensus = self.start(node).await;
        consensus.bootstrap(GroupName::Cluster).await.expect("bootstrap the cluster");
        let identity = ClusterIdentity {
            denies_private_networks: false,
            cluster_id: uuid::Uuid::nil(),
            ca_certificate_pem: String::new(),
            sealed_ca_key: Vec::new(),
            sealed_ssh_host_key: Vec::new(),
            created_at_ms: 0,
        };
        self.commit(node, ClusterCommand::Bootstrap { identity }).await;
        self.commit(node, self.admission(node, None)).await;
        let token = ClusterCommand::CreateJoinToken {
            token_hash: TokenHash::of(JOIN_TOKEN),
            uses: JOIN_TOKEN_USES,
            expires_at_ms: u64::MAX,
            now_ms: self.now_ms(),
            issuer_key: None,
        };
        self.commit(node, token).await;
        let region = Simulation::region();
        consensus.bootstrap(GroupName::Region(region.clone())).await.expect("bootstrap the region");
        let region = consensus.region(&region).expect("the node hosts the region");
        for command in [
            RegionCommand::BootstrapRegion {
                ordinal: Simulation::ordinal(),
                metered_since_ms: None,
                itemized_since_ms: None,
                enables_timelines: false,
            },
            self.offer(node),
        ] {
            assert_eq!(region.propose(command).await, Ok(RegionOutcome::Applied));
        }
    }

    /// Starts those of the nodes that are down, and admits all of them to the cluster.
    pub async fn join(&mut self, nodes: Vec<NodeId>) {
        for node in &nodes {
            if !self.is_up(*node) {
                self.start(*node).await;
            }
        }
        let member = self.running_nodes()[0];
        let region = self.node(member).region(&Simulation::region()).expect("the node hosts the region");
        for node in nodes {
            self.commit(member, self.admission(node, Some(TokenHash::of(JOIN_TOKEN)))).await;
            assert_eq!(region.propose(self.offer(node)).await, Ok(RegionOutcome::Applied));
        }
    }

    /// Commits a cluster command through the given node.
    pub async fn commit(&self, node: NodeId, command: ClusterCommand) {
        let outcome = self.node(node).cluster().propose(command).await;
        assert_eq!(outcome, Ok(ClusterOutcome::Applied));
    }

    /// Waits until every running node sees a leader and this many voters in both groups.
    pub async fn wait_for_voters(&self, voters: usize, limit: Duration) {
        eventually(limit, &format!("both groups have {voters} voters"), async || {
            self.running_nodes().into_iter().all(|node| {
                let statuses = self.node(node).statuses();
                statuses.iter().all(|group| group.voters.len() == voters && group.leader.is_some())
            })
        })
        .await;
    }

    /// Waits for a running node that considers itself the region's leader, and returns it.
    pub async fn region_leader(&self) -> NodeId {
        let leader = || self.running_nodes().into_iter().find(|node| self.leads_region(*node));
        eventually(Duration::from_secs(20), "the region has a leader", async || leader().is_some()).await;
        leader().expect("the region has a leader")
    }

    fn leads_region(&self, node: NodeId) -> bool {
        self.node(node).region(&Simulation::region()).is_some_and(|region| region.is_leader())
    }

    fn admission(&self, node: NodeId, token_hash: Option<TokenHash>) -> ClusterCommand {
        let total = Resources { cpu: CPUS_PER_NODE, memory_gib: CPUS_PER_NODE, disk_gib: CPUS_PER_NODE };
        let record = NodeRecord {
            name: format!("n{}", node.0),
            region: Simulation::region(),
            zone: None,
            addresses: NodeAddresses {
                mesh: String::new(),
                public_mesh: None,
                http: String::new(),
                https: None,
                ssh: String::new(),
            },
            capacity: NodeCapacity { total, sandboxes_max: CPUS_PER_NODE },
            command_version: 1,
            joined_at_ms: self.now_ms(),
            cordoned: false,
            cas: Default::default(),
            is_joining: false,
        };
        ClusterCommand::AdmitNode { token_hash, node_id: node, node: record, now_ms: self.now_ms() }
    }

    fn offer(&self, node: NodeId) -> RegionCommand {
        let total = Resources { cpu: CPUS_PER_NODE, memory_gib: CPUS_PER_NODE, disk_gib: CPUS_PER_NODE };
        RegionCommand::OfferNode {
            node_id: node,
            total,
            sandboxes_max: CPUS_PER_NODE,
            now_ms: self.now_ms(),
            fence: None,
            isolation: None,
            min_isolation: None,
            vm: None,
            architecture: None,
        }
    }
}
