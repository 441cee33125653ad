//! Operations on API keys. Callers can grant only the permissions they have themselves.

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::permissions::{Permission, Permissions, allow, intersect};
use atoll_api::tokens::{ApiKey, TokenHash};
use atoll_cluster::membership::bootstrap::hint;
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::{ApiKeyRecord, ClusterCommand, ClusterState};
use atoll_ops::callers::{
    LOGIN_NAME_PREFIX, PUSH_GRANT_NAME_PREFIX, is_local_admin, is_login, may_administer,
};
use atoll_ops::{NewApiKey, OpError, Password, cluster as ops};
use tracing::info;

use crate::caller_key::CallerKey;
use crate::cluster::ClusterHandler;

impl ClusterHandler {
    pub(crate) async fn list_api_keys(&self, caller: &Caller) -> Vec<ApiKeyRecord> {
        let keys = self.cluster.read(|state| visible_keys(state, caller.organization_id));
        let hashes: Vec<TokenHash> = keys.iter().map(|(key_hash, _)| *key_hash).collect();
        let used = self.key_uses.query_cluster(&self.cluster, self.link.as_ref(), &hashes).await;
        let with_use = |(key_hash, key): (TokenHash, ApiKeyRecord)| ApiKeyRecord {
            last_used_at_ms: key.last_used_at_ms.max(used.get(&key_hash).copied()),
            ..key
        };
        keys.into_iter().map(with_use).collect()
    }

    pub(crate) async fn create_api_key(
        &self,
        caller: &Caller,
        create: ops::CreateApiKey,
    ) -> Result<NewApiKey, OpError> {
        let ops::CreateApiKey {
            organization_id,
            name,
            permissions,
            may_administer: is_admin_key,
            expires_at_ms,
        } = create;
        let (organization_id, user_id, own) = match organization_id {
            Some(other) if other != caller.organization_id => match self.permissions_in(caller, other) {
                Some(own) if !allow(&own, Permission::ManageApiKeys) => {
                    let message = format!("you need the permission {} there", Permission::ManageApiKeys);
                    return Err(OpError::Forbidden(message));
                }
                Some(own) => (other, caller.user_id, own),
                None => {
                    self.require_admin(caller)?;
                    self.require_organization(other).await?;
                    (other, UserId(uuid::Uuid::new_v4()), caller.permissions.clone())
                }
            },
            _ => (caller.organization_id, caller.user_id, caller.permissions.clone()),
        };
        // The key's holder must not share the identity of root on a node.
        let user_id = if is_local_admin(caller) { UserId(uuid::Uuid::new_v4()) } else { user_id };
        if let Some(reserved) =
            [PUSH_GRANT_NAME_PREFIX, LOGIN_NAME_PREFIX].iter().find(|reserved| name.starts_with(**reserved))
        {
            return Err(OpError::BadRequest(format!("a key's name must not begin with {reserved:?}")));
        }
        // If no permissions are listed, a logged-in user's key inherits all of the user's permissions.
        let permissions = permissions.or_else(|| own.clone().filter(|_| is_login(caller)));
        if let Some(missing) = missing_permission(&permissions, &own) {
            return Err(OpError::Forbidden(format!(
                "you cannot grant the permission {missing}, because you do not have it"
            )));
        }
        // A key without a list has the rights of an owner, which no list of permissions includes.
        let permissions = intersect(&permissions, &own);
        if is_admin_key && !self.cluster.read(|state| may_administer(state, caller)) {
            return Err(OpError::Forbidden("your API key may not administer the cluster itself".into()));
        }
        let now_ms = now_ms();
        if expires_at_ms.is_some_and(|at_ms| at_ms <= now_ms) {
            return Err(OpError::BadRequest("expiresAt must be in the future".into()));
        }
        let own_expiry = CallerKey::lookup(&self.cluster, caller).await?.expires_at_ms;
        let expires_at_ms = effective_expiry(expires_at_ms, own_expiry).ok_or_else(|| {
            OpError::Forbidden("your API key expires before that; choose an earlier expiresAt".into())
        })?;
        let key = ApiKey::from_random(rand::random());
        let record = ApiKeyRecord {
            name,
            organization_id,
            user_id,
            hint: hint(&key),
            may_administer: is_admin_key,
            created_at_ms: now_ms,
            expires_at_ms,
            permissions,
            last_used_at_ms: None,
            issuer_key: None,
        };
        self.propose(ClusterCommand::CreateApiKey { key_hash: key.hash(), key: record.clone() }).await?;
        info!(name = record.name, by = caller.key_name, "API key created");
        Ok(NewApiKey { secret: Password(key.reveal().to_owned()), record })
    }

    /// Returns a logged-in user's permissions in another organization. An API key has none outside its own
    /// organization.
    fn permissions_in(&self, caller: &Caller, other: OrganizationId) -> Option<Permissions> {
        let lookup = || self.cluster.read(|state| state.member_permissions(other, caller.user_id));
        is_login(caller).then(lookup).flatten()
    }

    pub(crate) async fn delete_api_key(
        &self,
        caller: &Caller,
        user_id: Option<UserId>,
        name: &str,
    ) -> Result<(), OpError> {
        let user_id = user_id.unwrap_or(caller.user_id);
        let is_limited_member = caller.permissions.is_some()
            && self.cluster.read(|state| state.users.contains_key(&caller.user_id));
        if user_id != caller.user_id && is_limited_member {
            return Err(OpError::Forbidden("only owners can delete other users' keys".into()));
        }
        let found = self.cluster.read(|state| {
            let (key_hash, key) = state.api_key_named(caller.organization_id, user_id, name)?;
            let granted =
                intersect(&key.permissions, &state.member_permissions(caller.organization_id, user_id)?);
            Some((key_hash, granted, key.may_administer, may_administer(state, caller)))
        });
        let (key_hash, granted, is_admin_key, may_administer) =
            found.ok_or_else(|| OpError::NotFound(format!("API key {name} not found")))?;
        if intersect(&granted, &caller.permissions) != granted {
            return Err(OpError::Forbidden(
                "that key has permissions that you lack; ask an owner to delete it".into(),
            ));
        }
        if is_admin_key && !may_administer {
            let message = "only an administrator's key can delete another administrator's key";
            return Err(OpError::Forbidden(message.into()));
        }
        self.propose(ClusterCommand::RemoveApiKey { key_hash }).await?;
        info!(name, by = caller.key_name, "API key deleted");
        Ok(())
    }
}

/// Returns an organization's unexpired keys, oldest first, excluding push credentials.
pub fn visible_keys(state: &ClusterState, organization_id: OrganizationId) -> Vec<(TokenHash, ApiKeyRecord)> {
    let now_ms = now_ms();
    let is_visible = |(_, key): &(&TokenHash, &ApiKeyRecord)| {
        key.organization_id == organization_id
            && key.expires_at_ms.is_none_or(|at_ms| at_ms > now_ms)
            && !key.name.starts_with(PUSH_GRANT_NAME_PREFIX)
    };
    let visible = state.api_keys.iter().filter(is_visible);
    let mut keys: Vec<_> = visible.map(|(key_hash, key)| (*key_hash, key.clone())).collect();
    keys.sort_by(|(_, a), (_, b)| (a.created_at_ms, &a.name).cmp(&(b.created_at_ms, &b.name)));
    keys
}

/// Returns a requested permission that the caller lacks, if any.
fn missing_permission(requested: &Permissions, own: &Permissions) -> Option<Permission> {
    let own = own.as_ref()?;
    let mut requested = match requested {
        Some(requested) => requested.iter(),
        None => return Permission::ALL.iter().copied().find(|permission| !own.contains(permission)),
    };
    requested.find(|permission| !own.contains(permission)).copied()
}

/// Returns the expiry of a new key, which must not outlive the caller's key. `Some(None)` means no expiry,
/// and `None` means that the requested expiry is too late.
fn effective_expiry(requested: Option<u64>, own: Option<u64>) -> Option<Option<u64>> {
    match (requested, own) {
        (Some(requested), Some(own)) if requested > own => None,
        (requested, own) => Some(requested.or(own)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_key_cannot_outlive_creating_key() {
        assert_eq!(effective_expiry(None, None), Some(None));
        assert_eq!(effective_expiry(Some(5), None), Some(Some(5)));
        assert_eq!(effective_expiry(None, Some(7)), Some(Some(7)));
        assert_eq!(effective_expiry(Some(5), Some(7)), Some(Some(5)));
        assert_eq!(effective_expiry(Some(8), Some(7)), None);
    }

    #[test]
    fn caller_cannot_grant_missing_permissions() {
        let some = |permissions: &[Permission]| Some(permissions.iter().copied().collect());
        let (write, delete) = (Permission::WriteSandboxes, Permission::DeleteSandboxes);

        assert_eq!(missing_permission(&None, &None), None);
        assert_eq!(missing_permission(&some(&[write, delete]), &None), None);
        assert_eq!(missing_permission(&some(&[write]), &some(&[write])), None);
        assert_eq!(missing_permission(&some(&[write, delete]), &some(&[write])), Some(delete));
        assert!(missing_permission(&None, &some(&[write])).is_some());
    }
}
