//! Keeps push credentials out of sandboxes. They can have `write:sandboxes`, but are valid only for the registry.

use std::collections::BTreeSet;

use atoll_api::access::Caller;

/// The prefix of the key names that the control plane gives to push credentials.
pub const PUSH_CREDENTIAL_PREFIX: &str = "registry push ";

/// Removes all permissions from a push credential, and returns other callers unchanged.
pub fn restrict(mut caller: Caller) -> Caller {
    if caller.key_name.starts_with(PUSH_CREDENTIAL_PREFIX) {
        caller.permissions = Some(BTreeSet::new());
    }
    caller
}

#[cfg(test)]
mod tests {
    use atoll_api::permissions::Permission;

    use super::*;

    #[test]
    fn push_credential_cannot_enter_a_sandbox() {
        for (key_name, may_enter) in [("registry push 0a1b", false), ("ci", true)] {
            let permissions = Some([Permission::WriteSandboxes].into());
            let caller =
                restrict(Caller { key_name: key_name.to_owned(), permissions, ..Caller::anonymous() });

            assert_eq!(caller.has_permission(Permission::WriteSandboxes), may_enter, "{key_name}");
        }
    }
}
