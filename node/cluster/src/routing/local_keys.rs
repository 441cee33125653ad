//! Temporary API keys for processes on this machine. They exist only in this node's memory, so they need no quorum,
//! and no other node accepts them.

use std::collections::HashMap;
use std::sync::Arc;

use atoll_api::access::Caller;
use atoll_api::tokens::{ApiKey, TokenHash};
use parking_lot::Mutex;

#[derive(Clone, Default)]
pub struct LocalKeys(Arc<Mutex<HashMap<TokenHash, Caller>>>);

/// A key that is valid until it is dropped.
pub struct LocalKey {
    key: ApiKey,
    keys: LocalKeys,
}

impl LocalKeys {
    pub fn issue(&self, caller: Caller) -> LocalKey {
        let key = ApiKey::from_random(rand::random());
        self.0.lock().insert(key.hash(), caller);
        LocalKey { key, keys: self.clone() }
    }

    pub(super) fn caller(&self, key: &ApiKey) -> Option<Caller> {
        self.0.lock().get(&key.hash()).cloned()
    }
}

impl LocalKey {
    pub fn reveal(&self) -> String {
        self.key.reveal().to_owned()
    }
}

impl Drop for LocalKey {
    fn drop(&mut self) {
        self.keys.0.lock().remove(&self.key.hash());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_key_is_valid_until_it_is_dropped() {
        let keys = LocalKeys::default();
        let issued = keys.issue(Caller::anonymous());
        let key = issued.key.clone();
        assert_eq!(keys.caller(&key), Some(Caller::anonymous()));

        drop(issued);

        assert_eq!(keys.caller(&key), None);
    }
}
