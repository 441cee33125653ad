//! Operations on secrets, and resolution of the secret names that a sandbox references.

use std::collections::BTreeMap;

use atoll_api::access::Caller;
use atoll_api::egress::EgressPolicy;
use atoll_api::sandbox::Egress;
use atoll_api::secrets::{
    AttachedSecrets, HTTPS_PORT, HeaderRule, PLACEHOLDER_PREFIX, SealedRule, SecretHost,
};
use atoll_certs::seal::ClusterSecret;
use atoll_cluster::owner::secrets::{
    AUTHORITY_SEED, REPLICATION_TIMEOUT, seal_purpose, seal_rule, unseal_seed, unseal_value,
};
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterOutcome, ClusterRejection, SecretRecord};
use atoll_ops::{OpError, Password, SecretSpec};
use uuid::Uuid;

use crate::catalogue::{CatalogueHandler, map_rejection};
use crate::region::unavailable;

/// Maximum attempts under concurrent modification.
const MAX_ATTEMPTS: usize = 10;
const CONTROL_CHARS_ERROR: &str = "value has a line break or another control character, which no header can hold; for one that is only \
     sent in bodies, set everywhere to true";

impl CatalogueHandler {
    pub(crate) async fn list_secrets(&self, caller: &Caller) -> Result<Vec<(Uuid, SecretRecord)>, OpError> {
        self.cluster.catch_up().await;
        Ok(self.cluster.read(|state| {
            state.secrets_of(caller.organization_id).map(|(id, secret)| (*id, secret.clone())).collect()
        }))
    }

    pub(crate) async fn secret(
        &self,
        caller: &Caller,
        secret_id: Uuid,
    ) -> Result<(Uuid, SecretRecord), OpError> {
        self.linearize().await?;
        self.local_secret(caller, secret_id)
    }

    pub(crate) fn local_secret(
        &self,
        caller: &Caller,
        secret_id: Uuid,
    ) -> Result<(Uuid, SecretRecord), OpError> {
        let own = |secret: &&SecretRecord| secret.organization_id == caller.organization_id;
        let found = self.cluster.read(|state| state.secrets.get(&secret_id).filter(own).cloned());
        let secret = found.ok_or_else(|| OpError::NotFound(format!("Secret {secret_id} not found")))?;
        Ok((secret_id, secret))
    }

    pub(crate) async fn create_secret(
        &self,
        caller: &Caller,
        name: String,
        params: SecretSpec,
    ) -> Result<(Uuid, SecretRecord), OpError> {
        let SecretSpec { value, description, hosts, everywhere, metadata } = params;
        let value = value.ok_or_else(|| OpError::BadRequest("value is required".into()))?;
        let (secret_id, now_ms) = (Uuid::new_v4(), now_ms());
        let secret = SecretRecord {
            organization_id: caller.organization_id,
            name,
            description,
            placeholder: format!("{PLACEHOLDER_PREFIX}{}", hex::encode(rand::random::<[u8; 16]>())),
            header_rules_only: hosts.is_none() && self.cluster.is_upgraded(),
            hosts: hosts.unwrap_or_default(),
            everywhere: everywhere.unwrap_or_default(),
            sealed_key: Vec::new(),
            sealed_value: Vec::new(),
            created_at_ms: now_ms,
            updated_at_ms: now_ms,
            metadata: metadata.unwrap_or_default(),
            version: None,
        };
        let created = self.put_secret(secret_id, None, secret, Some(value)).await?;
        created.ok_or_else(|| OpError::Internal("a new secret's id is taken".into()))
    }

    pub(crate) async fn update_secret(
        &self,
        caller: &Caller,
        secret_id: Uuid,
        params: SecretSpec,
    ) -> Result<(Uuid, SecretRecord), OpError> {
        for _ in 0..MAX_ATTEMPTS {
            let (_, before) = self.secret(caller, secret_id).await?;
            let SecretSpec { value, description, hosts, everywhere, metadata } = params.clone();
            let is_widened = hosts
                .as_ref()
                .is_some_and(|hosts| before.header_rules_only || adds_hosts(&before.hosts, hosts))
                || everywhere == Some(true) && !before.everywhere;
            if is_widened && value.is_none() && caller.permissions.is_some() {
                return Err(OpError::Forbidden(
                    "to add hosts or to set everywhere, send the value again or ask an owner".into(),
                ));
            }
            let version = match value.is_some() {
                true => Some(before.version.unwrap_or(1) + 1),
                false => before.version,
            };
            let value =
                value.or_else(|| unseal_value(&self.secrets.current(), secret_id, &before).map(Password));
            let key = Some(before.sealed_key.clone());
            let secret = SecretRecord {
                description: description.or_else(|| before.description.clone()),
                header_rules_only: before.header_rules_only && hosts.is_none(),
                hosts: hosts.unwrap_or_else(|| before.hosts.clone()),
                everywhere: everywhere.unwrap_or(before.everywhere),
                updated_at_ms: now_ms(),
                metadata: metadata.unwrap_or_else(|| before.metadata.clone()),
                version,
                ..before
            };
            if let Some(updated) = self.put_secret(secret_id, key, secret, value).await? {
                return Ok(updated);
            }
        }
        Err(OpError::Conflict("the secret was modified concurrently; try again".into()))
    }

    /// Stores a secret with compare-and-swap: returns `None` if its sealed key is no longer `before`. `value`
    /// is `None` if the existing value is unchanged and cannot be decrypted.
    async fn put_secret(
        &self,
        secret_id: Uuid,
        mut before: Option<Vec<u8>>,
        mut secret: SecretRecord,
        value: Option<Password>,
    ) -> Result<Option<(Uuid, SecretRecord)>, OpError> {
        let has_control_chars =
            value.as_ref().is_some_and(|Password(value)| value.chars().any(char::is_control));
        if has_control_chars && !secret.everywhere {
            return Err(OpError::BadRequest(CONTROL_CHARS_ERROR.into()));
        }
        ensure_authority_seed(&self.cluster, &self.secrets).await?;
        loop {
            let cluster_secret = self.secrets.current();
            if let Some(Password(value)) = &value {
                let key = ClusterSecret::generate();
                secret.sealed_key = cluster_secret.seal(&seal_purpose(secret_id), key.reveal());
                secret.sealed_value = key.seal(&seal_purpose(secret_id), value.as_bytes());
            }
            let put = ClusterCommand::PutSecret { secret_id, before, secret: Box::new(secret.clone()) };
            match self.cluster.propose(put).await.map_err(unavailable)? {
                ClusterOutcome::Applied => {}
                ClusterOutcome::Rejected(ClusterRejection::SealedChanged) => return Ok(None),
                ClusterOutcome::Rejected(rejection) => return Err(map_rejection(rejection)),
            }
            self.linearize().await?;
            let stored = self.cluster.read(|state| state.secrets.get(&secret_id).cloned());
            let Some(stored) = stored else { return Ok(None) };
            // If the cluster secret was rotated concurrently, the value must be sealed again.
            if value.is_none() || unseal_value(&self.secrets.current(), secret_id, &stored).is_some() {
                return Ok(Some((secret_id, stored)));
            }
            before = Some(stored.sealed_key);
        }
    }

    pub(crate) async fn delete_secret(&self, caller: &Caller, secret_id: Uuid) -> Result<(), OpError> {
        self.secret(caller, secret_id).await?;
        let organization_id = caller.organization_id;
        self.propose(ClusterCommand::DeleteSecret { secret_id, organization_id }).await
    }
}

/// Creates the seed of the sandboxes' CAs, unless it exists.
pub(crate) async fn ensure_authority_seed(cluster: &ClusterGroup, secrets: &Secrets) -> Result<(), OpError> {
    for _ in 0..MAX_ATTEMPTS {
        // Read the seed before the secret, so that a concurrently resealed seed is not replaced as
        // undecryptable.
        let before = cluster.read(|state| state.authority_seed.clone());
        let cluster_secret = secrets.current();
        if before.as_ref().is_some_and(|sealed| cluster_secret.unseal(AUTHORITY_SEED, sealed).is_ok()) {
            return Ok(());
        }
        let after = cluster_secret.seal(AUTHORITY_SEED, ClusterSecret::generate().reveal());
        // The command is rejected if another node wins the race.
        let put = cluster.propose(ClusterCommand::PutAuthoritySeed { before, after }).await;
        put.map_err(unavailable)?;
        cluster.linearize().await.map_err(unavailable)?;
    }
    Err(rotation_in_progress())
}

fn rotation_in_progress() -> OpError {
    OpError::unavailable("the cluster's secret is being replaced", 1)
}

/// Returns each encrypted rule with the name of its secret.
pub(crate) async fn seal_header_rules(
    cluster: &ClusterGroup,
    secrets: &Secrets,
    rules: Vec<HeaderRule>,
) -> Result<BTreeMap<SealedRule, Option<String>>, OpError> {
    ensure_authority_seed(cluster, secrets).await?;
    let seed = unseal_seed(cluster, secrets).ok_or_else(rotation_in_progress)?;
    Ok(rules.iter().map(|rule| (seal_rule(&seed, rule), rule.secret_name().map(str::to_owned))).collect())
}

/// An empty list stands for every host on port 443.
fn adds_hosts(before: &[String], after: &[String]) -> bool {
    let was_allowed = |host: &String| match before.is_empty() {
        true => host.parse::<SecretHost>().is_ok_and(|host| host.port == HTTPS_PORT),
        false => before.contains(host),
    };
    after.is_empty() && !before.is_empty() || !after.iter().all(was_allowed)
}

/// Replaces the names of secrets with their IDs.
pub(crate) async fn resolve_secrets(
    cluster: &ClusterGroup,
    caller: &Caller,
    names: &AttachedSecrets<String>,
) -> Result<AttachedSecrets, OpError> {
    if names.is_empty() {
        return Ok(AttachedSecrets::default());
    }
    let lookup = || {
        cluster.read(|state| {
            let by_name: BTreeMap<&str, Uuid> =
                state.secrets_of(caller.organization_id).map(|(id, secret)| (&*secret.name, *id)).collect();
            let id_of = |name: &String| {
                by_name.get(name.as_str()).copied().ok_or_else(|| format!("there is no secret named {name:?}"))
            };
            // E2B's API stores names in lowercase.
            let id_in_rule =
                |name: &String| id_of(name).or_else(|error| id_of(&name.to_ascii_lowercase()).or(Err(error)));
            let mut ids = AttachedSecrets::default();
            for (variable, name) in &names.variables {
                let id = id_of(name)?;
                if state.secrets.get(&id).is_some_and(|secret| secret.header_rules_only) {
                    return Err(format!(
                        "{name} has no hosts, so only header rules can use it; run `atoll secret set {name} --host HOST`"
                    ));
                }
                ids.variables.insert(variable.clone(), id);
            }
            for (rule, name) in &names.header_rules {
                ids.header_rules.insert(rule.clone(), name.as_ref().map(id_in_rule).transpose()?);
            }
            Ok::<_, String>(ids)
        })
    };
    if let Ok(found) = lookup() {
        return Ok(found);
    }
    // The secret may have just been created or changed through another node.
    cluster.linearize().await.map_err(unavailable)?;
    lookup().map_err(|reason| OpError::BadRequest(format!("secrets: {reason}")))
}

/// Returns whether the secrets are old enough to have replicated to every node.
pub(crate) fn are_secrets_replicated(cluster: &ClusterGroup, attached: &AttachedSecrets) -> bool {
    let since_ms = now_ms().saturating_sub(REPLICATION_TIMEOUT.as_millis() as u64);
    let is_old = |secret: &SecretRecord| secret.created_at_ms < since_ms;
    // A rule also needs the seed, whose age is unknown.
    attached.header_rules.values().all(Option::is_some)
        && cluster.read(|state| attached.secrets().all(|id| state.secrets.get(id).is_some_and(is_old)))
}

/// Validates the outbound proxy setting. Traffic through a user's proxy bypasses the node's proxy, which
/// injects secrets.
pub(crate) fn validate_proxy(egress: &Egress, has_secrets: bool) -> Result<(), OpError> {
    match &egress.proxy {
        Some(_) if egress.policy.as_deref().is_some_and(EgressPolicy::restricts) => Err(OpError::BadRequest(
            "outboundProxyUrl cannot be used with egress rules, which apply only to direct requests".into(),
        )),
        Some(_) if has_secrets => Err(OpError::BadRequest(
            "outboundProxyUrl cannot be used with secrets, which are injected only into direct requests"
                .into(),
        )),
        _ => Ok(()),
    }
}

pub(crate) const NO_PROXY: &str =
    "the Docker runtime does not support them; use nodes with the embedded runtime";
