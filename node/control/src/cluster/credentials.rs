//! Decides which credentials an administrator must review after a compromise, and how to revoke them.

use atoll_api::access::Caller;
use atoll_api::ids::OrganizationId;
use atoll_api::permissions::{Permission, intersect};
use atoll_api_rest::{ClusterCredential, ClusterCredentialKind as Kind, Timestamp};
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState, Sealed};
use atoll_ops::OpError;
use uuid::Uuid;

/// Lists everything that can administer or join the cluster, and then the stored secrets.
pub(super) fn inventory(state: &ClusterState, now_ms: u64) -> Vec<ClusterCredential> {
    let nodes = state
        .nodes
        .iter()
        .map(|(id, node)| ClusterCredential { name: Some(node.name.clone()), ..entry(Kind::Node, id) });
    // Expired keys are included, because a caller's rights are looked up by the name of its key.
    let keys = state.api_keys.iter().filter(|(_, key)| key.may_administer);
    let keys = keys.map(|(hash, key)| ClusterCredential {
        expires_at: key.expires_at_ms.map(Timestamp),
        ..owned_entry(state, Kind::AdministratorKey, hash.id(), key.organization_id, &key.name)
    });
    let tokens =
        state.join_tokens.iter().filter(|(_, token)| token.uses_left > 0 && now_ms < token.expires_at_ms);
    let tokens = tokens.map(|(hash, token)| ClusterCredential {
        expires_at: Some(Timestamp(token.expires_at_ms)),
        uses_left: Some(token.uses_left),
        ..entry(Kind::JoinToken, hash.id())
    });
    let secrets = state.sealed().into_keys().filter_map(|sealed| stored_secret(state, sealed));
    nodes.chain(keys).chain(tokens).chain([entry(Kind::ClusterKey, "secret")]).chain(secrets).collect()
}

/// The match is exhaustive, so that a new kind of sealed value cannot be left out by accident.
fn stored_secret(state: &ClusterState, sealed: Sealed) -> Option<ClusterCredential> {
    Some(match sealed {
        Sealed::CaKey => entry(Kind::ClusterKey, "ca"),
        Sealed::Settings => entry(Kind::Secret, "cluster-config"),
        Sealed::NextCaKey => entry(Kind::ClusterKey, "next-ca"),
        Sealed::SshHostKey => entry(Kind::ClusterKey, "ssh-host-key"),
        Sealed::BackupSecrets => entry(Kind::Secret, "backup-schedule"),
        Sealed::AcmeAccount => entry(Kind::ClusterKey, "acme-account"),
        Sealed::PublicKey => entry(Kind::ClusterKey, "public-certificate"),
        Sealed::DomainKey => entry(Kind::ClusterKey, "domain-certificate"),
        Sealed::RegistryPassword(id) => {
            let registry = state.registries.get(&id)?;
            owned_entry(state, Kind::RegistryPassword, id, registry.organization_id, &registry.name)
        }
        Sealed::Secret(id) => {
            let secret = state.secrets.get(&id)?;
            owned_entry(state, Kind::Secret, id, secret.organization_id, &secret.name)
        }
        // The URLs of webhooks and collectors can contain tokens, so they are not shown.
        Sealed::Webhook(id) => {
            let webhook = state.webhooks.get(&id)?;
            owned_entry(state, Kind::WebhookSecret, id, webhook.organization_id, &webhook.description)
        }
        Sealed::Collector(id) => owned_entry(state, Kind::CollectorHeaders, id, id, ""),
        Sealed::BucketKey(id) => {
            let bucket = state.buckets.get(&id)?;
            owned_entry(state, Kind::BucketKey, id, bucket.organization_id, &bucket.name)
        }
        // Its endpoint is already listed.
        Sealed::ReplacedWebhook(_) => return None,
        // No operation replaces the seed. The security model lists this as a known gap.
        Sealed::AuthoritySeed => return None,
    })
}

fn entry(kind: Kind, id: impl ToString) -> ClusterCredential {
    ClusterCredential {
        kind,
        id: id.to_string(),
        name: None,
        organization: None,
        expires_at: None,
        uses_left: None,
    }
}

fn owned_entry(
    state: &ClusterState,
    kind: Kind,
    id: impl ToString,
    owner: OrganizationId,
    name: &str,
) -> ClusterCredential {
    ClusterCredential {
        name: (!name.is_empty()).then(|| name.to_owned()),
        organization: state.organizations.get(&owner).map(|organization| organization.name.clone()),
        ..entry(kind, id)
    }
}

/// Returns the command with which an administrator revokes a join token or an administrator key.
pub(super) fn revocation(state: &ClusterState, caller: &Caller, id: Uuid) -> Result<ClusterCommand, OpError> {
    if let Some(&token_hash) = state.join_tokens.keys().find(|hash| hash.id() == id) {
        return Ok(ClusterCommand::RevokeJoinToken { token_hash });
    }
    let found = state.api_keys.iter().find(|(hash, key)| key.may_administer && hash.id() == id);
    let (&key_hash, key) = found.ok_or_else(|| {
        OpError::NotFound(format!(
            "there is no join token or administrator key {id}; see `atoll cluster credential list`"
        ))
    })?;
    let needed = Permission::ManageApiKeys;
    if !caller.has_permission(needed) || intersect(&key.permissions, &caller.permissions) != key.permissions {
        return Err(OpError::Forbidden(format!(
            "to revoke a key, you need {needed} and all permissions of that key"
        )));
    }
    Ok(ClusterCommand::RemoveApiKey { key_hash })
}

#[cfg(test)]
mod tests {
    use atoll_api::tokens::TokenHash;
    use atoll_consensus::state::cluster::JoinTokenRecord;

    use super::*;

    #[test]
    fn only_usable_join_tokens_are_listed() {
        let mut state = ClusterState::default();
        for (token, uses_left, expires_at_ms) in [("usable", 1, 11), ("spent", 0, 11), ("expired", 1, 10)] {
            state
                .join_tokens
                .insert(TokenHash::of(token), JoinTokenRecord { uses_left, expires_at_ms, issuer_key: None });
        }

        let tokens = inventory(&state, 10).into_iter().filter(|listed| listed.kind == Kind::JoinToken);

        let ids: Vec<String> = tokens.map(|token| token.id).collect();
        assert_eq!(ids, [TokenHash::of("usable").id().to_string()]);
    }
}
