//! A replica of one Raft group. Wraps openraft for the rest of the crate.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use atoll_api::ids::NodeId;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{GroupName, StreamError};
use openraft::error::{CheckIsLeaderError, ClientWriteError, InitializeError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::{
    ChangeMembers, Config, EmptyNode, LogIdOptionExt, Raft, RaftMetrics, ServerState, SnapshotPolicy,
};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::election::ElectionTrigger;
use super::growth::LogGrowth;
use super::log::{self, LogStore};
use super::machine::Machine;
use super::network::{GroupNetwork, serve_rpcs, serve_snapshot};
use super::pacer::Pacer;
use super::parallel_sync::ParallelSync;
use super::pre_vote::PreVote;
use super::runtime::with_ticks;
use super::types::{Batch, TypeConfig};
use crate::consensus::{Compaction, Timings};
use crate::disk::{Disk, DiskExecutor};
use crate::replicated::Replicated;
use crate::sessions::Bytes;

const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

pub struct ReplicaSetup {
    pub node_id: NodeId,
    pub group: GroupName,
    /// The group's space on the disk.
    pub space: String,
    pub timings: Timings,
    /// See [`crate::Consensus::enable_extensions`].
    pub idle_epoch: watch::Receiver<Option<Instant>>,
    /// Whether keepalives and pre-votes are enabled.
    pub extensions: watch::Receiver<bool>,
    pub compaction: Compaction,
    pub disk: Arc<dyn Disk>,
    pub executor: DiskExecutor,
    pub link: Arc<dyn Link>,
}

/// Clones are handles to the same replica.
#[derive(Clone)]
pub struct Replica {
    raft: Raft<TypeConfig>,
    election: Arc<ElectionTrigger>,
    log: LogStore,
    pacer: Arc<Pacer>,
    keepalives: watch::Receiver<bool>,
    recheck: Arc<Notify>,
    /// When this replica last led a quorum, or else when it was opened.
    led_at: Arc<Mutex<Instant>>,
    growth: Arc<LogGrowth>,
    entries_kept: u64,
    network: GroupNetwork,
    node_id: NodeId,
    space: String,
    disk: Arc<dyn Disk>,
    executor: DiskExecutor,
}

/// The replica's current view of the group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct View {
    pub leader: Option<NodeId>,
    pub is_leader: bool,
    pub term: u64,
    pub voters: BTreeSet<NodeId>,
    pub learners: BTreeSet<NodeId>,
    /// Whether the membership is a joint configuration.
    pub is_joint: bool,
    pub last_log: Option<u64>,
    pub last_applied: Option<u64>,
    /// The match index of each member. Empty unless this replica is the leader.
    pub matched: BTreeMap<NodeId, Option<u64>>,
    /// Time since a quorum last acknowledged the leader, beyond the usual gap between heartbeats. `None` on
    /// other replicas and before the first acknowledgement.
    pub quorum_silent_for: Option<Duration>,
    /// The fatal error that stopped the replica.
    pub fatal_error: Option<String>,
}

/// An error from a write or read index request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplicaError {
    /// This replica is not the leader. Retry on `leader`, or wait for an election.
    NotLeader {
        leader: Option<NodeId>,
    },
    /// The outcome is unknown: no quorum responded, or leadership changed during the request.
    Unknown(String),
    Stopped(String),
}

impl Replica {
    /// Opens the replica, which runs on the current runtime.
    pub async fn open<S: Replicated>(setup: ReplicaSetup) -> anyhow::Result<(Replica, Machine<S>)> {
        let ReplicaSetup {
            node_id,
            group,
            space,
            timings,
            idle_epoch,
            extensions,
            compaction,
            disk,
            executor,
            link,
        } = setup;
        let config = Config {
            cluster_name: space.clone(),
            heartbeat_interval: timings.heartbeat_ms,
            election_timeout_min: timings.election_min_ms,
            election_timeout_max: timings.election_max_ms,
            install_snapshot_timeout: u64::try_from(SNAPSHOT_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
            snapshot_policy: SnapshotPolicy::LogsSinceLast(compaction.snapshot_every_entries),
            // Only `compact_if_due` purges. openraft's own policy would move a postponed purge backwards.
            max_in_snapshot_log_to_keep: u64::MAX,
            replication_lag_threshold: compaction.snapshot_every_entries + compaction.entries_kept,
            ..Config::default()
        };
        let config = config.validate().context("the Raft timings contradict each other")?;
        let (machine, vote_floor) = {
            let (disk, space, machine_executor) = (Arc::clone(&disk), space.clone(), executor.clone());
            let load = move || {
                let machine = Machine::open(Arc::clone(&disk), machine_executor, &space)?;
                log::repair(&*disk, &space, machine.last_applied()).map(|vote_floor| (machine, vote_floor))
            };
            executor.run(load).await.context("load the snapshot and the log")?
        };
        if let Some(last_lost) = vote_floor.last_lost() {
            tracing::warn!(
                group = space,
                last_lost = last_lost.index,
                "the log lacks committed entries; waiting for the leader to send them"
            );
        }
        let config = Arc::new(Config { enable_elect: vote_floor.allows_campaign(), ..config });
        let parallel_sync = match group {
            GroupName::Region(_) => ParallelSync::new(node_id.0),
            // Disabled here: a leader restart would force an election lasting seconds, and this group's
            // writes are limited by network latency, not disks.
            GroupName::Cluster => ParallelSync::default(),
        };
        let heartbeat = Duration::from_millis(timings.heartbeat_ms);
        let (state_machine, saved_snapshot) = machine.connect();
        let log = LogStore::new(
            Arc::clone(&disk),
            executor.clone(),
            &space,
            parallel_sync.clone(),
            saved_snapshot,
            vote_floor.clone(),
        );
        let latest_vote = log.latest_vote();
        let (ticks, recheck) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
        let pacer = Arc::new(Pacer::new(timings, idle_epoch, Arc::clone(&ticks), Arc::clone(&recheck)));
        let network =
            GroupNetwork::new(link, group, executor.clone(), heartbeat, parallel_sync, Arc::clone(&pacer));
        let raft: Raft<TypeConfig> =
            with_ticks(ticks, Raft::new(node_id.0, config, network.clone(), log.clone(), state_machine))
                .await
                .context("start Raft")?;
        network.observe(raft.metrics());
        let election = Arc::new(ElectionTrigger::new(
            node_id.0,
            raft.clone(),
            timings,
            PreVote::new(node_id.0, network.clone(), heartbeat, extensions.clone()),
            Arc::clone(&recheck),
            vote_floor,
            latest_vote,
        ));
        let (growth, entries_kept) = (machine.growth(), compaction.entries_kept);
        Ok((
            Replica {
                raft,
                election,
                log,
                pacer,
                keepalives: extensions,
                recheck,
                led_at: Arc::new(Mutex::new(Instant::now())),
                growth,
                entries_kept,
                network,
                node_id,
                space,
                disk,
                executor,
            },
            machine,
        ))
    }

    /// Initializes the group with this node as its only voter. Does nothing if the replica has any history.
    pub async fn bootstrap(&self) -> anyhow::Result<()> {
        // openraft logs an error if it is initialized twice.
        if self.raft.is_initialized().await.context("read the replica's state")? {
            return Ok(());
        }
        match self.raft.initialize(BTreeMap::from([(self.node_id.0, EmptyNode {})])).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => Ok(()),
            Err(error) => Err(error).context("bootstrap the group"),
        }
    }

    /// Commits a batch. Returns the outcomes in proposal order and the entry's log index. Leader only.
    pub async fn write(&self, batch: Batch) -> Result<(Vec<Bytes>, u64), ReplicaError> {
        // The write may stall before the pacer sees it in the log, and keepalives must then follow promptly.
        self.pacer.activate();
        match self.raft.client_write(batch).await {
            Ok(written) => Ok((written.data.0, written.log_id.index)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(to))) => {
                Err(ReplicaError::NotLeader { leader: to.leader_id.map(NodeId) })
            }
            Err(RaftError::APIError(error @ ClientWriteError::ChangeMembershipError(_))) => {
                Err(ReplicaError::Unknown(error.to_string()))
            }
            Err(RaftError::Fatal(fatal)) => Err(ReplicaError::Stopped(fatal.to_string())),
        }
    }

    /// Returns the index that a replica must apply to see all writes acknowledged before this call. Leader
    /// only.
    pub async fn read_index(&self) -> Result<u64, ReplicaError> {
        match self.raft.get_read_log_id().await {
            Ok((read_log_id, _applied)) => Ok(read_log_id.index().unwrap_or(0)),
            Err(RaftError::APIError(CheckIsLeaderError::ForwardToLeader(to))) => {
                Err(ReplicaError::NotLeader { leader: to.leader_id.map(NodeId) })
            }
            Err(RaftError::APIError(error @ CheckIsLeaderError::QuorumNotEnough(_))) => {
                Err(ReplicaError::Unknown(error.to_string()))
            }
            Err(RaftError::Fatal(fatal)) => Err(ReplicaError::Stopped(fatal.to_string())),
        }
    }

    pub fn view(&self) -> View {
        let quorum_silent_for = self.quorum_silent_for();
        View::new(&self.raft.metrics().borrow(), quorum_silent_for)
    }

    /// Returns a view that includes every change that [`Replica::watch`] has reported. openraft announces a
    /// change before it updates the view, which another thread can observe.
    pub async fn updated_view(&self) -> View {
        let (server, mut metrics) = (self.raft.server_metrics(), self.raft.metrics());
        let is_updated = |metrics: &RaftMetrics<u64, EmptyNode>| {
            let server = server.borrow();
            metrics.state == server.state
                && metrics.vote == server.vote
                && metrics.current_leader == server.current_leader
                && metrics.membership_config.log_id() == server.membership_config.log_id()
        };
        let _ = metrics.wait_for(|metrics| metrics.running_state.is_err() || is_updated(metrics)).await;
        self.view()
    }

    /// Unlike [`Replica::view`], this takes constant time.
    pub fn is_leader(&self) -> bool {
        self.raft.server_metrics().borrow().state == ServerState::Leader
    }

    /// Returns [`View::quorum_silent_for`] in constant time.
    pub fn quorum_silent_for(&self) -> Option<Duration> {
        let now = Instant::now();
        let silent_for = now - self.network.quorum_at(now)?;
        Some(silent_for.saturating_sub(self.pacer.current_interval()))
    }

    /// Returns when this replica last heard from its leader or, if it is the leader, from a quorum.
    pub fn last_contact(&self) -> Option<Instant> {
        self.network.quorum_at(Instant::now()).max(self.election.last_leader_contact())
    }

    /// Returns the time since the last contact in any role, or since the replica was opened.
    pub fn silent_for(&self) -> Duration {
        let led_at = *self.led_at.lock();
        self.last_contact().map_or(led_at, |at| at.max(led_at)).elapsed()
    }

    /// Returns whether this voter has given up on its leader. The view names that leader until a pre-vote succeeds.
    pub fn has_lost_leader(&self, view: &View) -> bool {
        !view.is_leader
            && view.voters.contains(&self.node_id)
            && self.silent_for() > self.election.first_timeout()
    }

    /// Sends the keepalives that are due. Call this at least on every tick.
    pub fn send_keepalives(&self, now: Instant) {
        if *self.keepalives.borrow() {
            self.network.send_keepalives(now);
        }
    }

    pub fn watch(&self) -> ViewWatch {
        ViewWatch(self.raft.server_metrics())
    }

    /// Adds the nodes as learners. Leader only.
    pub async fn add_learners(&self, nodes: &BTreeSet<NodeId>) -> Result<(), String> {
        let nodes = nodes.iter().map(|node| (node.0, EmptyNode {})).collect();
        self.change(ChangeMembers::AddNodes(nodes), Demoted::StayLearners).await
    }

    /// Replaces the voters with existing members. Former voters become learners. Leader only.
    pub async fn set_voters(&self, voters: &BTreeSet<NodeId>) -> Result<(), String> {
        let voters = voters.iter().map(|node| node.0).collect();
        self.change(ChangeMembers::ReplaceAllVoters(voters), Demoted::StayLearners).await
    }

    /// Removes the nodes, which must not be voters. Leader only.
    pub async fn remove_learners(&self, nodes: &BTreeSet<NodeId>) -> Result<(), String> {
        let nodes = nodes.iter().map(|node| node.0).collect();
        self.change(ChangeMembers::RemoveNodes(nodes), Demoted::Leave).await
    }

    async fn change(&self, changes: ChangeMembers<u64, EmptyNode>, demoted: Demoted) -> Result<(), String> {
        self.pacer.activate();
        let retain = matches!(demoted, Demoted::StayLearners);
        self.raft.change_membership(changes, retain).await.map(|_| ()).map_err(|error| error.to_string())
    }

    /// Returns how long calls to [`Replica::elect_if_due`] can pause, if an election timer is running.
    pub fn election_due_in(&self) -> Option<Duration> {
        self.election.due_in()
    }

    /// Starts an election if one is overdue.
    pub fn elect_if_due(&self) {
        self.election.tick();
    }

    /// Drives heartbeats and election retries. Returns the time of the next tick, if the replica needs ticks.
    pub fn tick_if_due(&self, view: &View, now: Instant) -> Option<Instant> {
        if let Some(at) = self.network.quorum_at(now) {
            *self.led_at.lock() = at;
        }
        let leader_log = view.last_log.filter(|_| view.is_leader);
        self.election.needs_raft_ticks().then(|| self.pacer.tick_if_due(leader_log, now))
    }

    /// Waits until the next tick or election may have moved. Only one task may call this.
    pub async fn recheck_requested(&self) {
        self.recheck.notified().await;
    }

    /// Takes a snapshot if the log has grown enough, and purges old entries. Lagging followers can still get
    /// [`Compaction::entries_kept`] entries, or those since the previous snapshot if entries are large. Call
    /// this frequently.
    pub async fn compact_if_due(&self) {
        let (snapshot, purged) = {
            let metrics = self.raft.metrics();
            let metrics = metrics.borrow();
            (metrics.snapshot.index(), metrics.purged.index())
        };
        // The triggers only fail if the replica has stopped, which its view reports.
        let last_obsolete = if self.growth.is_snapshot_due() {
            let _ = self.raft.trigger().snapshot().await;
            snapshot
        } else {
            snapshot.and_then(|index| index.checked_sub(self.entries_kept))
        };
        if let Some(index) = last_obsolete.filter(|index| Some(*index) > purged) {
            let _ = self.raft.trigger().purge_log(index).await;
        }
    }

    /// Stops replicating in this term until [`Replica::resume_replication`], so that peers can elect another
    /// leader.
    pub fn suspend_replication(&self, term: u64) {
        self.network.suspend(term);
    }

    pub fn resume_replication(&self) {
        self.network.resume();
    }

    /// Replicates to the node without delay for a while, even if it is a learner.
    pub fn expedite(&self, node: NodeId) {
        self.network.expedite(node);
    }

    pub async fn serve_rpcs(&self, peer: NodeId, stream: ByteStream) -> Result<(), StreamError> {
        serve_rpcs(&self.raft, &self.election, &self.log, peer, stream).await
    }

    pub async fn serve_snapshot(&self, peer: NodeId, stream: ByteStream) -> Result<(), StreamError> {
        serve_snapshot(
            &self.raft,
            Arc::clone(&self.disk),
            self.executor.clone(),
            self.space.clone(),
            peer,
            stream,
        )
        .await
    }

    pub async fn shutdown(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the replica stopped with an error");
        }
    }
}

enum Demoted {
    StayLearners,
    Leave,
}

pub struct ViewWatch(watch::Receiver<RaftServerMetrics<u64, EmptyNode>>);

impl ViewWatch {
    /// Waits until the leader, term or membership may have changed. Never resolves after the replica has
    /// stopped.
    pub async fn changed(&mut self) {
        if self.0.changed().await.is_err() {
            std::future::pending().await
        }
    }
}

impl View {
    fn new(metrics: &RaftMetrics<u64, EmptyNode>, quorum_silent_for: Option<Duration>) -> View {
        let membership = metrics.membership_config.membership();
        let nodes = |ids: &mut dyn Iterator<Item = u64>| ids.map(NodeId).collect();
        let matched = metrics.replication.iter().flatten();
        View {
            leader: metrics.current_leader.map(NodeId),
            is_leader: metrics.state == ServerState::Leader,
            term: metrics.current_term,
            voters: nodes(&mut membership.voter_ids()),
            learners: nodes(&mut membership.learner_ids()),
            is_joint: membership.get_joint_config().len() > 1,
            last_log: metrics.last_log_index,
            last_applied: metrics.last_applied.index(),
            matched: matched.map(|(node, matched)| (NodeId(*node), matched.index())).collect(),
            quorum_silent_for,
            fatal_error: metrics.running_state.as_ref().err().map(ToString::to_string),
        }
    }
}
