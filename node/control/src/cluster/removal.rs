//! Removes a node, unless that would lose files or processes.
//!
//! Sandboxes and membership are in different Raft groups, so no single command can check and remove. Instead, the
//! region locks the node before the check, and the cluster rejects the removal if another one has overtaken it.

use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, RegionName, SandboxId};
use atoll_cluster::membership::removal::confirm_removal;
use atoll_cluster::owner::bucket_uploads::{UploadScope, wait_for_uploads};
use atoll_cluster::owner::restore_point_trigger::{Purpose, Scheduled};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::ClusterCommand;
use atoll_consensus::state::region::{NodeHealth, RegionCommand, RemovalLock, RemovalRisk, SandboxRecord};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use atoll_ops::cluster::CheckReplication;
use atoll_ops::{BackupObject, GroupStatusView, OpError};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::ClusterHandler;

/// Time limit for a cordoned node's Raft groups to promote another voter.
const VOTER_HANDOFF_TIMEOUT: Duration = Duration::from_secs(10);
const VOTER_POLL_INTERVAL: Duration = Duration::from_millis(250);
const CHECK_TIMEOUT: Duration = Duration::from_secs(25);
/// Much longer than the check and the commit, to allow for clock skew.
const LOCK_TTL_MS: u64 = 120_000;
const UNLOCK_TIMEOUT: Duration = Duration::from_secs(3);
const UPLOAD_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_REQUEST_BYTES: usize = 1024;
const MAX_NAMED_LOSSES: usize = 10;

#[derive(Clone, Copy, Serialize, Deserialize)]
struct LockRequest {
    node_id: NodeId,
    lock: RemovalLock,
    is_held: bool,
}

/// A description of each loss, or the reason why the check failed.
type Losses = Result<Vec<String>, String>;

impl ClusterHandler {
    pub(super) async fn remove(&self, node_id: NodeId, is_forced: bool) -> Result<(), OpError> {
        self.wait_for_other_voters(node_id).await?;
        let (node, removed_before) =
            self.cluster.read(|state| (state.nodes.get(&node_id).cloned(), state.removed_nodes.len()));
        let unchecked = ClusterCommand::RemoveNode { node_id, now_ms: now_ms() };
        // A node that has never served requests has no data, and its region may not exist yet.
        let Some(node) = node.filter(|node| !is_forced && !node.is_joining) else {
            return self.propose_removal(node_id, unchecked).await;
        };

        let lock = RemovalLock { id: rand::random(), expires_at_ms: now_ms() + LOCK_TTL_MS };
        let losses = timeout(CHECK_TIMEOUT, self.losses(&node.region, node_id, lock)).await;
        let mut result = refuse_losses(&node.name, losses.unwrap_or_else(|_| Err("timed out".to_owned())));
        if result.is_ok() {
            let checked = ClusterCommand::RemoveCheckedNode { node_id, removed_before, now_ms: now_ms() };
            result = self.propose_removal(node_id, checked).await;
        }
        // A proposal that has timed out may still commit. The region's leader releases any lock that remains.
        if !matches!(result, Err(OpError::Unavailable { .. })) {
            let unlock = LockRequest { node_id, lock, is_held: false };
            let _ = timeout(UNLOCK_TIMEOUT, self.set_lock_in(&node.region, unlock)).await;
        }
        result
    }

    /// The leader disconnects a node when it applies the removal, so that node may never receive the outcome.
    async fn propose_removal(&self, node_id: NodeId, command: ClusterCommand) -> Result<(), OpError> {
        tokio::select! {
            result = self.propose(command) => result,
            () = confirm_removal(&self.cluster, &*self.link), if node_id == self.link.local_node() => Ok(()),
        }
    }

    /// Waits until no group with other members has this node as its only voter.
    async fn wait_for_other_voters(&self, node_id: NodeId) -> Result<(), OpError> {
        let started = Instant::now();
        while let Some(group) = self.sole_voter_group(node_id).await? {
            if started.elapsed() > VOTER_HANDOFF_TIMEOUT {
                return Err(OpError::Conflict(format!(
                    "the node is the only voter of the group {group}. If it is running, cordon it and try again; if it is \
                     permanently lost, run `atoll cluster recover` on another node"
                )));
            }
            tokio::time::sleep(VOTER_POLL_INTERVAL).await;
        }
        Ok(())
    }

    async fn sole_voter_group(&self, node_id: NodeId) -> Result<Option<String>, OpError> {
        let mut groups = self.status().await?.groups.into_iter();
        let is_sole_voter = |group: &GroupStatusView| group.voters == [node_id] && !group.learners.is_empty();
        Ok(groups.find(is_sole_voter).map(|group| group.name))
    }

    /// Checks the node's own sandboxes, and then the replicas that it stores.
    async fn losses(&self, region: &RegionName, node_id: NodeId, lock: RemovalLock) -> Losses {
        let losses = self.set_lock_in(region, LockRequest { node_id, lock, is_held: true }).await?;
        if !losses.is_empty() {
            return Ok(losses);
        }
        let check = CheckReplication { leaving: Some(node_id), evacuate: false };
        let status = self.check_replication(check).await.map_err(|error| error.to_string())?;
        if !status.unreachable_regions.is_empty() {
            return Err(format!("region {region} does not respond"));
        }
        let lost = status.objects.iter().filter(|object| object.nodes.is_empty());
        Ok(lost
            .map(|object| format!("{} {}: {}", object.kind.name(), object.name, RemovalRisk::Files))
            .collect())
    }

    async fn set_lock_in(&self, region: &RegionName, request: LockRequest) -> Losses {
        if *region == self.home {
            return self.set_lock(request).await;
        }
        let response: Option<Losses> =
            self.forwarder.call_region(region, StreamHeader::Removal, &request, CHECK_TIMEOUT).await?;
        response.unwrap_or_else(|| Err(format!("region {region} does not respond")))
    }

    /// Locks or unlocks a node of this region. After locking, returns what its sandboxes and volumes would lose.
    async fn set_lock(&self, LockRequest { node_id, lock, is_held }: LockRequest) -> Losses {
        // A node that has just been removed must not count as the holder of a replica.
        self.cluster.catch_up().await;
        // This is rejected only for a node that the region does not know, and which therefore has no sandboxes.
        let command = RegionCommand::SetRemovalLock { node_id, lock, is_held };
        let _outcome = self.region.propose(command).await.map_err(|error| error.to_string())?;
        if !is_held {
            return Ok(Vec::new());
        }
        self.region.linearize().await.map_err(|error| error.to_string())?;
        let risks: Vec<(SandboxId, SandboxRecord, RemovalRisk)> = self.region.read(|state| {
            let risks = state.removal_risks(node_id).into_iter();
            risks.filter_map(|(id, risk)| Some((id, state.sandboxes.get(&id)?.clone(), risk))).collect()
        });
        let mut losses = Vec::new();
        for (sandbox_id, record, risk) in risks {
            if risk != RemovalRisk::Unconfirmed || !self.is_unchanged(sandbox_id, &record).await {
                losses.push(format!("{}: {risk}", BackupObject::disk(sandbox_id, &record)));
            }
            if losses.len() > MAX_NAMED_LOSSES {
                break;
            }
        }
        if losses.is_empty() { self.pending_uploads(node_id).await } else { Ok(losses) }
    }

    /// Waits for the node's uploads to mounted buckets, and describes those that remain. Only the node knows them.
    async fn pending_uploads(&self, node_id: NodeId) -> Losses {
        let is_up = self
            .region
            .read(|state| state.nodes.get(&node_id).is_some_and(|node| node.health != NodeHealth::Down));
        if !is_up || self.cluster.read(|state| state.buckets.is_empty() || !state.is_upgraded()) {
            return Ok(Vec::new());
        }
        let backlogs = wait_for_uploads(&*self.link, node_id, UploadScope::All, UPLOAD_TIMEOUT).await?;
        Ok(backlogs.into_iter().map(|(_, description)| description).collect())
    }

    /// Asks the owner, which also starts to save a disk that has changed.
    async fn is_unchanged(&self, sandbox_id: SandboxId, record: &SandboxRecord) -> bool {
        let mark = record.storage.last_restore_point.as_ref().and_then(|saved| saved.mark);
        let response = self.restore_point_trigger.request(sandbox_id, record, mark, Purpose::Save).await;
        matches!(response, Ok(Scheduled::Unchanged | Scheduled::NoDisk))
    }

    /// Locks or unlocks a node of this region for a node of another region.
    pub fn serve_removal(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let request: LockRequest = read_message(&mut stream, MAX_REQUEST_BYTES).await?;
            let losses = self.set_lock(request).await;
            Ok(respond(&mut stream, &losses).await?)
        })
    }
}

fn refuse_losses(name: &str, losses: Losses) -> Result<(), OpError> {
    let problem = match losses {
        Ok(losses) if losses.is_empty() => return Ok(()),
        Ok(mut losses) => {
            if losses.len() > MAX_NAMED_LOSSES {
                losses.truncate(MAX_NAMED_LOSSES);
                losses.push("and more".to_owned());
            }
            format!(
                "removing {name} would lose data: {}. While the node is up, run `atoll node leave`, and stop the \
                 sandboxes that it cannot move",
                losses.join("; ")
            )
        }
        Err(reason) => format!("cannot check what removing {name} would lose: {reason}. Try again"),
    };
    Err(OpError::Conflict(format!("{problem}. To remove the node anyway, use --force or force=true")))
}
