//! API keys. Keys are listed and deleted by name, which is unique among a user's keys.

use std::collections::BTreeMap;

use atoll_api::access::Issuer;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::{Permission, Permissions, allow, intersect};
use atoll_api::tokens::TokenHash;

use super::{ApiKeyRecord, ApplyResult, ClusterRejection, ClusterState};

/// Includes the temporary keys for image pushes.
pub const KEYS_PER_ORGANIZATION_MAX: usize = 2_000;

impl ApiKeyRecord {
    /// Returns whether this is a non-expiring administrator key that can create other keys. The cluster
    /// always keeps at least one.
    pub(super) fn is_permanent_admin(&self) -> bool {
        self.may_administer
            && self.expires_at_ms.is_none()
            && allow(&self.permissions, Permission::ManageApiKeys)
    }
}

impl ClusterState {
    /// Replaces the key with this hash.
    pub(super) fn put_api_key(&mut self, key_hash: TokenHash, key: ApiKeyRecord) -> ApplyResult {
        if !self.organizations.contains_key(&key.organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        if self.member_permissions(key.organization_id, key.user_id).is_none() {
            return Err(ClusterRejection::NotMember);
        }
        self.check_issuer_key(key.issuer_key)?;
        // Prune expired keys, since many are valid for only an hour.
        self.api_keys
            .retain(|_, existing| existing.expires_at_ms.is_none_or(|at_ms| at_ms > key.created_at_ms));
        self.api_keys.insert(key_hash, key);
        Ok(())
    }

    pub(super) fn create_api_key(&mut self, key_hash: TokenHash, key: ApiKeyRecord) -> ApplyResult {
        if self.api_keys.get(&key_hash) == Some(&key) {
            return Ok(());
        }
        let is_valid =
            |existing: &&ApiKeyRecord| existing.expires_at_ms.is_none_or(|at_ms| at_ms > key.created_at_ms);
        let organization_keys = self
            .api_keys
            .values()
            .filter(is_valid)
            .filter(|existing| existing.organization_id == key.organization_id);
        if organization_keys
            .clone()
            .any(|existing| existing.user_id == key.user_id && existing.name == key.name)
        {
            return Err(ClusterRejection::KeyNameTaken(key.name));
        }
        if organization_keys.count() >= KEYS_PER_ORGANIZATION_MAX {
            return Err(ClusterRejection::TooManyKeys(KEYS_PER_ORGANIZATION_MAX as u64));
        }
        self.put_api_key(key_hash, key)
    }

    /// Deletes the key, if it exists.
    pub(super) fn remove_api_key(&mut self, key_hash: TokenHash) -> ApplyResult {
        let Some(key) = self.api_keys.get(&key_hash) else { return Ok(()) };
        let mut others = self.api_keys.iter().filter(|(hash, _)| **hash != key_hash);
        if key.is_permanent_admin() && !others.any(|(_, other)| other.is_permanent_admin()) {
            return Err(ClusterRejection::LastAdministrator);
        }
        self.api_keys.remove(&key_hash);
        self.revoke_derived_credentials();
        self.invitations.retain(|_, invitation| invitation.inviter_key != Some(key_hash));
        Ok(())
    }

    /// Updates last-use times, ignoring deleted keys.
    pub(super) fn record_key_uses(&mut self, used: BTreeMap<TokenHash, u64>) {
        for (key_hash, at_ms) in used {
            if let Some(key) = self.api_keys.get_mut(&key_hash) {
                key.last_used_at_ms = key.last_used_at_ms.max(Some(at_ms));
            }
        }
    }

    /// Deletes the push credentials and join tokens whose API key no longer exists.
    pub(super) fn revoke_derived_credentials(&mut self) {
        let orphans = self.api_keys.iter().filter(|(_, key)| self.check_issuer_key(key.issuer_key).is_err());
        for key_hash in orphans.map(|(key_hash, _)| *key_hash).collect::<Vec<_>>() {
            self.api_keys.remove(&key_hash);
        }
        self.join_tokens
            .retain(|_, token| token.issuer_key.is_none_or(|key| self.api_keys.contains_key(&key)));
    }

    /// Rejects a credential whose API key was deleted while the request was in progress.
    pub(super) fn check_issuer_key(&self, issuer_key: Option<TokenHash>) -> ApplyResult {
        match issuer_key {
            Some(key_hash) if !self.api_keys.contains_key(&key_hash) => Err(ClusterRejection::NotFound),
            _ => Ok(()),
        }
    }

    /// Returns the permissions that the issuer's roles and API key both grant, or `None` if the issuer is revoked.
    pub fn issuer_permissions(&self, issuer: Issuer, now_ms: u64) -> Option<Permissions> {
        let Issuer { organization_id, user_id, key } = issuer;
        let roles = self.member_permissions(organization_id, user_id)?;
        match key {
            Some(hash) => {
                // Linking a login gives a key to another user.
                let key = self.api_key(hash, now_ms).filter(|key| key.user_id == user_id)?;
                Some(intersect(&key.permissions, &roles))
            }
            None => (!self.has_left(organization_id, user_id)).then_some(roles),
        }
    }

    /// Whether the issuer's membership, roles and API key all still grant the permission.
    pub fn issuer_may(&self, issuer: Issuer, permission: Permission, now_ms: u64) -> bool {
        self.issuer_permissions(issuer, now_ms).is_some_and(|granted| allow(&granted, permission))
    }

    /// Looks up a user's key by name.
    pub fn api_key_named(
        &self,
        organization_id: OrganizationId,
        user_id: UserId,
        name: &str,
    ) -> Option<(TokenHash, &ApiKeyRecord)> {
        let is_match = |key: &ApiKeyRecord| {
            key.organization_id == organization_id && key.user_id == user_id && key.name == name
        };
        self.api_keys.iter().find(|(_, key)| is_match(key)).map(|(key_hash, key)| (*key_hash, key))
    }
}
