//! Looks up the caller's API key, so that no credential derived from it outlives it or has more permissions.

use atoll_api::access::Caller;
use atoll_api::permissions::{Permission, Permissions};
use atoll_api::tokens::TokenHash;
use atoll_consensus::group::ClusterGroup;
use atoll_ops::OpError;
use atoll_ops::callers::is_login;

use crate::region::unavailable;

/// The caller's API key. Both fields are `None` for a login.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CallerKey {
    pub(crate) hash: Option<TokenHash>,
    pub(crate) expires_at_ms: Option<u64>,
}

impl CallerKey {
    pub(crate) async fn lookup(cluster: &ClusterGroup, caller: &Caller) -> Result<CallerKey, OpError> {
        if is_login(caller) {
            return Ok(CallerKey::default());
        }
        let find = || {
            cluster.read(|state| {
                let (hash, key) =
                    state.api_key_named(caller.organization_id, caller.user_id, &caller.key_name)?;
                Some(CallerKey { hash: Some(hash), expires_at_ms: key.expires_at_ms })
            })
        };
        if let Some(key) = find() {
            return Ok(key);
        }
        // Another node may have authenticated a key that this replica has not received yet.
        cluster.linearize().await.map_err(unavailable)?;
        find().ok_or_else(|| OpError::Forbidden("your API key has been deleted".into()))
    }

    /// Limits an expiry time to the key's.
    pub(crate) fn cap(self, expires_at_ms: u64) -> u64 {
        expires_at_ms.min(self.expires_at_ms.unwrap_or(u64::MAX))
    }
}

/// Returns the permissions that the caller's key is limited to in any organization, regardless of its user's role.
pub(crate) fn key_permissions(cluster: &ClusterGroup, caller: &Caller) -> Permissions {
    cluster.read(|state| {
        match state.api_key_named(caller.organization_id, caller.user_id, &caller.key_name) {
            Some((_, key)) => key.permissions.clone(),
            None => caller.permissions.clone(),
        }
    })
}

/// Returns the permissions of a push credential: the one permission with which the caller itself would push.
pub(crate) fn push_permissions(caller: &Caller) -> Permissions {
    let accepted = [Permission::WriteSnapshots, Permission::WriteSandboxes];
    Some(accepted.into_iter().filter(|permission| caller.has_permission(*permission)).take(1).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn push_credential_has_at_most_the_permissions_of_its_caller() {
        let granted =
            |permissions: Permissions| push_permissions(&Caller { permissions, ..Caller::anonymous() });

        assert_eq!(granted(None), Some([Permission::WriteSnapshots].into()));
        for permission in Permission::ALL.iter().copied() {
            let may_push = matches!(permission, Permission::WriteSnapshots | Permission::WriteSandboxes);
            let expected: Permissions = Some(may_push.then_some(permission).into_iter().collect());
            assert_eq!(granted(Some([permission].into())), expected, "{permission}");
        }
    }
}
