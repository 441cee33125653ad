//! Classifies authenticated callers: logins, push credentials and administrators.

use atoll_api::access::Caller;
use atoll_api::ids::UserId;
use atoll_consensus::state::cluster::ClusterState;

/// Prefix of `key_name` for logged-in callers. API key names cannot have it.
pub const LOGIN_NAME_PREFIX: &str = "login of ";

/// Returns whether the caller authenticated with a login rather than an API key.
pub fn is_login(caller: &Caller) -> bool {
    caller.key_name.starts_with(LOGIN_NAME_PREFIX)
}

/// Prefix of the names of keys that are granted for pushes.
pub const PUSH_GRANT_NAME_PREFIX: &str = "registry push ";

/// Returns whether the caller uses a push credential, which is valid only for the registry.
pub fn is_push_credential(caller: &Caller) -> bool {
    caller.key_name.starts_with(PUSH_GRANT_NAME_PREFIX)
}

/// The user of local administrators. It has no record and no API keys, so nobody can log in as this user.
const LOCAL_ADMIN: UserId = UserId(uuid::Uuid::from_u128(0x0000_0000_0000_4000_8000_0000_0000_0000));

/// Returns the caller for a process that a node trusts on its own machine. It acts in the organization of the oldest
/// administrator key.
pub fn local_admin(state: &ClusterState, name: &str) -> Option<Caller> {
    let keys = state.api_keys.values().filter(|key| key.may_administer);
    let oldest = keys.min_by_key(|key| (key.expires_at_ms.is_some(), key.created_at_ms))?;
    Some(Caller {
        organization_id: oldest.organization_id,
        user_id: LOCAL_ADMIN,
        key_name: format!("{LOGIN_NAME_PREFIX}{name}"),
        permissions: None,
    })
}

pub fn is_local_admin(caller: &Caller) -> bool {
    caller.user_id == LOCAL_ADMIN && is_login(caller)
}

pub fn may_administer(state: &ClusterState, caller: &Caller) -> bool {
    let own = state.api_key_named(caller.organization_id, caller.user_id, &caller.key_name);
    is_local_admin(caller) || own.is_some_and(|(_, key)| key.may_administer)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_local_administrator_needs_both_the_reserved_user_and_a_login() {
        let is_admin = |user_id, name: &str| {
            let caller = Caller { user_id, key_name: name.to_owned(), ..Caller::anonymous() };
            may_administer(&ClusterState::default(), &caller)
        };

        assert!(is_admin(LOCAL_ADMIN, "login of root on n1"));
        assert!(!is_admin(LOCAL_ADMIN, "registry push 1"));
        assert!(!is_admin(UserId(uuid::Uuid::from_u128(1)), "login of root on n1"));
    }
}
