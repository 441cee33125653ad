//! Classifies authenticated callers: logins, push credentials and administrators.

use atoll_api::access::Caller;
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

pub fn may_administer(state: &ClusterState, caller: &Caller) -> bool {
    let own = state.api_key_named(caller.organization_id, caller.user_id, &caller.key_name);
    own.is_some_and(|(_, key)| key.may_administer)
}
