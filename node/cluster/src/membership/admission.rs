//! Node admission: validates join tokens, signs certificates and decides which peers belong to the mesh.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use anyhow::{Context, Result};
use async_trait::async_trait;
use atoll_api::ids::{NodeId, RegionName};
use atoll_certs::ca::node_id_of_request;
use atoll_certs::seal::ClusterSecret;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterIdentity, ClusterOutcome, ClusterRejection, ClusterState, NodeAddresses,
    NodeCapacity, NodeCas, NodeRecord,
};
use atoll_consensus::version::{MIN_COMMAND_VERSION, PREVIOUS_RELEASE};
use atoll_mesh::endpoint::Members;
use atoll_mesh::join::{JoinHandler, JoinPeer, JoinRefusal, JoinRequest, JoinResponse};
use atoll_mesh::link::Link;
use parking_lot::Mutex;
use tracing::info;

use crate::membership::startup::RESET_HINT;
use crate::membership::trust::cluster_ca;
use crate::settings::LiveSettings;

/// The members of the mesh and their addresses. Falls back to the addresses from the join response until the
/// replica has them.
pub struct Membership {
    home: RegionName,
    seed_peers: BTreeMap<NodeId, String>,
    /// Set once consensus is open, which itself needs the mesh.
    cluster: OnceLock<ClusterGroup>,
    /// Used while the replica is locked, because the Raft thread queries membership and must not block.
    /// `None` until the replica is initialized.
    cache: Mutex<Option<BTreeMap<NodeId, String>>>,
}

impl Membership {
    pub fn new(home: RegionName, seed_peers: BTreeMap<NodeId, String>) -> Membership {
        Membership { home, seed_peers, cluster: OnceLock::new(), cache: Mutex::default() }
    }

    /// Switches to the replica as the source of membership. Returns the task that keeps the cache current.
    pub fn follow(self: Arc<Self>, cluster: ClusterGroup) -> impl Future<Output = ()> {
        let mut changes = cluster.changes();
        self.refresh_cache(&cluster);
        let _ = self.cluster.set(cluster.clone());
        async move {
            while changes.changed().await.is_ok() {
                self.refresh_cache(&cluster);
            }
        }
    }

    fn refresh_cache(&self, cluster: &ClusterGroup) {
        let members = cluster.read(|state| {
            let addresses =
                state.nodes.iter().map(|(node_id, node)| (*node_id, node.mesh_address_from(&self.home)));
            state.identity.is_some().then(|| addresses.collect())
        });
        *self.cache.lock() = members;
    }
}

impl Members for Membership {
    fn address(&self, node_id: NodeId) -> Option<String> {
        let known = self.cluster.get().and_then(|cluster| {
            let current = cluster
                .try_read(|state| state.nodes.get(&node_id).map(|node| node.mesh_address_from(&self.home)));
            current.unwrap_or_else(|| self.cache.lock().as_ref()?.get(&node_id).cloned())
        });
        known.or_else(|| self.seed_peers.get(&node_id).cloned())
    }

    /// A certificate alone is not enough: a former member knows the CA's key and could sign itself another one. Until
    /// the first replica arrives, there is nothing to check against, and the certificate is trusted. A replica that
    /// lags behind a join refuses the new node for a moment, and that node retries.
    fn admits(&self, node_id: NodeId) -> bool {
        let Some(cluster) = self.cluster.get() else { return true };
        let current = cluster.try_read(|state| {
            // A new node replays the log, whose early entries do not include the current leader.
            let is_seed =
                self.seed_peers.contains_key(&node_id) && !state.removed_nodes.contains_key(&node_id);
            state.identity.is_none() || state.nodes.contains_key(&node_id) || is_seed
        });
        current.unwrap_or_else(|| self.cache.lock().as_ref().is_none_or(|nodes| nodes.contains_key(&node_id)))
    }

    /// Returns false while the replica is locked. The removed node asks again.
    fn was_removed(&self, node_id: NodeId) -> bool {
        let Some(cluster) = self.cluster.get() else { return false };
        cluster.try_read(|state| state.removed_nodes.contains_key(&node_id)).unwrap_or(false)
    }
}

pub struct Admission {
    pub link: Arc<dyn Link>,
    pub cluster: ClusterGroup,
    pub secrets: Arc<Secrets>,
    pub settings: Arc<LiveSettings>,
}

#[async_trait]
impl JoinHandler for Admission {
    async fn join(&self, request: JoinRequest) -> Result<JoinResponse, JoinRefusal> {
        let node_id = node_id_of_request(&request.csr_der)
            .map_err(|error| JoinRefusal::Unacceptable(format!("certificate request: {error}")))?;
        let node = NodeRecord {
            name: request.name.clone(),
            region: request.region.clone(),
            zone: Some(request.zone.clone()).filter(|zone| !zone.is_empty()),
            addresses: NodeAddresses {
                mesh: request.addresses.mesh.clone(),
                public_mesh: request.addresses.public_mesh.clone(),
                http: request.addresses.http.clone(),
                https: request.addresses.https.clone(),
                ssh: request.addresses.ssh.clone(),
            },
            capacity: NodeCapacity {
                total: request.capacity.total,
                sandboxes_max: request.capacity.sandboxes_max,
            },
            command_version: request.command_version,
            joined_at_ms: now_ms(),
            cordoned: false,
            cas: NodeCas::default(),
            is_joining: true,
        };
        let token_hash = Some(request.token_secret.hash());
        // Only the holder of a valid token may read settings or make this node send probes. The token may be newer than
        // this replica.
        self.cluster.linearize().await.map_err(|error| JoinRefusal::NotNow(error.to_string()))?;
        self.cluster.read(|state| {
            state.check_admission(token_hash, node_id, &node, now_ms()).map_err(refusal)?;
            // A member may repeat its join with a spent token, but not with a revoked one. The node that admitted it
            // could otherwise replay the request later, and receive the rotated secret.
            if !state.join_tokens.contains_key(&request.token_secret.hash()) {
                return Err(JoinRefusal::TokenUnknown);
            }
            check_retry(state, &request, node_id).map_err(JoinRefusal::Unacceptable)?;
            check_version(state, request.command_version).map_err(JoinRefusal::Unacceptable)?;
            check_restore(state, &request, node_id).map_err(JoinRefusal::Unacceptable)
        })?;
        let settings =
            self.settings_for(&request).map_err(|error| JoinRefusal::Unacceptable(format!("{error:#}")))?;
        self.check_reachability(&request, node_id, &node).await?;
        let admit = match request.restored_ordinal {
            Some(ordinal) => {
                ClusterCommand::RestoreRegion { token_hash, node_id, node, ordinal, now_ms: now_ms() }
            }
            None => {
                self.remove_region_if_empty(&request.region).await?;
                ClusterCommand::AdmitNode { token_hash, node_id, node, now_ms: now_ms() }
            }
        };
        if let ClusterOutcome::Rejected(rejection) = self.propose(admit).await? {
            return Err(refusal(rejection));
        }
        let identity = self.cluster.read(|state| state.identity.clone());
        let identity = identity.ok_or_else(|| JoinRefusal::NotNow("the cluster is initializing".into()))?;
        let node_chain_pem = self
            .sign(&identity, &request.csr_der, node_id)
            .map_err(|error| JoinRefusal::NotNow(format!("this node cannot sign certificates: {error:#}")))?;
        let peers = self.cluster.read(|state| {
            let others = state.nodes.iter().filter(|(id, _)| **id != node_id);
            others
                .map(|(id, node)| JoinPeer { node_id: *id, mesh: node.mesh_address_from(&request.region) })
                .collect()
        });
        info!(%node_id, name = %request.name, region = %request.region, "node admitted");
        Ok(JoinResponse {
            denies_private_networks: identity.denies_private_networks,
            bootstraps_region: self.cluster.read(|state| is_bootstrap_node(state, &request, node_id)),
            node_chain_pem,
            ca_pem: identity.ca_certificate_pem,
            cluster_secret: ClusterSecret::clone(&self.secrets.current()),
            cluster_id: identity.cluster_id,
            peers,
            settings,
        })
    }
}

impl Admission {
    async fn propose(&self, command: ClusterCommand) -> Result<ClusterOutcome, JoinRefusal> {
        self.cluster.propose(command).await.map_err(|error| JoinRefusal::NotNow(error.to_string()))
    }

    fn settings_for(&self, request: &JoinRequest) -> Result<String> {
        let Some(explicit) = &request.settings else { return Ok(String::new()) };
        let (file, current) = (&self.settings.file, self.settings.current());
        Ok(current.stored.for_joining_node(file, &request.region, explicit.parse()?)?.to_string())
    }

    /// An empty region has lost its Raft group. Removing its record makes the joining node bootstrap a new group.
    async fn remove_region_if_empty(&self, name: &RegionName) -> Result<(), JoinRefusal> {
        if self.cluster.read(|state| state.regions.contains_key(name) && !state.has_nodes_in(name)) {
            // A rejection means that a concurrent join has already recreated the region.
            self.propose(ClusterCommand::RemoveRegion { name: name.clone() }).await?;
        }
        Ok(())
    }

    fn sign(&self, identity: &ClusterIdentity, csr_der: &[u8], node_id: NodeId) -> Result<String> {
        let ca = cluster_ca(identity, &self.secrets.current())?;
        ca.sign_node(csr_der, node_id, SystemTime::now()).context("sign the certificate")
    }
}

fn is_bootstrap_node(state: &ClusterState, request: &JoinRequest, node_id: NodeId) -> bool {
    state.regions.get(&request.region).is_some_and(|region| region.bootstrap_node == node_id)
}

/// A repeated join keeps the node's record, so the cluster would never dial a different address.
fn check_retry(state: &ClusterState, request: &JoinRequest, node_id: NodeId) -> Result<(), String> {
    match state.nodes.get(&node_id) {
        Some(NodeRecord { name, addresses, .. }) if addresses.mesh != request.addresses.mesh => Err(format!(
            "an earlier join registered this machine at {}. To change the address, run \
             `atoll cluster remove-node --force {name}`, {RESET_HINT}",
            addresses.mesh
        )),
        Some(NodeRecord { name, addresses, is_joining: true, .. })
            if addresses.public_mesh != request.addresses.public_mesh =>
        {
            Err(format!(
                "an earlier join registered this machine with another public address. To change the address, run \
             `atoll cluster remove-node --force {name}`, {RESET_HINT}"
            ))
        }
        _ => Ok(()),
    }
}

fn check_version(state: &ClusterState, command_version: u32) -> Result<(), String> {
    if let Some(outdated) = state.outdated() {
        return Err(format!("the cluster must finish its upgrade first: {outdated}"));
    }
    if command_version < MIN_COMMAND_VERSION {
        let release = env!("CARGO_PKG_VERSION");
        return Err(format!(
            "this machine runs a release before {PREVIOUS_RELEASE}; install {release} on it, and join again"
        ));
    }
    Ok(())
}

/// Prevents a restored region from competing with a running region of the same name.
fn check_restore(state: &ClusterState, request: &JoinRequest, node_id: NodeId) -> Result<(), String> {
    let Some(cluster_id) = request.restores else { return Ok(()) };
    if state.identity.as_ref().is_none_or(|identity| identity.cluster_id != cluster_id) {
        return Err("the backup belongs to another cluster; omit --token to restore it separately".into());
    }
    let region = &request.region;
    if state.unrestored_regions.contains_key(region) || is_bootstrap_node(state, request, node_id) {
        return Ok(());
    }
    let members: Vec<String> = state.node_ids_of_region(region).map(|node| state.node_name(node)).collect();
    if !members.is_empty() {
        return Err(format!(
            "region {region} already has nodes: {}. If they are permanently lost, remove each with \
             `atoll cluster remove-node --force`. To add a node, use `atoll node join`",
            members.join(", ")
        ));
    }
    Ok(())
}

fn refusal(rejection: ClusterRejection) -> JoinRefusal {
    match rejection {
        ClusterRejection::JoinTokenUnknown => JoinRefusal::TokenUnknown,
        ClusterRejection::JoinTokenExpired => JoinRefusal::TokenExpired,
        ClusterRejection::JoinTokenUsedUp => JoinRefusal::TokenUsedUp,
        ClusterRejection::NodeRemoved => JoinRefusal::Unacceptable(format!("{rejection}; {RESET_HINT}")),
        ClusterRejection::NodeNameTaken(_) => JoinRefusal::Unacceptable(format!(
            "{rejection}; choose another name with --name, or remove that node with `atoll cluster remove-node`"
        )),
        rejection => JoinRefusal::Unacceptable(rejection.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_before_the_previous_release_is_told_what_to_install() {
        let state = ClusterState::default();

        let refusal = check_version(&state, MIN_COMMAND_VERSION - 1).unwrap_err();

        assert!(refusal.contains(&format!("install {}", env!("CARGO_PKG_VERSION"))), "{refusal}");
        assert_eq!(check_version(&state, MIN_COMMAND_VERSION), Ok(()));
    }
}
