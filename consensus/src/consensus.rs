//! Manages this node's Raft replicas: opens them, serves their peers and reports fatal errors.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use atoll_api::ids::{NodeId, RegionName};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{GroupName, StreamHeader};
use futures_util::future::BoxFuture;
use parking_lot::RwLock;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::controllers::{DesiredMembers, LeaderTerm, Leadership, reconcile_membership, watch_replica};
use crate::disk::journaled::JournaledDisk;
use crate::disk::{Disk, DiskExecutor};
use crate::group::{ClusterGroup, Group, GroupStatus, RegionGroup};
use crate::membership::Member;
use crate::proposer::{Proposer, ProposerSetup};
use crate::raft::{Replica, ReplicaSetup, decodes};
use crate::replicated::Replicated;
use crate::rpc::RpcClient;
use crate::state::cluster::ClusterState;

const CLUSTER_SPACE: &str = "cluster";
const REGION_SPACE_PREFIX: &str = "region/";

pub struct ConsensusConfig {
    pub node_id: NodeId,
    /// Directory reserved for Raft logs and snapshots.
    pub data_dir: PathBuf,
    /// Timings for region groups, whose voters are close to each other.
    pub timings: Timings,
    /// Timings for the `cluster` group, whose voters may span regions. See [`Timings::with_round_trip`].
    pub cluster_timings: Timings,
    pub compaction: Compaction,
    /// A dedicated runtime for Raft, so that proxy load cannot trigger elections. One worker thread is
    /// enough, because slow work runs on its blocking pool.
    pub runtime: tokio::runtime::Handle,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// Heartbeat interval. It is also the timeout of each heartbeat, so it must exceed the round-trip time.
    pub heartbeat_ms: u64,
    pub election_min_ms: u64,
    /// How long followers wait for a silent leader.
    pub election_max_ms: u64,
    /// How long a proposal or linearizable read is retried without contact with a leader, before it fails with
    /// `NoLeader`.
    pub no_leader_after_ms: u64,
}

impl Default for Timings {
    fn default() -> Timings {
        Timings { heartbeat_ms: 100, election_min_ms: 300, election_max_ms: 600, no_leader_after_ms: 3_000 }
    }
}

impl Timings {
    /// Extends the timings for the given round-trip time between voters. A heartbeat times out when the next
    /// is due, so shorter timings would prevent all commits.
    pub fn with_round_trip(self, round_trip_ms: u64) -> Timings {
        Timings {
            // The first append also opens its stream.
            heartbeat_ms: self.heartbeat_ms + round_trip_ms * 3 / 2,
            // Retransmitting a lost packet takes two more round trips.
            election_min_ms: self.election_min_ms + 4 * round_trip_ms,
            election_max_ms: self.election_max_ms + 5 * round_trip_ms,
            no_leader_after_ms: self.no_leader_after_ms + 12 * round_trip_ms,
        }
    }
}

/// Limits on how long a replica's log grows before it is compacted into a snapshot.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Compaction {
    pub snapshot_every_entries: u64,
    /// Entries retained after a snapshot, for slightly lagging followers.
    pub entries_kept: u64,
}

impl Default for Compaction {
    fn default() -> Compaction {
        Compaction { snapshot_every_entries: 5_000, entries_kept: 1_000 }
    }
}

/// A cheaply cloneable handle to this node's Raft replicas.
#[derive(Clone)]
pub struct Consensus {
    node: Arc<Node>,
}

struct Node {
    host: Host,
    cluster: ClusterGroup,
    regions: RwLock<BTreeMap<RegionName, RegionGroup>>,
    hosting: tokio::sync::Mutex<()>,
}

/// Shared resources for opening replicas.
struct Host {
    node_id: NodeId,
    timings: Timings,
    cluster_timings: Timings,
    compaction: Compaction,
    runtime: tokio::runtime::Handle,
    link: Arc<dyn Link>,
    disk: Arc<dyn Disk>,
    executor: DiskExecutor,
    idle_epoch: watch::Sender<Option<Instant>>,
    extensions: watch::Sender<bool>,
    failure: watch::Sender<Option<String>>,
    cancelled: CancellationToken,
    tasks: TaskTracker,
}

impl Consensus {
    /// Locks the storage and opens the existing local replicas. The `cluster` group is always hosted.
    pub async fn open(config: ConsensusConfig, link: Arc<dyn Link>) -> anyhow::Result<Consensus> {
        let data_dir = config.data_dir.clone();
        let opened = config.runtime.spawn_blocking(move || JournaledDisk::open(&data_dir)).await;
        let disk = opened.context("open the storage")??;
        Consensus::open_on(config, link, Arc::new(disk), DiskExecutor::Threads).await
    }

    /// Like [`Consensus::open`], but uses `disk` and ignores `data_dir`.
    ///
    /// The future is boxed so that openraft and the state decoders are compiled once, in this crate.
    pub fn open_on(
        config: ConsensusConfig,
        link: Arc<dyn Link>,
        disk: Arc<dyn Disk>,
        executor: DiskExecutor,
    ) -> BoxFuture<'static, anyhow::Result<Consensus>> {
        Box::pin(Consensus::open_replicas(config, link, disk, executor))
    }

    async fn open_replicas(
        config: ConsensusConfig,
        link: Arc<dyn Link>,
        disk: Arc<dyn Disk>,
        executor: DiskExecutor,
    ) -> anyhow::Result<Consensus> {
        let ConsensusConfig { node_id, data_dir: _, timings, cluster_timings, compaction, runtime } = config;
        let spaces = {
            let disk = Arc::clone(&disk);
            executor.run(move || disk.spaces()).await.context("read the storage")?
        };
        let host = Host {
            node_id,
            timings,
            cluster_timings,
            compaction,
            runtime,
            link,
            disk,
            executor,
            idle_epoch: watch::Sender::new(None),
            extensions: watch::Sender::new(false),
            failure: watch::Sender::new(None),
            cancelled: CancellationToken::new(),
            tasks: TaskTracker::new(),
        };
        let cluster = host.open_group::<ClusterState>(&GroupName::Cluster).await?;
        host.spawn_membership_controller(&cluster, ClusterNodes(cluster.clone()));
        let node = Node { host, cluster, regions: RwLock::default(), hosting: tokio::sync::Mutex::default() };
        let consensus = Consensus { node: Arc::new(node) };
        for region in spaces.iter().filter_map(|space| space.strip_prefix(REGION_SPACE_PREFIX)) {
            let region = region.parse().with_context(|| format!("the storage names a region {region:?}"))?;
            consensus.host(GroupName::Region(region)).await?;
        }
        Ok(consensus)
    }

    /// Opens or creates this node's replica of the group. A new replica is idle until a leader adds it or
    /// `bootstrap` is called.
    pub async fn host(&self, group: GroupName) -> anyhow::Result<()> {
        let GroupName::Region(region) = &group else { return Ok(()) };
        let _guard = self.node.hosting.lock().await;
        if self.region(region).is_some() {
            return Ok(());
        }
        let opened = self.node.host.open_group(&group).await?;
        let desired = RegionNodes { cluster: self.cluster(), region: region.clone() };
        self.node.host.spawn_membership_controller(&opened, desired);
        self.node.regions.write().insert(region.clone(), opened);
        Ok(())
    }

    /// Bootstraps a new group with this node as its only voter. Does nothing if the replica has any history.
    pub async fn bootstrap(&self, group: GroupName) -> anyhow::Result<()> {
        self.host(group.clone()).await?;
        let proposer = self.proposer(&group).context("the group was hosted just now")?;
        proposer.replica().bootstrap().await
    }

    pub fn cluster(&self) -> ClusterGroup {
        self.node.cluster.clone()
    }

    /// Returns the region's group if this node hosts it.
    pub fn region(&self, region: &RegionName) -> Option<RegionGroup> {
        self.node.regions.read().get(region).cloned()
    }

    /// Serves a peer's `Raft`, `RaftSnapshot` or `Propose` stream until it closes.
    pub async fn serve(&self, peer: NodeId, header: StreamHeader, stream: ByteStream) {
        let (StreamHeader::Raft { group }
        | StreamHeader::RaftSnapshot { group }
        | StreamHeader::Propose { group }) = &header
        else {
            tracing::warn!(%peer, ?header, "unexpected stream type");
            return;
        };
        let Some(proposer) = self.proposer(group) else {
            tracing::debug!(%peer, ?group, "a stream for a group that is not hosted here");
            return;
        };
        let cancelled = self.node.host.cancelled.clone();
        let served = async move {
            let served = async {
                match header {
                    StreamHeader::Raft { .. } => proposer.replica().serve_rpcs(peer, stream).await,
                    StreamHeader::RaftSnapshot { .. } => {
                        proposer.replica().serve_snapshot(peer, stream).await
                    }
                    _ => proposer.serve(peer, stream).await,
                }
            };
            if let Some(Err(error)) = cancelled.run_until_cancelled(served).await {
                tracing::debug!(%peer, %error, "peer stream failed");
            }
        };
        // Run on the Raft runtime, regardless of which runtime accepted the stream.
        let served = AbortOnDropHandle::new(self.node.host.tasks.spawn_on(served, &self.node.host.runtime));
        if let Err(error) = served.await {
            tracing::error!(%peer, %error, "serving a peer's stream failed");
        }
    }

    /// Enables keepalives and pre-votes. With `idle_epoch`, idle groups also send fewer heartbeats, on a schedule that
    /// starts then. Until this call, the replicas send only standard Raft messages, so that they can form a quorum
    /// with nodes of any release.
    pub fn enable_extensions(&self, idle_epoch: Option<Instant>) {
        self.node.host.idle_epoch.send_replace(idle_epoch);
        self.node.host.extensions.send_replace(true);
    }

    pub fn statuses(&self) -> Vec<GroupStatus> {
        let regions = self.node.regions.read();
        std::iter::once(self.node.cluster.status()).chain(regions.values().map(Group::status)).collect()
    }

    /// Waits for a replica to fail and returns the cause. The process must then exit.
    pub async fn stopped(&self) -> String {
        let mut failure = self.node.host.failure.subscribe();
        match failure.wait_for(Option::is_some).await.map(|cause| cause.clone()) {
            Ok(Some(cause)) => cause,
            // Unreachable: `self` holds the sender, and the predicate guarantees a cause.
            Ok(None) | Err(_) => std::future::pending().await,
        }
    }

    /// Shuts down all replicas. As in a crash, proposals in flight may or may not commit.
    pub async fn shutdown(&self) {
        let host = &self.node.host;
        host.cancelled.cancel();
        let regions: Vec<RegionGroup> = self.node.regions.read().values().cloned().collect();
        for region in regions {
            region.proposer().replica().shutdown().await;
        }
        self.node.cluster.proposer().replica().shutdown().await;
        host.tasks.close();
        host.tasks.wait().await;
    }

    fn proposer(&self, group: &GroupName) -> Option<Arc<Proposer>> {
        match group {
            GroupName::Cluster => Some(Arc::clone(self.node.cluster.proposer())),
            GroupName::Region(region) => self.region(region).map(|group| Arc::clone(group.proposer())),
        }
    }
}

impl Host {
    async fn open_group<S: Replicated>(&self, group: &GroupName) -> anyhow::Result<Group<S>> {
        let space = space(group);
        let timings = match group {
            GroupName::Cluster => self.cluster_timings,
            GroupName::Region(_) => self.timings,
        };
        let setup = ReplicaSetup {
            node_id: self.node_id,
            group: group.clone(),
            space: space.clone(),
            timings,
            idle_epoch: self.idle_epoch.subscribe(),
            extensions: self.extensions.subscribe(),
            compaction: self.compaction,
            disk: Arc::clone(&self.disk),
            executor: self.executor.clone(),
            link: Arc::clone(&self.link),
        };
        // openraft spawns its tasks on the current runtime.
        let opening = AbortOnDropHandle::new(self.runtime.spawn(Replica::open::<S>(setup)));
        let opened = opening.await.context("open the replica")?;
        let (replica, machine) = opened.with_context(|| format!("open the replica of {space}"))?;
        let leadership = Arc::<Leadership>::default();
        let (proposer, queues) = Proposer::new(ProposerSetup {
            name: space.clone(),
            replica: replica.clone(),
            outcomes: Box::new(machine.clone()),
            leadership: Arc::clone(&leadership),
            client: RpcClient::new(Arc::clone(&self.link), StreamHeader::Propose { group: group.clone() }),
            request_timeout: Duration::from_millis(timings.no_leader_after_ms),
            is_command: decodes::<S>,
        });
        let (proposer, leader_term) = (Arc::new(proposer), LeaderTerm::default());
        self.spawn(Arc::clone(&proposer).run(queues));
        self.spawn(watch_replica(
            space,
            replica,
            leader_term.clone(),
            leadership,
            timings,
            self.failure.clone(),
        ));
        Ok(Group::new(machine, proposer, leader_term))
    }

    fn spawn_membership_controller<S: Replicated>(&self, group: &Group<S>, desired: impl DesiredMembers) {
        let proposer = group.proposer();
        self.spawn(reconcile_membership(proposer.name().to_owned(), proposer.replica().clone(), desired));
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let cancelled = self.cancelled.clone();
        let task = async move {
            cancelled.run_until_cancelled(task).await;
        };
        self.tasks.spawn_on(task, &self.runtime);
    }
}

struct ClusterNodes(ClusterGroup);

impl DesiredMembers for ClusterNodes {
    fn members(&self) -> Option<BTreeMap<NodeId, Member>> {
        self.0.try_read(|state| {
            state.nodes.iter().map(|(node_id, node)| (*node_id, Member::from(node))).collect()
        })
    }

    async fn changed(&self) {
        self.0.changed().await;
    }
}

struct RegionNodes {
    cluster: ClusterGroup,
    region: RegionName,
}

impl DesiredMembers for RegionNodes {
    fn members(&self) -> Option<BTreeMap<NodeId, Member>> {
        self.cluster.try_read(|state| {
            let nodes = state.nodes.iter().filter(|(_, node)| node.region == self.region);
            nodes.map(|(node_id, node)| (*node_id, Member::from(node))).collect()
        })
    }

    async fn changed(&self) {
        self.cluster.changed().await;
    }
}

pub(crate) fn space(group: &GroupName) -> String {
    match group {
        GroupName::Cluster => CLUSTER_SPACE.to_owned(),
        GroupName::Region(region) => format!("{REGION_SPACE_PREFIX}{region}"),
    }
}
