//! Looks up IDs, keys and tokens. Checks the local replica first and falls back to a linearizable read.
//! Lookups for another region are forwarded to one of its nodes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use atoll_api::access::{Caller, Issuer, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::ids::{NodeId, OrganizationId, RegionName, RegionOrdinal, SandboxId};
use atoll_api::permissions::{Permission, Permissions, allow, intersect};
use atoll_api::sandbox::{Phase, Placement};
use atoll_api::tokens::{ApiKey, Login, SignedPreviewToken, SshToken, TokenHash};
use atoll_common::clock::now_ms;
use atoll_consensus::group::{ClusterGroup, GroupError, RegionGroup};
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::RegionState;
use atoll_mesh::dial::{ByteStream, DialError, Directory, DirectoryError, no_identity_provider};
use atoll_mesh::stream::{StreamHeader, read_message, respond};
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::context::NodeContext;
use crate::routing::forward::Forwarder;
use crate::routing::hedge::first_success;
use crate::routing::key_uses::KeyUses;
use crate::routing::local_keys::LocalKeys;
use crate::routing::logins::Logins;
use crate::routing::placement_status::PlacementStatus;
use crate::routing::revocations::Revocations;
use crate::routing::watches::{self, Watches};
use crate::settings::Live;

/// How long lookups from another region are cached. Stale placements are safe, because the owner checks the
/// generation.
pub(super) const REMOTE_CACHE_TTL: Duration = Duration::from_secs(1);
const REMOTE_CACHE_CAPACITY: usize = 10_000;
const LOCATE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a lookup waits for a node of another region before it also asks the next node.
const HEDGE_DELAY: Duration = Duration::from_millis(500);
const LOCATE_ROUNDS_MAX: usize = 2;
const REMOTE_MOVE_POLL_INTERVAL: Duration = Duration::from_millis(250);
pub(super) const MAX_LOCATE_BYTES: usize = 64 * 1024;
/// How often to revalidate an active SSH token that belongs to another region.
const REMOTE_TOKEN_POLL_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Use the local replica or the cache, with a linearizable read only on a miss.
    Replica,
    Linearizable,
}

/// A lookup request to another region. Tokens are sent as hashes.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum LocateRequest {
    Sandbox(SandboxId),
    SignedPreview(TokenHash),
    SshToken(TokenHash),
    Placement(SandboxId),
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub enum LocateResponse {
    Sandbox(Box<SandboxFacts>),
    SignedPreview(PreviewGrant),
    SshToken(SshGrant),
    Placement(PlacementStatus),
    NotFound,
    Unavailable(String),
}

pub struct MeshDirectory {
    pub(crate) home: RegionName,
    pub(crate) cluster: ClusterGroup,
    pub(crate) region: RegionGroup,
    pub(crate) forwarder: Arc<Forwarder>,
    pub(crate) remote_cache: Mutex<HashMap<SandboxId, (Instant, SandboxFacts)>>,
    /// The node of each other region that last responded to a lookup, which the next lookup asks first.
    last_responders: Mutex<HashMap<RegionName, NodeId>>,
    pub logins: Live<Option<Arc<Logins>>>,
    watches: Watches,
    pub key_uses: Arc<KeyUses>,
    pub local_keys: LocalKeys,
}

#[async_trait]
impl Directory for MeshDirectory {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.facts(sandbox_id, Freshness::Replica).await
    }

    fn sandbox_cached(&self, sandbox_id: SandboxId) -> Option<SandboxFacts> {
        self.region.read(|state| state.facts(sandbox_id))
    }

    async fn sandbox_consistent(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.facts(sandbox_id, Freshness::Linearizable).await
    }

    async fn signed_preview(&self, token: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        let region = self.region_of(token.region())?;
        let request = LocateRequest::SignedPreview(token.hash());
        if region != self.home
            && let Some(LocateResponse::SignedPreview(grant)) = self.watches.get(&request)
        {
            return Ok(grant);
        }
        match self.locate(&region, request.clone(), Freshness::Replica).await? {
            LocateResponse::SignedPreview(grant) => {
                // The caller looks the sandbox up next, and then finds it in the cache.
                if region != self.home
                    && let Ok(facts) = self.facts(grant.sandbox_id, Freshness::Replica).await
                {
                    self.watch(&region, &facts, request, LocateResponse::SignedPreview(grant.clone()));
                }
                Ok(grant)
            }
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn ssh_token(&self, token: &SshToken) -> Result<SshGrant, DirectoryError> {
        let region = self.region_of(token.region())?;
        let request = LocateRequest::SshToken(token.hash());
        match self.locate(&region, request, Freshness::Replica).await? {
            LocateResponse::SshToken(grant) => Ok(grant),
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn api_key(&self, key: &ApiKey) -> Result<Caller, DirectoryError> {
        let lookup = || {
            self.cluster.read(|state| {
                let record = state.api_key(key.hash(), now_ms())?;
                let member_permissions = state.member_permissions(record.organization_id, record.user_id)?;
                Some(Caller {
                    organization_id: record.organization_id,
                    user_id: record.user_id,
                    key_name: record.name.clone(),
                    permissions: intersect(&record.permissions, &member_permissions),
                })
            })
        };
        let mut caller = lookup();
        if caller.is_none() {
            if let Some(local) = self.local_keys.caller(key) {
                return Ok(local);
            }
            // The key may have just been created through another node. Concurrent callers share one round
            // trip to the leader.
            let unreachable = |error: GroupError| DirectoryError::Unreachable(error.to_string());
            self.cluster.linearize().await.map_err(unreachable)?;
            caller = lookup();
        }
        let caller = caller.and_then(|caller| self.revocations().restrict(caller, Some(key.hash())));
        let caller = caller.ok_or(DirectoryError::NotFound)?;
        self.key_uses.record(key.hash());
        Ok(caller)
    }

    async fn login(&self, login: &Login) -> Result<Caller, DirectoryError> {
        let caller = (self.logins)().ok_or_else(no_identity_provider)?.caller(login).await?;
        // A user without an organization has no access to lose.
        if caller.organization_id.0.is_nil() {
            return Ok(caller);
        }
        let caller = self.revocations().restrict(caller, None);
        caller.ok_or_else(|| {
            DirectoryError::Forbidden("you are no longer a member of this organization".into())
        })
    }

    async fn issuer_may(&self, issuer: Issuer, any_of: &[Permission]) -> bool {
        let suffices = |granted: Option<Permissions>| {
            granted.is_some_and(|granted| {
                any_of.is_empty() || any_of.iter().any(|permission| allow(&granted, *permission))
            })
        };
        let is_allowed = || suffices(self.cluster.read(|state| state.issuer_permissions(issuer, now_ms())));
        // The key or the role may have just been created through another node.
        (is_allowed() || self.cluster.linearize().await.is_ok() && is_allowed())
            && suffices(self.revocations().limit(issuer))
    }

    fn issuers(&self, organization_id: OrganizationId) -> Vec<Issuer> {
        self.cluster.read(|state| {
            let keys = state.api_keys.iter().filter(|(_, key)| key.organization_id == organization_id);
            let keys = keys.map(|(hash, key)| (key.user_id, Some(*hash)));
            let members = state.members.get(&organization_id).into_iter().flat_map(|members| members.keys());
            let all = keys.chain(members.map(|user_id| (*user_id, None)));
            all.map(|(user_id, key)| Issuer { organization_id, user_id, key }).collect()
        })
    }

    async fn refresh_issuers(&self) {
        // A node that is cut off serves from its own replica.
        let _ = self.cluster.linearize_promptly().await;
    }

    fn is_upgraded(&self) -> bool {
        self.cluster.is_upgraded()
    }

    fn domain(&self, name: &str) -> Option<(SandboxId, u16)> {
        self.cluster.read(|state| state.domains.get(name).map(|domain| (domain.sandbox_id, domain.port)))
    }

    fn is_ssh_authority(&self, organization_id: OrganizationId, key: &str) -> bool {
        self.cluster.read(|state| {
            state
                .organizations
                .get(&organization_id)
                .is_some_and(|it| it.settings.ssh_authorities.contains(key))
        })
    }

    async fn ssh_token_ended(&self, grant: &SshGrant) {
        let remaining = Duration::from_millis(grant.expires_at_ms.saturating_sub(now_ms()));
        // Whichever comes first: the token expires or is revoked.
        let _ = tokio::time::timeout(remaining, self.ssh_token_revoked(grant)).await;
    }
}

impl MeshDirectory {
    pub fn new(
        node: &NodeContext,
        forwarder: Arc<Forwarder>,
        logins: Live<Option<Arc<Logins>>>,
        key_uses: Arc<KeyUses>,
    ) -> MeshDirectory {
        MeshDirectory {
            home: node.home.clone(),
            cluster: node.cluster.clone(),
            region: node.region.clone(),
            forwarder,
            remote_cache: Mutex::default(),
            last_responders: Mutex::default(),
            logins,
            watches: Watches::new(node.link.clone()),
            key_uses,
            local_keys: LocalKeys::default(),
        }
    }

    fn revocations(&self) -> &Revocations {
        &self.forwarder.region_links.revocations
    }

    /// Returns the status of a sandbox of this node's region, without waiting.
    pub(super) fn local_status(&self, sandbox_id: SandboxId) -> Option<PlacementStatus> {
        self.region.read(|state| Some(PlacementStatus::of(state, state.sandboxes.get(&sandbox_id)?)))
    }

    /// Returns the status of a sandbox of any region, or `None` if it is unknown.
    pub(super) async fn placement_status(&self, sandbox_id: SandboxId) -> Option<PlacementStatus> {
        let region = self.region_of(sandbox_id.region()).ok()?;
        if region == self.home {
            return self.local_status(sandbox_id);
        }
        let response = self.locate_remote(&region, &LocateRequest::Placement(sandbox_id)).await;
        let Ok(LocateResponse::Placement(status)) = response else { return None };
        if self.cache_get(sandbox_id).is_some_and(|facts| facts.placement != status.placement) {
            self.remote_cache.lock().remove(&sandbox_id);
        }
        Some(status)
    }

    /// Waits until the sandbox has a newer placement.
    pub(super) async fn wait_until_moved(&self, sandbox_id: SandboxId, from: Placement) {
        let is_newer = |placement: Placement| placement.generation > from.generation;
        if self.region_of(sandbox_id.region()).is_ok_and(|region| region != self.home) {
            // The cache limits the lookups, however many dials are waiting.
            while !self
                .facts(sandbox_id, Freshness::Replica)
                .await
                .is_ok_and(|facts| is_newer(facts.placement))
            {
                tokio::time::sleep(REMOTE_MOVE_POLL_INTERVAL).await;
            }
            return;
        }
        let mut changes = self.region.changes();
        while self.local_status(sandbox_id).is_some_and(|status| !is_newer(status.placement)) {
            if changes.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Waits until the sandbox has started since it had the status `before`. Never returns for another region.
    pub(super) async fn wait_until_started(&self, sandbox_id: SandboxId, before: Option<&PlacementStatus>) {
        let mut changes = self.region.changes();
        while !self.local_status(sandbox_id).is_some_and(|status| status.has_started_since(before)) {
            if changes.changed().await.is_err() {
                std::future::pending().await
            }
        }
    }

    /// Returns the placement of a sandbox, or an error if it is not running.
    pub async fn running_placement(
        &self,
        sandbox_id: SandboxId,
        freshness: Freshness,
    ) -> Result<Placement, DialError> {
        // Volumes are hidden from client lookups, but the control plane dials them to read their disk usage.
        let volume = self.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id).filter(|record| record.is_volume())?;
            Some(record.facts_of(sandbox_id))
        });
        if let Some(volume) = volume.filter(|volume| volume.phase == Phase::Running) {
            return Ok(volume.placement);
        }
        let mut facts = self.facts(sandbox_id, freshness).await.map_err(dial_error)?;
        if facts.phase != Phase::Running && freshness == Freshness::Replica {
            // The replica may lag behind a create or start that completed on another node.
            facts = self.facts(sandbox_id, Freshness::Linearizable).await.map_err(dial_error)?;
        }
        match facts.phase {
            Phase::Running => Ok(facts.placement),
            Phase::Lost => Err(DialError::NodeLost),
            Phase::Pending => not_running("being created"),
            Phase::Starting => not_running("starting"),
            Phase::Stopping => not_running("stopping"),
            Phase::Pausing | Phase::Paused => not_running("paused"),
            Phase::Resuming => not_running("resuming"),
            Phase::Stopped => not_running("stopped"),
            Phase::Archiving | Phase::Archived => not_running("archived"),
            Phase::Failed { reason } => not_running(&format!("in error ({reason})")),
        }
    }

    async fn facts(
        &self,
        sandbox_id: SandboxId,
        freshness: Freshness,
    ) -> Result<SandboxFacts, DirectoryError> {
        let region = self.region_of(sandbox_id.region())?;
        if region != self.home
            && freshness == Freshness::Replica
            && let Some(facts) = self.watched_facts(sandbox_id).or_else(|| self.cache_get(sandbox_id))
        {
            return Ok(facts);
        }
        match self.locate(&region, LocateRequest::Sandbox(sandbox_id), freshness).await? {
            LocateResponse::Sandbox(facts) => {
                if region != self.home {
                    self.cache_insert(&facts);
                    let result = LocateResponse::Sandbox(facts.clone());
                    self.watch(&region, &facts, LocateRequest::Sandbox(sandbox_id), result);
                }
                Ok(*facts)
            }
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn locate(
        &self,
        region: &RegionName,
        request: LocateRequest,
        freshness: Freshness,
    ) -> Result<LocateResponse, DirectoryError> {
        if *region == self.home {
            return match self.locate_local(request, freshness).await {
                LocateResponse::Unavailable(cause) => Err(DirectoryError::Unreachable(cause)),
                response => Ok(response),
            };
        }
        self.locate_remote(region, &request).await
    }

    /// Asks the nodes of another region. The lookup survives the loss of any of them, including the leader.
    async fn locate_remote(
        &self,
        region: &RegionName,
        request: &LocateRequest,
    ) -> Result<LocateResponse, DirectoryError> {
        let mut cause = format!("no node of region {region} responds");
        for _ in 0..LOCATE_ROUNDS_MAX {
            let mut nodes = self.forwarder.nodes_of(region);
            let preferred = self.last_responders.lock().get(region).copied();
            nodes.sort_by_key(|node_id| Some(*node_id) != preferred);
            let mut requests = Vec::new();
            for node_id in nodes {
                requests.push(self.ask(node_id, request));
            }
            match first_success(requests, HEDGE_DELAY).await {
                Ok((node_id, response)) => {
                    self.last_responders.lock().insert(region.clone(), node_id);
                    return Ok(response);
                }
                // A node that responds without a result is waiting for an election.
                Err(errors) => match errors.into_iter().flatten().next() {
                    Some(reported) => cause = reported,
                    None => break,
                },
            }
        }
        Err(DirectoryError::Unreachable(cause))
    }

    /// The error is the cause that the node has reported, or `None` if the node did not respond.
    async fn ask(
        &self,
        node_id: NodeId,
        request: &LocateRequest,
    ) -> Result<(NodeId, LocateResponse), Option<String>> {
        match self.forwarder.ask(node_id, StreamHeader::Locate, request, LOCATE_TIMEOUT).await {
            Some(LocateResponse::Unavailable(cause)) => Err(Some(cause)),
            Some(response) => Ok((node_id, response)),
            None => Err(None),
        }
    }

    /// Performs a lookup in this node's region.
    async fn locate_local(&self, request: LocateRequest, freshness: Freshness) -> LocateResponse {
        if freshness == Freshness::Replica {
            match self.region.read(|state| look_up(state, &request)) {
                LocateResponse::NotFound => {}
                found => return found,
            }
        }
        match self.region.linearize().await {
            Ok(()) => self.region.read(|state| look_up(state, &request)),
            Err(error) => LocateResponse::Unavailable(error.to_string()),
        }
    }

    /// Serves a `Locate` stream. The read is linearizable because the requesting region has no replica of
    /// this one.
    pub fn serve_locate(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let request: LocateRequest = read_message(&mut stream, MAX_LOCATE_BYTES).await?;
            Ok(respond(&mut stream, &self.locate_local(request, Freshness::Linearizable).await).await?)
        })
    }

    async fn ssh_token_revoked(&self, grant: &SshGrant) {
        let Ok(region) = self.region_of(grant.sandbox_id.region()) else { return };
        let request = LocateRequest::SshToken(grant.token_hash);
        if region == self.home {
            let mut changes = self.region.changes();
            loop {
                changes.borrow_and_update();
                let gone =
                    self.region.read(|state| matches!(look_up(state, &request), LocateResponse::NotFound));
                if gone || changes.changed().await.is_err() {
                    return;
                }
            }
        }
        loop {
            tokio::time::sleep(REMOTE_TOKEN_POLL_INTERVAL).await;
            // Sessions survive an unreachable region. Only an explicit `NotFound` terminates them.
            if let Ok(LocateResponse::NotFound) =
                self.locate(&region, request.clone(), Freshness::Linearizable).await
            {
                return;
            }
        }
    }

    fn region_of(&self, ordinal: RegionOrdinal) -> Result<RegionName, DirectoryError> {
        let name = |state: &ClusterState| state.region_by_ordinal(ordinal).map(|(name, _)| name.clone());
        self.cluster.read(name).ok_or(DirectoryError::NotFound)
    }

    pub fn serve_watch(&self, stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(watches::serve(&self.region, stream))
    }

    fn watch(
        &self,
        region: &RegionName,
        facts: &SandboxFacts,
        request: LocateRequest,
        result: LocateResponse,
    ) {
        if facts.phase == Phase::Running {
            self.watches.start(facts.placement.node_id, &self.forwarder.nodes_of(region), request, result);
        }
    }

    /// Returns a distant sandbox whose owner has just confirmed that it is running.
    pub(super) fn watched_facts(&self, sandbox_id: SandboxId) -> Option<SandboxFacts> {
        match self.watches.get(&LocateRequest::Sandbox(sandbox_id))? {
            LocateResponse::Sandbox(facts) => Some(*facts),
            _ => None,
        }
    }

    pub(super) fn cache_get(&self, sandbox_id: SandboxId) -> Option<SandboxFacts> {
        let remote_cache = self.remote_cache.lock();
        let (at, facts) = remote_cache.get(&sandbox_id)?;
        (at.elapsed() < REMOTE_CACHE_TTL).then(|| facts.clone())
    }

    fn cache_insert(&self, facts: &SandboxFacts) {
        let mut remote_cache = self.remote_cache.lock();
        if remote_cache.len() >= REMOTE_CACHE_CAPACITY {
            remote_cache.retain(|_, (at, _)| at.elapsed() < REMOTE_CACHE_TTL);
        }
        if remote_cache.len() < REMOTE_CACHE_CAPACITY {
            remote_cache.insert(facts.sandbox_id, (Instant::now(), facts.clone()));
        }
    }
}

pub(super) fn look_up(state: &RegionState, request: &LocateRequest) -> LocateResponse {
    let found = match request {
        LocateRequest::Sandbox(id) => state.facts(*id).map(|facts| LocateResponse::Sandbox(Box::new(facts))),
        LocateRequest::SignedPreview(hash) => {
            state.preview_grant(*hash, now_ms()).map(LocateResponse::SignedPreview)
        }
        LocateRequest::SshToken(hash) => state.ssh_grant(*hash, now_ms()).map(LocateResponse::SshToken),
        LocateRequest::Placement(id) => state
            .sandboxes
            .get(id)
            .map(|record| LocateResponse::Placement(PlacementStatus::of(state, record))),
    };
    found.unwrap_or(LocateResponse::NotFound)
}

fn not_running<T>(state: &str) -> Result<T, DialError> {
    Err(DialError::NotRunning { state: state.to_owned() })
}

fn dial_error(error: DirectoryError) -> DialError {
    match error {
        DirectoryError::NotFound => DialError::NotFound,
        DirectoryError::Refused(cause) | DirectoryError::Forbidden(cause) => DialError::Internal(cause),
        DirectoryError::Unreachable(cause) => DialError::Unreachable(cause),
    }
}

#[cfg(test)]
mod tests {
    /// The edge cannot depend on the crate that names push credentials.
    #[test]
    fn edge_recognizes_the_names_of_push_credentials() {
        assert_eq!(atoll_edge::PUSH_CREDENTIAL_PREFIX, atoll_ops::callers::PUSH_GRANT_NAME_PREFIX);
    }
}
