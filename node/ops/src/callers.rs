//! Classifies authenticated callers: logins, push credentials and administrators.

use atoll_api::access::Caller;
use atoll_consensus::state::cluster::ClusterState;

/// In place of a key's name. No key has a name that begins so.
pub const LOGIN_NAME: &str = "login of ";

/// Whether the caller has logged in, and shows no API key.
pub fn is_login(caller: &Caller) -> bool {
    caller.key_name.starts_with(LOGIN_NAME)
}

/// Prefix of the names of keys that are granted for pushes.
pub const PUSH_GRANT_NAME: &str = "registry push ";

/// Whether the caller shows what was granted for a push, which opens nothing but the registry.
pub fn only_pushes(caller: &Caller) -> bool {
    caller.key_name.starts_with(PUSH_GRANT_NAME)
}

pub fn may_administer(state: &ClusterState, caller: &Caller) -> bool {
    let own = state.api_key_named(caller.organization_id, caller.user_id, &caller.key_name);
    own.is_some_and(|(_, key)| key.may_administer)
}
