//! Looks up IDs, keys and tokens. Checks the local replica first and falls back to a linearizable read.
//! Lookups for another region are forwarded to one of its nodes.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use atoll_api::access::{Caller, Issuer, PreviewGrant, SandboxFacts, SshGrant};
use atoll_api::ids::{OrganizationId, RegionName, RegionOrdinal, SandboxId};
use atoll_api::permissions::{Permission, common};
use atoll_api::sandbox::{Phase, Placement};
use atoll_api::tokens::{ApiKey, Login, SignedPreviewToken, SshToken, TokenHash};
use atoll_common::clock::now_ms;
use atoll_consensus::group::{ClusterGroup, GroupError, RegionGroup};
use atoll_consensus::state::cluster::ClusterState;
use atoll_consensus::state::region::RegionState;
use atoll_mesh::dial::{ByteStream, DialError, Directory, DirectoryError, no_logins};
use atoll_mesh::stream::{StreamHeader, answer, read_message};
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};

use crate::routing::forward::Forwarder;
use crate::routing::key_uses::KeyUses;
use crate::routing::logins::Logins;

/// How long facts from another region are cached. The owner checks the generation anyway.
const REMOTE_FACTS_FOR: Duration = Duration::from_secs(1);
const REMOTE_FACTS_MAX: usize = 10_000;
const LOCATE_DEADLINE: Duration = Duration::from_secs(5);
const LOCATE_BYTES_MAX: usize = 64 * 1024;
/// How often to revalidate an active SSH token that belongs to another region.
const REMOTE_TOKEN_RECHECK: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Freshness {
    /// Use the local replica or the cache, with a linearizable read only on a miss.
    Replica,
    Linearizable,
}

/// A lookup request to another region. Tokens are sent as hashes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum LocateQuestion {
    Sandbox(SandboxId),
    SignedPreview(TokenHash),
    SshToken(TokenHash),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum LocateResponse {
    Sandbox(Box<SandboxFacts>),
    SignedPreview(PreviewGrant),
    SshToken(SshGrant),
    NotFound,
    Unavailable(String),
}

pub struct MeshDirectory {
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    pub forwarder: Arc<Forwarder>,
    pub remembered: Mutex<HashMap<SandboxId, (Instant, SandboxFacts)>>,
    pub logins: Option<Logins>,
    pub key_uses: Arc<KeyUses>,
}

#[async_trait]
impl Directory for MeshDirectory {
    async fn sandbox(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.facts(sandbox_id, Freshness::Replica).await
    }

    fn sandbox_at_hand(&self, sandbox_id: SandboxId) -> Option<SandboxFacts> {
        self.region.read(|state| state.facts(sandbox_id))
    }

    async fn sandbox_now(&self, sandbox_id: SandboxId) -> Result<SandboxFacts, DirectoryError> {
        self.facts(sandbox_id, Freshness::Linearizable).await
    }

    async fn signed_preview(&self, token: &SignedPreviewToken) -> Result<PreviewGrant, DirectoryError> {
        let region = self.region_of(token.region())?;
        let question = LocateQuestion::SignedPreview(token.hash());
        match self.ask(&region, question, Freshness::Replica).await? {
            LocateResponse::SignedPreview(grant) => Ok(grant),
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn ssh_token(&self, token: &SshToken) -> Result<SshGrant, DirectoryError> {
        let region = self.region_of(token.region())?;
        let question = LocateQuestion::SshToken(token.hash());
        match self.ask(&region, question, Freshness::Replica).await? {
            LocateResponse::SshToken(grant) => Ok(grant),
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn api_key(&self, key: &ApiKey) -> Result<Caller, DirectoryError> {
        let look = || {
            self.cluster.read(|state| {
                let record = state.api_key(key.hash(), now_ms())?;
                let of_member = state.member_permissions(record.organization_id, record.user_id)?;
                Some(Caller {
                    organization_id: record.organization_id,
                    user_id: record.user_id,
                    key_name: record.name.clone(),
                    permissions: common(&record.permissions, &of_member),
                })
            })
        };
        let mut caller = look();
        if caller.is_none() {
            // The key may have just been created through another node. Concurrent callers share one round to the leader.
            let unreachable = |error: GroupError| DirectoryError::Unreachable(error.to_string());
            self.cluster.linearize().await.map_err(unreachable)?;
            caller = look();
        }
        let caller = caller.ok_or(DirectoryError::NotFound)?;
        self.key_uses.note(key.hash());
        Ok(caller)
    }

    async fn login(&self, login: &Login) -> Result<Caller, DirectoryError> {
        match &self.logins {
            Some(logins) => logins.caller(login).await,
            None => Err(no_logins()),
        }
    }

    async fn issuer_may(&self, issuer: Issuer, permission: Permission) -> bool {
        let may = || self.cluster.read(|state| state.issuer_may(issuer, permission, now_ms()));
        // The key or the role may have just been created through another node.
        may() || self.cluster.linearize().await.is_ok() && may()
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
        let left = Duration::from_millis(grant.expires_at_ms.saturating_sub(now_ms()));
        // Whichever comes first: the token expires or is revoked.
        let _ = tokio::time::timeout(left, self.ssh_token_revoked(grant)).await;
    }
}

/// A sandbox's placement according to the local replica.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    placement: Option<Placement>,
    /// See [`RegionState::may_return`].
    pub may_return: bool,
}

impl MeshDirectory {
    /// Returns the placement status of a sandbox. Covers only this node's region.
    pub fn standing(&self, sandbox_id: SandboxId) -> Standing {
        self.region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id);
            Standing {
                placement: record.map(|record| record.placement),
                may_return: record.is_some_and(|record| state.may_return(record)),
            }
        })
    }

    /// Waits until the sandbox's placement differs from `before`.
    pub async fn until_moved(&self, sandbox_id: SandboxId, before: &Standing) {
        let mut changes = self.region.changes();
        while self.standing(sandbox_id).placement == before.placement {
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
            Phase::Lost => Err(DialError::Unreachable("it is down".into())),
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
            && let Some(facts) = self.recall(sandbox_id)
        {
            return Ok(facts);
        }
        match self.ask(&region, LocateQuestion::Sandbox(sandbox_id), freshness).await? {
            LocateResponse::Sandbox(facts) => {
                if region != self.home {
                    self.remember(&facts);
                }
                Ok(*facts)
            }
            _ => Err(DirectoryError::NotFound),
        }
    }

    async fn ask(
        &self,
        region: &RegionName,
        question: LocateQuestion,
        freshness: Freshness,
    ) -> Result<LocateResponse, DirectoryError> {
        if *region == self.home {
            return match self.answer(question, freshness).await {
                LocateResponse::Unavailable(cause) => Err(DirectoryError::Unreachable(cause)),
                answer => Ok(answer),
            };
        }
        let answer =
            self.forwarder.ask_region(region, StreamHeader::Locate, &question, LOCATE_DEADLINE).await;
        match answer {
            Ok(Some(LocateResponse::Unavailable(cause))) | Err(cause) => {
                Err(DirectoryError::Unreachable(cause))
            }
            Ok(None) => Err(DirectoryError::Unreachable(format!("no node of region {region} responds"))),
            Ok(Some(answer)) => Ok(answer),
        }
    }

    /// Performs a lookup in this node's region.
    async fn answer(&self, question: LocateQuestion, freshness: Freshness) -> LocateResponse {
        if freshness == Freshness::Replica {
            match self.region.read(|state| look_up(state, &question)) {
                LocateResponse::NotFound => {}
                found => return found,
            }
        }
        match self.region.linearize().await {
            Ok(()) => self.region.read(|state| look_up(state, &question)),
            Err(error) => LocateResponse::Unavailable(error.to_string()),
        }
    }

    /// Serves a `Locate` stream. The read is linearizable because the requesting region has no replica of
    /// this one.
    pub fn serve_locate(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let question: LocateQuestion = read_message(&mut stream, LOCATE_BYTES_MAX).await?;
            Ok(answer(&mut stream, &self.answer(question, Freshness::Linearizable).await).await?)
        })
    }

    async fn ssh_token_revoked(&self, grant: &SshGrant) {
        let Ok(region) = self.region_of(grant.sandbox_id.region()) else { return };
        let question = LocateQuestion::SshToken(grant.token_hash);
        if region == self.home {
            let mut changes = self.region.changes();
            loop {
                changes.borrow_and_update();
                let gone =
                    self.region.read(|state| matches!(look_up(state, &question), LocateResponse::NotFound));
                if gone || changes.changed().await.is_err() {
                    return;
                }
            }
        }
        loop {
            tokio::time::sleep(REMOTE_TOKEN_RECHECK).await;
            // Sessions survive an unreachable region. Only an explicit `NotFound` terminates them.
            if let Ok(LocateResponse::NotFound) =
                self.ask(&region, question.clone(), Freshness::Linearizable).await
            {
                return;
            }
        }
    }

    fn region_of(&self, ordinal: RegionOrdinal) -> Result<RegionName, DirectoryError> {
        let name = |state: &ClusterState| state.region_by_ordinal(ordinal).map(|(name, _)| name.clone());
        self.cluster.read(name).ok_or(DirectoryError::NotFound)
    }

    fn recall(&self, sandbox_id: SandboxId) -> Option<SandboxFacts> {
        let remembered = self.remembered.lock().expect("lock poisoned");
        let (at, facts) = remembered.get(&sandbox_id)?;
        (at.elapsed() < REMOTE_FACTS_FOR).then(|| facts.clone())
    }

    fn remember(&self, facts: &SandboxFacts) {
        let mut remembered = self.remembered.lock().expect("lock poisoned");
        if remembered.len() >= REMOTE_FACTS_MAX {
            remembered.retain(|_, (at, _)| at.elapsed() < REMOTE_FACTS_FOR);
        }
        if remembered.len() < REMOTE_FACTS_MAX {
            remembered.insert(facts.sandbox_id, (Instant::now(), facts.clone()));
        }
    }
}

fn look_up(state: &RegionState, question: &LocateQuestion) -> LocateResponse {
    let found = match question {
        LocateQuestion::Sandbox(id) => state.facts(*id).map(|facts| LocateResponse::Sandbox(Box::new(facts))),
        LocateQuestion::SignedPreview(hash) => {
            state.preview_grant(*hash, now_ms()).map(LocateResponse::SignedPreview)
        }
        LocateQuestion::SshToken(hash) => state.ssh_grant(*hash, now_ms()).map(LocateResponse::SshToken),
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
