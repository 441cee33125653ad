//! The tokens and keys that give access to a sandbox: SSH, signed previews, signed links to files.

use std::collections::{BTreeMap, BTreeSet};

use atoll_api::ids::SandboxId;
use atoll_api::tokens::TokenHash;

use crate::state::region::apply::ApplyResult;
use crate::state::region::index::Expiring;
use crate::state::region::{Issuer, PreviewTokenRecord, RegionRejection, RegionState, SshTokenRecord};

/// Maximum signed preview links per sandbox that are valid at a time. Users issue them, so they need a bound.
pub const PREVIEW_TOKENS_PER_SANDBOX_MAX: usize = 1_000;
/// Maximum concurrent SSH tokens per sandbox that are valid at a time.
pub const CONCURRENT_SSH_TOKENS_MAX: usize = 256;

impl RegionState {
    pub(crate) fn replace_preview_tokens(&mut self, tokens: BTreeMap<SandboxId, TokenHash>) {
        for (sandbox_id, token_hash) in tokens {
            if let Some(record) = self.sandboxes.get_mut(&sandbox_id) {
                record.access.preview_token_hash = token_hash;
                self.index.changes.push(sandbox_id);
            }
        }
    }

    pub(crate) fn rotate_signing_key(
        &mut self,
        sandbox_id: SandboxId,
        version: u32,
        now_ms: u64,
    ) -> ApplyResult {
        let current = self.live_record(sandbox_id)?.access.signing_key_version;
        if version == current {
            return Ok(());
        }
        if current.checked_add(1) != Some(version) {
            return Err(RegionRejection::StaleSigningKey { current });
        }
        self.set_setting(sandbox_id, now_ms, |record| record.access.signing_key_version = version)
    }

    pub(crate) fn issue_ssh_token(&mut self, token_hash: TokenHash, token: SshTokenRecord) -> ApplyResult {
        let sandbox_id = token.sandbox_id;
        self.live_record(sandbox_id)?;
        match self.ssh_tokens.get(&token_hash) {
            Some(token) if token.sandbox_id == sandbox_id => return Ok(()),
            Some(_) => return Err(RegionRejection::TokenTaken),
            None => {}
        }
        if token.is_concurrent {
            let count = self
                .ssh_tokens_of(sandbox_id)
                .filter(|(_, other)| other.is_concurrent && token.created_at_ms < other.expires_at_ms)
                .count();
            if count >= CONCURRENT_SSH_TOKENS_MAX {
                return Err(RegionRejection::TooManySshTokens(count as u64));
            }
        } else {
            self.drop_ssh_tokens_where(sandbox_id, |_, other| !other.is_concurrent);
        }
        self.index.add_ssh_token(token_hash, &token);
        self.ssh_tokens.insert(token_hash, token);
        Ok(())
    }

    pub(crate) fn revoke_ssh_tokens(
        &mut self,
        sandbox_id: SandboxId,
        token_hash: Option<TokenHash>,
    ) -> ApplyResult {
        if !self.sandboxes.contains_key(&sandbox_id) {
            return Err(RegionRejection::NotFound);
        }
        self.drop_ssh_tokens_where(sandbox_id, |other, _| token_hash.is_none_or(|revoked| revoked == other));
        Ok(())
    }

    /// Returns a sandbox's SSH tokens, including expired tokens that have not been removed yet.
    pub fn ssh_tokens_of(&self, sandbox_id: SandboxId) -> impl Iterator<Item = (TokenHash, &SshTokenRecord)> {
        let hashes = self.index.ssh_tokens.get(&sandbox_id).into_iter().flatten();
        hashes.filter_map(|token_hash| Some((*token_hash, self.ssh_tokens.get(token_hash)?)))
    }

    pub(crate) fn issue_preview_token(
        &mut self,
        token_hash: TokenHash,
        token: PreviewTokenRecord,
    ) -> ApplyResult {
        let PreviewTokenRecord { sandbox_id, port, .. } = token;
        self.live_record(sandbox_id)?;
        match self.preview_tokens.get(&token_hash) {
            Some(token) if token.sandbox_id == sandbox_id && token.port == port => return Ok(()),
            Some(_) => return Err(RegionRejection::TokenTaken),
            None => {}
        }
        let count = self.index.preview_tokens.get(&sandbox_id).map_or(0, |hashes| hashes.len());
        if count >= PREVIEW_TOKENS_PER_SANDBOX_MAX {
            return Err(RegionRejection::TooManyTokens(count as u64));
        }
        self.index.add_preview_token(token_hash, &token);
        self.preview_tokens.insert(token_hash, token);
        Ok(())
    }

    pub(crate) fn revoke_preview_token(
        &mut self,
        sandbox_id: SandboxId,
        port: u16,
        token_hash: TokenHash,
    ) -> ApplyResult {
        if !self.sandboxes.contains_key(&sandbox_id) {
            return Err(RegionRejection::NotFound);
        }
        let token = self.preview_tokens.get(&token_hash);
        if token.is_some_and(|token| token.sandbox_id == sandbox_id && token.port == port) {
            self.drop_preview_token(token_hash);
        }
        Ok(())
    }

    pub(crate) fn revoke_preview_tokens(&mut self, sandbox_id: SandboxId, now_ms: u64) -> ApplyResult {
        self.live_record(sandbox_id)?;
        self.drop_preview_tokens_of(sandbox_id);
        self.update_record(sandbox_id, |record| {
            record.access.previews_revoked_at_ms = record.access.previews_revoked_at_ms.max(now_ms);
        });
        Ok(())
    }

    /// Revokes every token, link and cookie in a backup's state, because any of them may have been revoked since. The
    /// signing keys may have been rotated too, so `key_advance` must be large and random.
    pub fn revoke_all_access(&mut self, key_advance: u32, now_ms: u64) {
        for sandbox_id in self.sandboxes.keys().copied().collect::<Vec<_>>() {
            self.drop_tokens_of(sandbox_id);
            self.update_record(sandbox_id, |record| {
                record.access.signing_key_version =
                    record.access.signing_key_version.saturating_add(key_advance);
                record.access.previews_revoked_at_ms = record.access.previews_revoked_at_ms.max(now_ms);
            });
        }
    }

    /// Returns the issuers of all stored tokens.
    pub fn issuers(&self) -> impl Iterator<Item = Issuer> {
        self.index.issuers.keys().copied()
    }

    pub(crate) fn end_access(&mut self, issuers: &BTreeSet<Issuer>, now_ms: u64) {
        let is_revoked = |issuer: &Option<Issuer>| issuer.is_some_and(|issuer| issuers.contains(&issuer));
        let ssh = self.ssh_tokens.iter().filter(|(_, token)| is_revoked(&token.issuer));
        let ssh: Vec<TokenHash> = ssh.map(|(token_hash, _)| *token_hash).collect();
        let previews = self.preview_tokens.iter().filter(|(_, token)| is_revoked(&token.issuer));
        let previews: Vec<(TokenHash, SandboxId)> =
            previews.map(|(token_hash, token)| (*token_hash, token.sandbox_id)).collect();
        for token_hash in ssh {
            self.drop_ssh_token(token_hash);
        }
        for (token_hash, sandbox_id) in previews {
            self.drop_preview_token(token_hash);
            if let Some(record) = self.sandboxes.get_mut(&sandbox_id) {
                record.access.previews_revoked_at_ms = record.access.previews_revoked_at_ms.max(now_ms);
                self.index.changes.push(sandbox_id);
            }
        }
    }

    pub(crate) fn expire_tokens(&mut self, now_ms: u64) -> ApplyResult {
        self.terminations.expire(now_ms);
        while let Some((expires_at_ms, expiring)) = self.index.expiries.first().copied() {
            if expires_at_ms > now_ms {
                break;
            }
            self.index.expiries.pop_first();
            match expiring {
                Expiring::SshToken(token_hash) => self.drop_ssh_token(token_hash),
                Expiring::PreviewToken(token_hash) => self.drop_preview_token(token_hash),
                Expiring::Tombstone(sandbox_id) => {
                    self.tombstones.remove(&sandbox_id);
                }
                Expiring::TimedOut(organization_id, sandbox_id) => {
                    self.remove_timed_out(organization_id, sandbox_id);
                }
                Expiring::Items(organization_id) => self.expire_items(organization_id, expires_at_ms),
            }
        }
        Ok(())
    }

    pub(crate) fn drop_tokens_of(&mut self, sandbox_id: SandboxId) {
        self.drop_ssh_tokens_where(sandbox_id, |_, _| true);
        self.drop_preview_tokens_of(sandbox_id);
    }

    fn drop_preview_tokens_of(&mut self, sandbox_id: SandboxId) {
        for token_hash in self.index.preview_tokens.get(&sandbox_id).cloned().unwrap_or_default() {
            self.drop_preview_token(token_hash);
        }
    }

    fn drop_ssh_tokens_where(
        &mut self,
        sandbox_id: SandboxId,
        matches: impl Fn(TokenHash, &SshTokenRecord) -> bool,
    ) {
        let tokens = self.ssh_tokens_of(sandbox_id).filter(|(token_hash, token)| matches(*token_hash, token));
        let hashes: Vec<TokenHash> = tokens.map(|(token_hash, _)| token_hash).collect();
        for token_hash in hashes {
            self.drop_ssh_token(token_hash);
        }
    }

    pub(crate) fn drop_ssh_token(&mut self, token_hash: TokenHash) {
        if let Some(token) = self.ssh_tokens.remove(&token_hash) {
            self.index.drop_ssh_token(token_hash, &token);
        }
    }

    pub(crate) fn drop_preview_token(&mut self, token_hash: TokenHash) {
        if let Some(token) = self.preview_tokens.remove(&token_hash) {
            self.index.drop_preview_token(token_hash, &token);
        }
    }
}
