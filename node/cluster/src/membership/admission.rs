//! Node admission: validates join tokens, signs certificates and decides which peers belong to the mesh.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::SystemTime;

use anyhow::{Context, Result};
use async_trait::async_trait;
use atoll_api::ids::{NodeId, RegionName};
use atoll_api::isolation::Isolation;
use atoll_certs::ca::node_id_of_request;
use atoll_certs::seal::ClusterSecret;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::Feature;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterIdentity, ClusterOutcome, ClusterRejection, ClusterState, NodeAddresses,
    NodeCapacity, NodeCas, NodeRecord,
};
use atoll_consensus::state::region::{RegionState, SandboxRecord};
use atoll_mesh::endpoint::Members;
use atoll_mesh::join::{JoinHandler, JoinPeer, JoinRefusal, JoinRequest, JoinResponse};
use atoll_mesh::link::Link;
use parking_lot::Mutex;
use tracing::info;

use crate::membership::startup::RESET_HINT;
use crate::membership::trust::cluster_ca;
use crate::settings::LiveSettings;

const USES_VM: &str = "this cluster uses virtual machines; upgrade the node to 0.4.0 or later first";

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
    pub region: RegionGroup,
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
            is_joining: self.cluster.supports(Feature::RegionLifecycle),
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
            check_isolation(state, request.command_version).map_err(JoinRefusal::Unacceptable)?;
            check_settings(state, request.command_version).map_err(JoinRefusal::Unacceptable)?;
            check_restore(state, &request, node_id).map_err(JoinRefusal::Unacceptable)
        })?;
        let checked = self.region.read(|state| check_region_isolation(state, request.command_version));
        checked.map_err(JoinRefusal::Unacceptable)?;
        let settings =
            self.settings_for(&request).map_err(|error| JoinRefusal::Unacceptable(format!("{error:#}")))?;
        if node.addresses.public_mesh.is_some() {
            let supported =
                self.cluster.require(Feature::PublicAddresses, "does not support public addresses");
            supported.map_err(|error| JoinRefusal::Unacceptable(error.to_string()))?;
        }
        self.check_reachability(&request, node_id, &node).await?;
        let admit = match request.restored_ordinal {
            Some(ordinal) if self.cluster.supports(Feature::LostRegionRestore) => {
                ClusterCommand::RestoreRegion { token_hash, node_id, node, ordinal, now_ms: now_ms() }
            }
            _ => {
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
            let supported =
                self.cluster.require(Feature::RegionLifecycle, "cannot bootstrap an empty region again");
            supported.map_err(|error| JoinRefusal::Unacceptable(error.to_string()))?;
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

/// An older node can neither replay nor apply the cluster-wide settings, and its membership would stop scheduled backups.
fn check_settings(state: &ClusterState, command_version: u32) -> Result<(), String> {
    if !state.settings.is_unused() && command_version < Feature::ClusterSettings.since() {
        return Err("this cluster stores cluster-wide settings; upgrade the node first".into());
    }
    if state.backups.is_some() && command_version < Feature::ScheduledBackups.since() {
        return Err("this cluster has a backup schedule; upgrade the node first".into());
    }
    Ok(())
}

/// An older node would ignore the default level, and create sandboxes with weaker isolation.
fn check_isolation(state: &ClusterState, command_version: u32) -> Result<(), String> {
    if !state.default_isolation.is_default() && command_version < Feature::DefaultIsolation.since() {
        return Err(
            "this cluster has a default isolation level; upgrade the node to 0.4.0 or later first".into()
        );
    }
    let mut levels = state
        .organizations
        .values()
        .map(|organization| organization.settings.isolation)
        .chain(state.snapshots.values().map(|snapshot| snapshot.isolation));
    if command_version < Feature::VmIsolation.since() && levels.any(|level| level == Isolation::Vm) {
        return Err(USES_VM.into());
    }
    Ok(())
}

/// An older node cannot parse the level `vm` in a region's state. Only this node's region is known here.
fn check_region_isolation(state: &RegionState, command_version: u32) -> Result<(), String> {
    let of_nodes = state.nodes.values().map(|node| node.min_isolation);
    let mut levels = of_nodes.chain(state.sandboxes.values().map(SandboxRecord::isolation));
    if command_version < Feature::VmIsolation.since() && levels.any(|level| level == Isolation::Vm) {
        return Err(USES_VM.into());
    }
    Ok(())
}

/// Prevents a restored region from competing with a running region of the same name.
fn check_restore(state: &ClusterState, request: &JoinRequest, node_id: NodeId) -> Result<(), String> {
    // An older node would assign other ordinals to the regions that are still to be restored.
    if !state.unrestored_regions.is_empty() && request.command_version < Feature::RegionRestore.since() {
        return Err("this cluster was restored by a newer release; upgrade the node first".into());
    }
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
    if request.restored_ordinal.is_none() || !state.supports(Feature::LostRegionRestore) {
        return Err(
            "to restore a region into a running cluster, first upgrade all nodes and this machine".into()
        );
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
    use atoll_api::ids::{Generation, OrganizationId, RegionOrdinal, SandboxId};
    use atoll_api::isolation::Isolation::{Gvisor, SharedKernel, Vm};
    use atoll_api::sandbox::{Desired, Phase, Placement, Resources, SandboxSpec};
    use atoll_api::tokens::TokenHash;
    use atoll_consensus::state::cluster::BackupScheduleRecord;
    use atoll_consensus::state::region::{Access, Intervals};

    use super::*;

    fn region_with_sandbox(isolation: Isolation) -> RegionState {
        let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
        let record = SandboxRecord {
            organization_id: OrganizationId(uuid::Uuid::nil()),
            name: "s".into(),
            spec: SandboxSpec { isolation, ..SandboxSpec::new("base", "root", resources) },
            labels: BTreeMap::new(),
            pinned_labels: Default::default(),
            intervals: Intervals {
                auto_stop_minutes: 0,
                auto_pause_minutes: 0,
                auto_archive_minutes: 0,
                auto_delete_minutes: -1,
                deletes_when_idle: None,
                timeout: None,
            },
            access: Access::new(false, TokenHash::of("")),
            desired: Desired::Stopped,
            phase: Phase::Stopped,
            placement: Placement { node_id: NodeId(1), generation: Generation::FIRST },
            created_at_ms: 0,
            updated_at_ms: 0,
            desired_version: 1,
            stop_reason: None,
            termination: None,
            reported_cause: None,
            unresponsive_at: None,
            node_isolation: Default::default(),
            destroy_at_ms: None,
            storage: Default::default(),
            origin: Default::default(),
            resize: Default::default(),
            untouched_since_ms: None,
            waiting: None,
        };
        let mut region = RegionState::default();
        region.sandboxes.insert(SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]), record);
        region
    }

    #[test]
    fn older_node_cannot_join_once_settings_were_stored() {
        let (mut state, current) = (ClusterState::default(), Feature::ClusterSettings.since());
        assert_eq!(check_settings(&state, current - 1), Ok(()));

        state.settings.revision = 1;

        assert!(check_settings(&state, current - 1).is_err());
        assert_eq!(check_settings(&state, current), Ok(()));
    }

    #[test]
    fn older_node_cannot_join_while_backups_are_scheduled() {
        let (mut state, current) = (ClusterState::default(), Feature::ScheduledBackups.since());

        state.backups = Some(BackupScheduleRecord {
            revision: uuid::Uuid::nil(),
            schedule: Default::default(),
            sealed_secrets: Vec::new(),
        });

        assert!(check_settings(&state, current - 1).is_err());
        assert_eq!(check_settings(&state, current), Ok(()));
    }

    #[test]
    fn older_node_cannot_join_while_a_sandbox_is_a_virtual_machine() {
        let current = Feature::VmIsolation.since();
        for (isolation, version, is_admitted) in
            [(Gvisor, current - 1, true), (Vm, current - 1, false), (Vm, current, true)]
        {
            let checked = check_region_isolation(&region_with_sandbox(isolation), version);

            assert_eq!(checked.is_ok(), is_admitted, "{isolation:?}, version {version}");
        }
    }

    #[test]
    fn older_node_cannot_join_a_cluster_with_a_default_isolation_level() {
        let current = Feature::DefaultIsolation.since();
        let mut state = ClusterState::default();
        for (isolation, version, is_admitted) in [
            (SharedKernel, 1, true),
            (Gvisor, 1, false),
            (Gvisor, current - 1, false),
            (Gvisor, current, true),
        ] {
            state.default_isolation = isolation;

            let checked = check_isolation(&state, version);

            assert_eq!(checked.is_ok(), is_admitted, "{isolation:?}, version {version}");
            assert!(checked.err().is_none_or(|message| message.contains("upgrade the node")));
        }
    }
}
