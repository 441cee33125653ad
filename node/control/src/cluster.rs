//! Operations on the cluster itself: nodes, join tokens and credentials for pushes.

mod backup;
pub(crate) mod backup_directory;
mod backup_schedule;
mod certificate_warnings;
mod config;
mod credentials;
mod diagnostics;
mod domain;
mod isolation;
pub(crate) mod node_memory;
mod removal;
mod replication;
mod rotation;
mod setting_differences;
mod status;
mod warm_pools;

use std::sync::Arc;
use std::time::Duration;

use atoll_api::access::Caller;
use atoll_api::ids::{NodeId, RegionName};
use atoll_api::tokens::{ApiKey, TokenHash};
use atoll_certs::ca::CaCertificate;
use atoll_certs::join_token::JoinToken;
use atoll_certs::public_tls::PublicCertificates;
use atoll_cluster::context::NodeContext;
use atoll_cluster::domain::Prober;
use atoll_cluster::leader::webhooks::destination_policy::DestinationPolicy;
use atoll_cluster::membership::bootstrap::hint;
use atoll_cluster::membership::peers::Peers;
use atoll_cluster::owner::moves::{LocalMover, move_next};
use atoll_cluster::owner::restore_point_trigger::RestorePointTrigger;
use atoll_cluster::routing::forward::Forwarder;
use atoll_cluster::routing::key_uses::KeyUses;
use atoll_cluster::settings::LiveSettings;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    ApiKeyRecord, ClusterCommand, ClusterOutcome, ClusterRejection, ClusterState,
};
use atoll_consensus::state::region::NodeHealth;
use atoll_consensus::{Consensus, RegionGroup};
use atoll_mesh::endpoint::MeshEndpoint;
use atoll_mesh::link::Link;
use atoll_ops::callers::{PUSH_GRANT_NAME_PREFIX, may_administer};
use atoll_ops::cluster::{self as ops, ClusterOp};
use atoll_ops::*;
use atoll_store::replication::{Replication, Scope};

use crate::caller_key::{CallerKey, push_permissions};
use crate::plane::Dependencies;
use crate::region::unavailable;

const MAX_JOIN_TTL_S: u64 = 7 * 24 * 3600;
const MAX_JOIN_USES: u32 = 1000;
/// Long enough to push a large image over a slow connection.
const PUSH_GRANT_TTL_MS: u64 = 3_600_000;
/// Unexpired grants per organization. Each `snapshot push` of the CLI takes one.
const MAX_PUSH_GRANTS: usize = 500;

/// Time limit for the region leader to apply a cordon. The leader reconciles every 500 ms.
const CORDON_TIMEOUT: Duration = Duration::from_secs(5);
const CORDON_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub struct ClusterHandler {
    pub(crate) home: RegionName,
    pub(crate) cluster: ClusterGroup,
    pub(crate) region: RegionGroup,
    pub(crate) consensus: Arc<Consensus>,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) secrets: Arc<Secrets>,
    pub(crate) settings: Arc<LiveSettings>,
    pub(crate) link: Arc<dyn Link>,
    pub(crate) mesh: MeshEndpoint,
    pub(crate) certificates: Arc<PublicCertificates>,
    pub(crate) mover: LocalMover,
    /// See [`atoll_ops::Backup::file_settings`].
    file_settings: String,
    pub(crate) restore_point_trigger: Arc<RestorePointTrigger>,
    pub(crate) disk_replication: Arc<Replication>,
    pub(crate) image_replication: Arc<Replication>,
    pub(crate) key_uses: Arc<KeyUses>,
    pub(crate) peers: Arc<Peers>,
    pub(crate) domain_prober: Arc<Prober>,
    /// Restricts the addresses of telemetry collectors.
    pub(crate) destination_policy: Arc<DestinationPolicy>,
}

impl ClusterHandler {
    pub(crate) fn new(
        node: &NodeContext,
        dependencies: &Dependencies,
        destination_policy: Arc<DestinationPolicy>,
    ) -> ClusterHandler {
        let replication =
            |scope| Arc::new(Replication::new(scope, node.home.clone(), dependencies.replicator.clone()));
        ClusterHandler {
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            consensus: node.consensus.clone(),
            secrets: node.secrets.clone(),
            settings: node.settings.clone(),
            link: node.link.clone(),
            peers: node.peers.clone(),
            forwarder: dependencies.forwarder.clone(),
            mesh: dependencies.mesh.clone(),
            certificates: dependencies.certificates.clone(),
            mover: dependencies.mover.clone(),
            file_settings: dependencies.file_settings.clone(),
            restore_point_trigger: dependencies.restore_point_trigger.clone(),
            domain_prober: dependencies.domain_prober.clone(),
            key_uses: dependencies.key_uses.clone(),
            disk_replication: replication(Scope::Region),
            image_replication: replication(Scope::Cluster),
            destination_policy,
        }
    }

    pub async fn perform(&self, caller: &Caller, op: ClusterOp) -> Result<OpResponse, OpError> {
        self.refresh_replica(&op).await?;
        Ok(match op {
            ClusterOp::ClusterStatus(_) => {
                let mut view = self.status().await?;
                // Node load would leak the activity of other organizations.
                if self.require_admin(caller).is_err() {
                    view.nodes.iter_mut().for_each(|node| node.load = None);
                } else {
                    view.setting_warnings = self.cluster.read(setting_differences::warnings);
                    view.setting_warnings.extend(self.missing_schedule_warning());
                }
                ops::ClusterStatus::reply(view)
            }
            ClusterOp::DiagnoseCluster(_) => {
                self.require_admin(caller)?;
                ops::DiagnoseCluster::reply(Box::pin(self.diagnose()).await)
            }
            ClusterOp::GrantPush(_) => ops::GrantPush::reply(self.grant_push(caller).await?),
            ClusterOp::ListClusterCredentials(_) => {
                self.require_admin(caller)?;
                ops::ListClusterCredentials::reply(
                    self.cluster.read(|state| credentials::inventory(state, now_ms())),
                )
            }
            ClusterOp::RevokeClusterCredential(ops::RevokeClusterCredential { id }) => {
                self.require_admin(caller)?;
                let command = self.cluster.read(|state| credentials::revocation(state, caller, id))?;
                ops::RevokeClusterCredential::reply(self.propose(command).await?)
            }
            ClusterOp::CreateJoinToken(ops::CreateJoinToken { ttl_s, uses }) => {
                self.require_admin(caller)?;
                ops::CreateJoinToken::reply(self.create_join_token(caller, ttl_s, uses).await?)
            }
            ClusterOp::RemoveNode(ops::RemoveNode { node_id, force }) => {
                self.require_admin(caller)?;
                ops::RemoveNode::reply(Box::pin(self.remove(node_id, force)).await?)
            }
            ClusterOp::RemoveRegion(ops::RemoveRegion { name }) => {
                self.require_admin(caller)?;
                ops::RemoveRegion::reply(self.remove_region(name).await?)
            }
            ClusterOp::CheckClusterDomain(_) => {
                self.require_admin(caller)?;
                ops::CheckClusterDomain::reply(Box::pin(self.cluster_domain_status()).await?)
            }
            ClusterOp::EnableClusterDomain(ops::EnableClusterDomain { settings }) => {
                self.require_admin(caller)?;
                ops::EnableClusterDomain::reply(self.enable_cluster_domain(*settings).await?)
            }
            ClusterOp::DisableClusterDomain(_) => {
                self.require_admin(caller)?;
                ops::DisableClusterDomain::reply(self.disable_cluster_domain().await?)
            }
            ClusterOp::SetDefaultIsolation(ops::SetDefaultIsolation { isolation, minimum }) => {
                self.require_admin(caller)?;
                ops::SetDefaultIsolation::reply(
                    Box::pin(self.set_default_isolation(isolation, minimum)).await?,
                )
            }
            ClusterOp::GetClusterConfig(_) => {
                self.require_admin(caller)?;
                ops::GetClusterConfig::reply(self.cluster_config()?)
            }
            ClusterOp::UpdateClusterConfig(update) => {
                self.require_admin(caller)?;
                ops::UpdateClusterConfig::reply(Box::pin(self.update_cluster_config(update)).await?)
            }
            ClusterOp::CordonNode(ops::CordonNode { node_id, cordoned }) => {
                self.require_admin(caller)?;
                ops::CordonNode::reply(self.cordon(node_id, cordoned).await?)
            }
            ClusterOp::HoldVersion(ops::HoldVersion { held }) => {
                self.require_admin(caller)?;
                let current = self.cluster.read(ClusterState::command_version);
                let hold = ClusterCommand::HoldVersion { command_version: held.then_some(current) };
                ops::HoldVersion::reply(self.propose(hold).await?)
            }
            ClusterOp::DrainNode(drain) => {
                self.require_admin(caller)?;
                ops::DrainNode::reply(self.drain(drain).await?)
            }
            ClusterOp::CheckReplication(check) => {
                self.require_admin(caller)?;
                ops::CheckReplication::reply(self.check_replication(check).await?)
            }
            ClusterOp::Rotate(ops::Rotate { what: target }) => {
                self.require_admin(caller)?;
                ops::Rotate::reply(self.rotate(target).await?)
            }
            ClusterOp::DefaultQuota(ops::DefaultQuota { change }) => {
                self.require_admin(caller)?;
                ops::DefaultQuota::reply(self.default_quota(change).await?)
            }
            ClusterOp::GetBackupSchedule(_) => {
                self.require_admin(caller)?;
                ops::GetBackupSchedule::reply(self.require_backup_schedule()?)
            }
            ClusterOp::ScheduleBackups(ops::ScheduleBackups { request }) => {
                self.require_admin(caller)?;
                ops::ScheduleBackups::reply(Box::pin(self.schedule_backups(request)).await?)
            }
            ClusterOp::BackUp(request) => {
                self.require_admin(caller)?;
                ops::BackUp::reply(self.back_up(request).await?)
            }
            ClusterOp::CreateOrganization(create) => {
                ops::CreateOrganization::reply(self.create_organization(caller, create).await?)
            }
            ClusterOp::CreateUser(create) => ops::CreateUser::reply(self.create_user(caller, create).await?),
            ClusterOp::DeleteOrganization(ops::DeleteOrganization { organization_id }) => {
                ops::DeleteOrganization::reply(self.delete_organization(caller, organization_id).await?)
            }
            ClusterOp::SetDefaultRegion(ops::SetDefaultRegion { organization_id, region }) => {
                ops::SetDefaultRegion::reply(self.set_default_region(caller, organization_id, region).await?)
            }
            ClusterOp::SetDefaultQueue(ops::SetDefaultQueue { organization_id, minutes }) => {
                ops::SetDefaultQueue::reply(self.set_default_queue(caller, organization_id, minutes).await?)
            }
            ClusterOp::SetCollector(set) => ops::SetCollector::reply(self.set_collector(caller, set).await?),
            ClusterOp::RequireIsolation(set) => {
                ops::RequireIsolation::reply(self.require_isolation(caller, set).await?)
            }
            ClusterOp::SetOrganizationEgressPolicy(set) => {
                ops::SetOrganizationEgressPolicy::reply(self.set_egress_policy(caller, set).await?)
            }
            ClusterOp::UpdateOrganizationEgressPolicy(op) => {
                ops::UpdateOrganizationEgressPolicy::reply(self.update_egress_policy(caller, op).await?)
            }
            ClusterOp::ListRuleSets(_) => ops::ListRuleSets::reply(self.rule_sets(caller)),
            ClusterOp::UpdateRuleSet(op) => {
                ops::UpdateRuleSet::reply(self.update_rule_set(caller, op).await?)
            }
            ClusterOp::DeleteRuleSet(op) => {
                ops::DeleteRuleSet::reply(self.delete_rule_set(caller, &op.name).await?)
            }
            ClusterOp::SetSshAuthorities(set) => {
                ops::SetSshAuthorities::reply(self.set_ssh_authorities(caller, set).await?)
            }
            ClusterOp::GiveDomains(set) => ops::GiveDomains::reply(self.assign_domains(caller, set).await?),
            ClusterOp::PointDomain(set) => ops::PointDomain::reply(self.set_domain(caller, set).await?),
            ClusterOp::DeleteDomain(set) => ops::DeleteDomain::reply(self.delete_domain(caller, set).await?),
            ClusterOp::Suspend(ops::Suspend { organization_id, suspension }) => {
                self.require_admin(caller)?;
                ops::Suspend::reply(self.suspend(organization_id, suspension).await?)
            }
            ClusterOp::ListApiKeys(_) => ops::ListApiKeys::reply(self.list_api_keys(caller).await),
            ClusterOp::CreateApiKey(create) => {
                ops::CreateApiKey::reply(self.create_api_key(caller, create).await?)
            }
            ClusterOp::DeleteApiKey(ops::DeleteApiKey { user_id, name }) => {
                ops::DeleteApiKey::reply(self.delete_api_key(caller, user_id, &name).await?)
            }
            ClusterOp::ListWarmPools(_) => ops::ListWarmPools::reply(self.list_warm_pools(caller).await?),
            ClusterOp::CreateWarmPool(create) => {
                ops::CreateWarmPool::reply(self.create_warm_pool(caller, create).await?)
            }
            ClusterOp::ResizeWarmPool(ops::ResizeWarmPool { pool_id, size }) => {
                ops::ResizeWarmPool::reply(self.resize_warm_pool(caller, pool_id, size).await?)
            }
            ClusterOp::DeleteWarmPool(ops::DeleteWarmPool { pool_id }) => {
                ops::DeleteWarmPool::reply(self.delete_warm_pool(caller, pool_id).await?)
            }
        })
    }

    /// Makes changes committed through other nodes visible to the operation (read-your-writes).
    async fn refresh_replica(&self, op: &ClusterOp) -> Result<(), OpError> {
        match op {
            // The status is used to diagnose outages, so it never waits for a leader.
            ClusterOp::ClusterStatus(_) | ClusterOp::DiagnoseCluster(_) => {}
            // Without a quorum, these still work or explain how to recover.
            ClusterOp::ListApiKeys(_)
            | ClusterOp::ListRuleSets(_)
            | ClusterOp::GetClusterConfig(_)
            | ClusterOp::GetBackupSchedule(_)
            | ClusterOp::ListWarmPools(_)
            | ClusterOp::CheckClusterDomain(_)
            | ClusterOp::DrainNode(_)
            | ClusterOp::CheckReplication(_)
            | ClusterOp::RemoveNode(_) => self.cluster.catch_up().await,
            _ => self.cluster.linearize().await.map_err(unavailable)?,
        }
        Ok(())
    }

    async fn remove_region(&self, name: RegionName) -> Result<(), OpError> {
        if !self.cluster.read(|state| state.regions.contains_key(&name)) {
            return Err(OpError::NotFound(format!("there is no region {name}; see `atoll region list`")));
        }
        self.propose(ClusterCommand::RemoveRegion { name }).await
    }

    async fn cordon(&self, node_id: NodeId, cordoned: bool) -> Result<(), OpError> {
        self.propose(ClusterCommand::CordonNode { node_id, cordoned }).await?;
        let applied = async {
            loop {
                let health = self.health(node_id).await;
                let previous = if cordoned { NodeHealth::Ready } else { NodeHealth::Cordoned };
                if health.is_some_and(|health| health != previous) {
                    return;
                }
                tokio::time::sleep(CORDON_POLL_INTERVAL).await;
            }
        };
        let done = tokio::time::timeout(CORDON_TIMEOUT, applied).await;
        done.map_err(|_| {
            OpError::unavailable("the node's region will apply this change once it has a leader", 5)
        })
    }

    /// Moves one sandbox off the node. The node must be cordoned, or the drain might never finish.
    async fn drain(&self, drain: ops::DrainNode) -> Result<DrainStep, OpError> {
        let ops::DrainNode { node_id, dry_run, .. } = drain;
        let is_cordoned = self.cluster.read(|state| state.nodes.get(&node_id).map(|node| node.cordoned));
        let is_cordoned =
            is_cordoned.ok_or_else(|| OpError::NotFound("no such node in the cluster".into()))?;
        if !is_cordoned && !dry_run {
            return Err(OpError::Conflict("cordon the node first".into()));
        }
        let step = move_next(&self.mover, self.link.as_ref(), drain).await;
        step.map_err(|message| OpError::unavailable(message, 1))
    }

    /// Returns the node's health as reported by its region, or `None` if the region is unreachable.
    async fn health(&self, node_id: NodeId) -> Option<NodeHealth> {
        let region = self.cluster.read(|state| Some(state.nodes.get(&node_id)?.region.clone()))?;
        let status =
            if region == self.home { self.local_status() } else { self.remote_status(&region).await? };
        status.health.get(&node_id).copied()
    }

    async fn create_join_token(
        &self,
        caller: &Caller,
        ttl_s: u64,
        uses: u32,
    ) -> Result<IssuedJoinToken, OpError> {
        if !(1..=MAX_JOIN_TTL_S).contains(&ttl_s) || !(1..=MAX_JOIN_USES).contains(&uses) {
            let message = format!("ttlSeconds must be 1 to {MAX_JOIN_TTL_S} and uses 1 to {MAX_JOIN_USES}");
            return Err(OpError::BadRequest(message));
        }
        let ca = self.cluster.read(|state| Some(state.identity.as_ref()?.ca_certificate_pem.clone()));
        let ca = CaCertificate::from_pem(&ca.unwrap_or_default());
        let ca = ca.map_err(|error| OpError::Internal(error.to_string()))?;
        let token = JoinToken::generate(ca.fingerprint()).with_peers(self.join_peers());
        let caller_key = CallerKey::lookup(&self.cluster, caller).await?;
        let expires_at_ms = caller_key.cap(now_ms() + ttl_s * 1000);
        let token_hash: TokenHash = token.hash();
        let issuer_key = caller_key.hash.filter(|_| self.cluster.is_upgraded());
        self.propose(ClusterCommand::CreateJoinToken {
            token_hash,
            uses,
            expires_at_ms,
            now_ms: now_ms(),
            issuer_key,
        })
        .await?;
        Ok(IssuedJoinToken { token: token.reveal(), expires_at_ms })
    }

    /// Returns the mesh addresses for a join token, starting with the nodes that are known to be up.
    fn join_peers(&self) -> Vec<String> {
        let (me, reachable) = (self.peers.me(), self.peers.reachable());
        self.cluster.read(|state| {
            let mut nodes: Vec<_> = state.nodes.iter().collect();
            nodes.sort_by_key(|(id, node)| {
                (**id != me, !reachable.contains_key(id), node.is_joining, node.cordoned)
            });
            // The region of the joining node is unknown, so it may need either address.
            let addresses = nodes.into_iter().map(|(_, node)| &node.addresses);
            addresses.flat_map(|node| node.public_mesh.iter().chain([&node.mesh])).cloned().collect()
        })
    }

    /// The registry accepts API keys as passwords, so this creates one that expires soon.
    async fn grant_push(&self, caller: &Caller) -> Result<PushGrant, OpError> {
        let now_ms = now_ms();
        let live = self.cluster.read(|state| {
            let is_live = |key: &&ApiKeyRecord| {
                key.organization_id == caller.organization_id
                    && key.name.starts_with(PUSH_GRANT_NAME_PREFIX)
                    && key.expires_at_ms.is_some_and(|at| at > now_ms)
            };
            state.api_keys.values().filter(is_live).count()
        });
        if live >= MAX_PUSH_GRANTS {
            return Err(OpError::Conflict(format!(
                "the organization already has {live} push credentials; reuse one until it expires"
            )));
        }
        let key = ApiKey::from_random(rand::random());
        let caller_key = CallerKey::lookup(&self.cluster, caller).await?;
        let expires_at_ms = caller_key.cap(now_ms + PUSH_GRANT_TTL_MS);
        let record = ApiKeyRecord {
            name: format!("{PUSH_GRANT_NAME_PREFIX}{}", hex::encode(rand::random::<[u8; 8]>())),
            organization_id: caller.organization_id,
            user_id: caller.user_id,
            hint: hint(&key),
            may_administer: false,
            created_at_ms: now_ms,
            expires_at_ms: Some(expires_at_ms),
            permissions: push_permissions(caller),
            last_used_at_ms: None,
            issuer_key: caller_key.hash.filter(|_| self.cluster.is_upgraded()),
        };
        self.propose(ClusterCommand::PutApiKey { key_hash: key.hash(), key: record }).await?;
        Ok(PushGrant { secret: key.reveal().to_owned(), expires_at_ms })
    }

    pub(crate) fn require_admin(&self, caller: &Caller) -> Result<(), OpError> {
        let allowed = self.cluster.read(|state| may_administer(state, caller));
        if allowed {
            Ok(())
        } else {
            Err(OpError::Forbidden("this requires an API key that may administer the cluster".into()))
        }
    }

    pub(crate) async fn propose(&self, command: ClusterCommand) -> Result<(), OpError> {
        match self.cluster.propose(command).await.map_err(unavailable)? {
            ClusterOutcome::Applied => Ok(()),
            ClusterOutcome::Rejected(ClusterRejection::NodeUnknown) => {
                Err(OpError::NotFound("no such node in the cluster".into()))
            }
            ClusterOutcome::Rejected(rejection) => Err(OpError::Conflict(rejection.to_string())),
        }
    }
}
