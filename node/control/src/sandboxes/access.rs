//! Operations on the credentials for a sandbox: preview tokens, signing keys, SSH tokens.

use std::cmp::Reverse;
use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::ids::SandboxId;
use atoll_api::sandbox_token::{Claims, SandboxToken};
use atoll_api::tokens::{PreviewToken, SignedPreviewToken, SshToken};
use atoll_api_rest::{SshTokenInfo, Timestamp};
use atoll_cluster::membership::trust::signing_secret;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::state::region::{Issuer, RegionCommand};
use atoll_ops::regional::{self as ops, AccessOp};
use atoll_ops::*;

use crate::caller_key::CallerKey;
use crate::records::Records;
use crate::region::bad_request;

const MAX_SSH_EXPIRY_MINUTES: u64 = 60 * 24 * 30;

/// Issues and revokes the credentials of sandboxes.
pub(crate) struct AccessHandler {
    records: Arc<Records>,
    secrets: Arc<Secrets>,
}

impl AccessHandler {
    pub(crate) fn new(records: Arc<Records>, secrets: Arc<Secrets>) -> AccessHandler {
        AccessHandler { records, secrets }
    }

    pub(crate) async fn perform(&self, caller: &Caller, op: AccessOp) -> Result<OpResponse, OpError> {
        Ok(match op {
            AccessOp::PreviewToken(ops::PreviewToken { sandbox, port }) => {
                ops::PreviewToken::reply(self.preview_token(caller, &sandbox, port).await?)
            }
            AccessOp::SignPreview(ops::SignPreview { sandbox, port, expires_in_s }) => {
                ops::SignPreview::reply(self.sign_preview(caller, sandbox, port, expires_in_s).await?)
            }
            AccessOp::ExpirePreview(ops::ExpirePreview { sandbox, port, token }) => {
                ops::ExpirePreview::reply(self.expire_preview(caller, &sandbox, port, &token).await?)
            }
            AccessOp::ExpirePreviews(ops::ExpirePreviews { sandbox }) => {
                ops::ExpirePreviews::reply(self.expire_previews(caller, &sandbox).await?)
            }
            AccessOp::SigningKey(ops::SigningKey { sandbox }) => {
                ops::SigningKey::reply(self.signing_key(caller, &sandbox).await?)
            }
            AccessOp::GrantAccess(grant) => ops::GrantAccess::reply(self.grant_access(caller, grant).await?),
            AccessOp::RotateSigningKey(ops::RotateSigningKey { sandbox }) => {
                ops::RotateSigningKey::reply(self.rotate_signing_key(caller, &sandbox).await?)
            }
            AccessOp::IssueSsh(issue) => ops::IssueSsh::reply(self.issue_ssh(caller, issue).await?),
            AccessOp::ListSshTokens(ops::ListSshTokens { sandbox }) => {
                ops::ListSshTokens::reply(self.list_ssh_tokens(caller, &sandbox).await?)
            }
            AccessOp::RevokeSshById(ops::RevokeSshById { sandbox, token_id }) => {
                ops::RevokeSshById::reply(self.revoke_ssh_by_id(caller, &sandbox, token_id).await?)
            }
            AccessOp::RevokeSsh(ops::RevokeSsh { sandbox, token }) => {
                ops::RevokeSsh::reply(self.revoke_ssh(caller, sandbox, token.as_deref()).await?)
            }
            AccessOp::ValidateSsh(ops::ValidateSsh { token }) => {
                ops::ValidateSsh::reply(self.validate_ssh(caller, &token).await?)
            }
        })
    }

    async fn preview_token(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
        port: u16,
    ) -> Result<PreviewAccess, OpError> {
        let view = self.records.find_latest(caller, sandbox).await?;
        let (sandbox_id, version) = (view.sandbox_id, view.record.access.signing_key_version);
        let secret = self.secrets.current();
        let token = match self.issuer(caller).await? {
            Some(issuer) => SandboxToken::for_previews(&signing_secret(&secret), version, sandbox_id, issuer)
                .reveal()
                .to_owned(),
            None => PreviewToken::derive(secret.reveal(), sandbox_id).reveal().to_owned(),
        };
        Ok(PreviewAccess { sandbox_id, port, token })
    }

    /// Returns the issuer of a preview token or signing key, or `None` while some node would not accept the result.
    async fn issuer(&self, caller: &Caller) -> Result<Option<Issuer>, OpError> {
        if !self.records.cluster.is_upgraded() {
            return Ok(None);
        }
        Ok(Some(caller.issuer(CallerKey::lookup(&self.records.cluster, caller).await?.hash)))
    }

    async fn expire_preview(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
        port: u16,
        token: &str,
    ) -> Result<(), OpError> {
        let sandbox_id = self.records.find_latest(caller, sandbox).await?.sandbox_id;
        let token: SignedPreviewToken = token.parse().map_err(bad_request)?;
        self.records
            .propose(RegionCommand::RevokePreviewToken { sandbox_id, port, token_hash: token.hash() })
            .await
    }

    async fn expire_previews(&self, caller: &Caller, sandbox: &SandboxReference) -> Result<(), OpError> {
        let sandbox_id = self.records.find_latest(caller, sandbox).await?.sandbox_id;
        self.records.propose(RegionCommand::RevokePreviewTokens { sandbox_id, now_ms: now_ms() }).await
    }

    async fn revoke_ssh(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        token: Option<&str>,
    ) -> Result<SandboxView, OpError> {
        let token = token.map(str::parse::<SshToken>).transpose().map_err(bad_request)?;
        let token_hash = token.map(|token| token.hash());
        let command = |sandbox_id, _: &_| RegionCommand::RevokeSshTokens { sandbox_id, token_hash };
        self.records.update_record(caller, sandbox, command).await
    }

    async fn sign_preview(
        &self,
        caller: &Caller,
        sandbox: SandboxReference,
        port: u16,
        expires_in_s: u64,
    ) -> Result<SignedPreview, OpError> {
        let view = self.records.find_for_update(caller, &sandbox).await?;
        let key = CallerKey::lookup(&self.records.cluster, caller).await?;
        let token = SignedPreviewToken::from_random(view.sandbox_id.region(), rand::random());
        self.records
            .propose(RegionCommand::IssuePreviewToken {
                token_hash: token.hash(),
                sandbox_id: view.sandbox_id,
                port,
                expires_at_ms: key.cap(now_ms() + expires_in_s * 1000),
                issuer: Some(caller.issuer(key.hash)),
            })
            .await?;
        Ok(SignedPreview { sandbox_id: view.sandbox_id, port, token: token.reveal().to_owned() })
    }

    async fn rotate_signing_key(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Password, OpError> {
        let view = self.records.find_latest(caller, sandbox).await?;
        let issuer = self.issuer(caller).await?;
        let version = view.record.access.signing_key_version.saturating_add(1);
        self.records
            .propose(RegionCommand::RotateSigningKey {
                sandbox_id: view.sandbox_id,
                version,
                now_ms: now_ms(),
            })
            .await?;
        Ok(self.derive_signing_key(view.sandbox_id, version, issuer))
    }

    async fn signing_key(&self, caller: &Caller, sandbox: &SandboxReference) -> Result<Password, OpError> {
        let view = self.records.find_latest(caller, sandbox).await?;
        let issuer = self.issuer(caller).await?;
        Ok(self.derive_signing_key(view.sandbox_id, view.record.access.signing_key_version, issuer))
    }

    async fn grant_access(&self, caller: &Caller, grant: ops::GrantAccess) -> Result<Password, OpError> {
        let ops::GrantAccess { sandbox, operations, ports, expires_at_ms } = grant;
        let view = self.records.find_latest(caller, &sandbox).await?;
        let key = CallerKey::lookup(&self.records.cluster, caller).await?;
        let claims = Claims {
            sandbox_id: view.sandbox_id,
            operations: operations.into_iter().collect(),
            ports: ports.map(|ports| ports.into_iter().collect()),
            expires_at_ms: key.cap(expires_at_ms),
            issuer: Some(caller.user_id),
            issuer_key: key.hash,
        };
        let secret = signing_secret(&self.secrets.current());
        let token = SandboxToken::sign(&secret, view.record.access.signing_key_version, &claims);
        Ok(Password(token.map_err(|error| OpError::Internal(error.to_string()))?.reveal().to_owned()))
    }

    fn derive_signing_key(&self, sandbox_id: SandboxId, version: u32, issuer: Option<Issuer>) -> Password {
        let key = signing_secret(&self.secrets.current()).derive_key(sandbox_id, version, issuer);
        Password(key.reveal().to_owned())
    }

    async fn issue_ssh(&self, caller: &Caller, issue: ops::IssueSsh) -> Result<SshAccess, OpError> {
        let ops::IssueSsh { sandbox, expires_in_minutes, concurrent } = issue;
        let is_concurrent = concurrent == Some(true);
        if !(1..=MAX_SSH_EXPIRY_MINUTES).contains(&expires_in_minutes) {
            return Err(OpError::BadRequest(format!(
                "expiresInMinutes must be 1 to {MAX_SSH_EXPIRY_MINUTES}"
            )));
        }
        let view = self.records.find_for_update(caller, &sandbox).await?;
        let key = CallerKey::lookup(&self.records.cluster, caller).await?;
        let token = SshToken::from_random(view.sandbox_id.region(), rand::random());
        let created_at_ms = now_ms();
        let expires_at_ms = key.cap(created_at_ms + expires_in_minutes * 60_000);
        self.records
            .propose(RegionCommand::IssueSshToken {
                token_hash: token.hash(),
                sandbox_id: view.sandbox_id,
                expires_at_ms,
                now_ms: created_at_ms,
                is_concurrent,
                issuer: Some(caller.issuer(key.hash)),
            })
            .await?;
        Ok(SshAccess {
            id: token.hash().id(),
            sandbox_id: view.sandbox_id,
            token: token.reveal().to_owned(),
            created_at_ms,
            expires_at_ms,
            is_concurrent,
        })
    }

    async fn list_ssh_tokens(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
    ) -> Result<Vec<SshTokenInfo>, OpError> {
        let sandbox_id = self.records.find_latest(caller, sandbox).await?.sandbox_id;
        let now_ms = now_ms();
        let mut tokens: Vec<_> = self.records.group.read(|state| {
            let valid = state.ssh_tokens_of(sandbox_id).filter(|(_, token)| now_ms < token.expires_at_ms);
            valid.map(|(token_hash, token)| (token_hash.id(), token.clone())).collect()
        });
        tokens.sort_by_key(|(_, token)| Reverse(token.created_at_ms));
        let tokens = tokens.into_iter().map(|(id, token)| SshTokenInfo {
            id,
            concurrent: token.is_concurrent,
            created_by: token.issuer.map(|issuer| self.user_name(issuer)),
            created_at: Timestamp(token.created_at_ms),
            expires_at: Timestamp(token.expires_at_ms),
        });
        Ok(tokens.collect())
    }

    /// Returns the name of the issuing user, or the user's ID if there is no name.
    fn user_name(&self, Issuer { user_id, .. }: Issuer) -> String {
        let name = self.records.cluster.read(|state| Some(state.users.get(&user_id)?.name.clone()));
        name.filter(|name| !name.is_empty()).unwrap_or_else(|| user_id.0.to_string())
    }

    async fn revoke_ssh_by_id(
        &self,
        caller: &Caller,
        sandbox: &SandboxReference,
        token_id: uuid::Uuid,
    ) -> Result<(), OpError> {
        let sandbox_id = self.records.find_latest(caller, sandbox).await?.sandbox_id;
        let token_hash = self.records.group.read(|state| {
            state
                .ssh_tokens_of(sandbox_id)
                .map(|(token_hash, _)| token_hash)
                .find(|hash| hash.id() == token_id)
        });
        let token_hash = token_hash.ok_or_else(|| {
            OpError::NotFound(format!(
                "the sandbox has no SSH token {token_id}; it may have expired or been revoked"
            ))
        })?;
        self.records
            .propose(RegionCommand::RevokeSshTokens { sandbox_id, token_hash: Some(token_hash) })
            .await
    }

    async fn validate_ssh(&self, caller: &Caller, token: &str) -> Result<SshValidity, OpError> {
        let Ok(token) = token.parse::<SshToken>() else {
            return Ok(SshValidity { sandbox_id: None });
        };
        self.records.linearize().await?;
        let sandbox_id = self.records.group.read(|state| {
            let grant = state.ssh_grant(token.hash(), now_ms())?;
            let record = state.sandboxes.get(&grant.sandbox_id)?;
            (record.organization_id == caller.organization_id).then_some(grant.sandbox_id)
        });
        Ok(SshValidity { sandbox_id })
    }
}
