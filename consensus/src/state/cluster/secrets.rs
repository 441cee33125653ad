//! Secrets that sandboxes can use without seeing their values. Decrypting them requires the cluster secret.

use std::collections::BTreeMap;
use std::fmt;

use atoll_api::ids::OrganizationId;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{ApplyResult, ClusterRejection, ClusterState};

pub const SECRETS_PER_ORGANIZATION_MAX: usize = 500;

#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRecord {
    pub organization_id: OrganizationId,
    /// Unique within the organization.
    pub name: String,
    pub description: Option<String>,
    /// The immutable placeholder that sandboxes see instead of the value.
    pub placeholder: String,
    /// Hosts allowed to receive the value, in [`atoll_api::secrets::SecretHost`] format. Empty allows any
    /// host, unless `header_rules_only` is set.
    pub hosts: Vec<String>,
    /// Whether the secret was created without a choice of hosts, so that only the domains of a sandbox's header rules
    /// may receive it. No variable may hold its placeholder. Set only once the cluster is upgraded.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub header_rules_only: bool,
    /// Whether the value is also substituted in query strings and request bodies.
    pub everywhere: bool,
    /// The data key for `sealed_value`, sealed with the cluster secret and a label that includes the secret's
    /// ID. Rotating the cluster secret therefore does not re-encrypt large values.
    pub sealed_key: Vec<u8>,
    pub sealed_value: Vec<u8>,
    pub created_at_ms: u64,
    pub updated_at_ms: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub metadata: BTreeMap<String, String>,
    /// Counts the values that the secret has had. `None` for the first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<u64>,
}

impl fmt::Debug for SecretRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SecretRecord")
            .field("name", &self.name)
            .field("placeholder", &self.placeholder)
            .finish_non_exhaustive()
    }
}

impl ClusterState {
    /// Creates or updates a secret. Its organization cannot change.
    pub(super) fn put_secret(
        &mut self,
        secret_id: Uuid,
        before: Option<&[u8]>,
        secret: SecretRecord,
    ) -> ApplyResult {
        let existing = self.secrets.get(&secret_id);
        if existing == Some(&secret) {
            return Ok(());
        }
        if !self.organizations.contains_key(&secret.organization_id) {
            return Err(ClusterRejection::NotFound);
        }
        let is_other_organization =
            |existing: &SecretRecord| existing.organization_id != secret.organization_id;
        if existing.is_some_and(is_other_organization) || existing.is_none() && before.is_some() {
            return Err(ClusterRejection::NotFound);
        }
        if existing.map(|existing| existing.sealed_key.as_slice()) != before {
            return Err(ClusterRejection::SealedChanged);
        }
        let has_same_name =
            |(id, other): (&Uuid, &SecretRecord)| *id != secret_id && other.name == secret.name;
        if self.secrets_of(secret.organization_id).any(has_same_name) {
            return Err(ClusterRejection::SecretNameTaken(secret.name));
        }
        let is_new = !self.secrets.contains_key(&secret_id);
        if is_new && self.secrets_of(secret.organization_id).count() >= SECRETS_PER_ORGANIZATION_MAX {
            return Err(ClusterRejection::TooManySecrets(SECRETS_PER_ORGANIZATION_MAX as u64));
        }
        self.secrets.insert(secret_id, secret);
        Ok(())
    }

    /// Compare-and-swaps the seed. Sandbox CAs are derived from it, and running programs must keep trusting
    /// them.
    pub(super) fn put_authority_seed(&mut self, before: Option<&[u8]>, after: Vec<u8>) -> ApplyResult {
        let current = self.authority_seed.as_deref();
        if current != before && current != Some(&after) {
            return Err(ClusterRejection::SealedChanged);
        }
        self.authority_seed = Some(after);
        Ok(())
    }

    /// Deletes the secret, if it exists.
    pub(super) fn delete_secret(&mut self, secret_id: Uuid, organization_id: OrganizationId) -> ApplyResult {
        if self.secrets.get(&secret_id).is_some_and(|existing| existing.organization_id == organization_id) {
            self.secrets.remove(&secret_id);
        }
        Ok(())
    }

    pub fn secrets_of(
        &self,
        organization_id: OrganizationId,
    ) -> impl Iterator<Item = (&Uuid, &SecretRecord)> {
        self.secrets.iter().filter(move |(_, secret)| secret.organization_id == organization_id)
    }
}
