//! Secret injection for this node's sandboxes.
//!
//! The runner receives placeholders and the ports to intercept, and passes intercepted connections to this
//! node. The node looks up the sandbox's secrets, and `atoll_egress` substitutes their values on the way to
//! the host.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant};

use atoll_api::ids::SandboxId;
use atoll_api::runner::{Interception, RunnerSpec};
use atoll_api::secrets::{HTTPS_PORT, HeaderRule, SealedRule, SecretHost};
use atoll_certs::sandbox_authority::SandboxAuthority;
use atoll_certs::seal::ClusterSecret;
use atoll_common::secrets::Secrets;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::state::cluster::SecretRecord;
use atoll_egress::Secret;
use atoll_runtime::Incarnation;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use parking_lot::Mutex;
use tracing::error;
use uuid::Uuid;

/// How long a new sandbox waits for recently created secrets to replicate to this node. After that, missing
/// secrets are treated as deleted.
pub const REPLICATION_TIMEOUT: Duration = Duration::from_secs(5);

/// Purpose label for the sealed seed from which sandbox CAs are derived.
pub const AUTHORITY_SEED: &str = "seed of sandboxes' authorities";

/// Purpose label for sealed header rules.
const HEADER_RULE: &str = "header rule";

/// Returns the purpose label that binds a sealed key and value to their secret.
pub fn seal_purpose(secret_id: Uuid) -> String {
    format!("secret {secret_id}")
}

/// Decrypts a secret's value. Returns `None` if it was sealed with a different cluster secret.
pub fn unseal_value(
    cluster_secret: &ClusterSecret,
    secret_id: Uuid,
    secret: &SecretRecord,
) -> Option<String> {
    let key = cluster_secret.unseal(&seal_purpose(secret_id), &secret.sealed_key).ok()?;
    let key = ClusterSecret::from_bytes(key.try_into().ok()?);
    String::from_utf8(key.unseal(&seal_purpose(secret_id), &secret.sealed_value).ok()?).ok()
}

/// Decrypts the seed of the sandboxes' CAs. Returns `None` if the cluster has none yet.
pub fn unseal_seed(cluster: &ClusterGroup, secrets: &Secrets) -> Option<ClusterSecret> {
    let sealed = cluster.read(|state| state.authority_seed.clone())?;
    let seed = secrets.current().unseal(AUTHORITY_SEED, &sealed).ok()?;
    Some(ClusterSecret::from_bytes(seed.try_into().ok()?))
}

/// Encrypts a rule with the seed, because a rotation of the cluster secret cannot reseal the regions' records.
pub fn seal_rule(seed: &ClusterSecret, rule: &HeaderRule) -> SealedRule {
    SealedRule(STANDARD.encode(seed.seal(HEADER_RULE, rule.to_plaintext().as_bytes())))
}

fn unseal_rule(seed: &ClusterSecret, SealedRule(sealed): &SealedRule) -> Option<HeaderRule> {
    let plaintext = seed.unseal(HEADER_RULE, &STANDARD.decode(sealed).ok()?).ok()?;
    HeaderRule::from_plaintext(&String::from_utf8(plaintext).ok()?)
}

pub struct SandboxSecrets {
    region: RegionGroup,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    authorities: Mutex<HashMap<SandboxId, Arc<SandboxAuthority>>>,
    /// For each new sandbox with secrets, the time it began waiting for them, or `None` once it may start.
    pending: Mutex<HashMap<SandboxId, Option<Instant>>>,
}

impl SandboxSecrets {
    pub fn new(region: RegionGroup, cluster: ClusterGroup, secrets: Arc<Secrets>) -> SandboxSecrets {
        let (authorities, pending) = Default::default();
        SandboxSecrets { region, cluster, secrets, authorities, pending }
    }

    /// Adds placeholders and interception settings to `spec`, skipping deleted secrets. Returns whether the
    /// sandbox may start, which is false while it waits for secrets to replicate.
    pub(super) fn apply_to_spec(&self, sandbox_id: SandboxId, is_new: bool, spec: &mut RunnerSpec) -> bool {
        let mut ports: BTreeSet<u16> = BTreeSet::new();
        let mut is_complete = true;
        self.cluster.read(|state| {
            for secret_id in spec.secrets.header_rules.values() {
                ports.insert(HTTPS_PORT);
                is_complete &= secret_id.is_none_or(|id| state.secrets.contains_key(&id));
            }
            for (variable, secret_id) in &spec.secrets.variables {
                let Some(secret) = state.secrets.get(secret_id) else {
                    is_complete = false;
                    continue;
                };
                spec.env.insert(variable.clone(), secret.placeholder.clone());
                let hosts = hosts_of(secret);
                ports.extend(hosts.iter().map(|host| host.port));
                ports.extend(hosts.is_empty().then_some(HTTPS_PORT));
            }
        });
        if !ports.is_empty() {
            match self.authority(sandbox_id) {
                Some(authority) => {
                    let (ports, authority_pem) = (ports.into_iter().collect(), authority.certificate_pem());
                    spec.egress.interception = Some(Interception { ports, authority_pem });
                }
                None => is_complete = false,
            }
        }
        if !is_new {
            return true;
        }
        let mut pending = self.pending.lock();
        let since = pending.entry(sandbox_id).or_insert_with(|| Some(Instant::now()));
        // Once released, a sandbox is never blocked again.
        if is_complete || since.is_some_and(|since| since.elapsed() > REPLICATION_TIMEOUT) {
            *since = None;
        }
        since.is_none()
    }

    /// Returns whether any sandbox is waiting for secrets to replicate.
    pub(super) fn has_waiters(&self) -> bool {
        self.pending.lock().values().any(Option::is_some)
    }

    /// Returns the sandbox's CA, or `None` if the cluster has no CA seed yet.
    pub(super) fn authority(&self, sandbox_id: SandboxId) -> Option<Arc<SandboxAuthority>> {
        let mut authorities = self.authorities.lock();
        if let Some(authority) = authorities.get(&sandbox_id) {
            return Some(authority.clone());
        }
        let seed = unseal_seed(&self.cluster, &self.secrets)?;
        let authority = Arc::new(SandboxAuthority::derive(&seed, sandbox_id));
        authorities.insert(sandbox_id, authority.clone());
        Some(authority)
    }

    /// Drops the cached state of sandboxes that are no longer on this node.
    pub(super) fn retain(&self, is_local: impl Fn(&SandboxId) -> bool) {
        self.authorities.lock().retain(|id, _| is_local(id));
        self.pending.lock().retain(|id, _| is_local(id));
    }

    /// Decrypts the sandbox's secrets. A superseded incarnation has none.
    pub(super) fn unseal(&self, Incarnation { sandbox_id, generation }: Incarnation) -> Vec<Secret> {
        let SandboxSecrets { region, cluster, secrets, .. } = self;
        let attached = region.read(|state| {
            let record = state.sandboxes.get(&sandbox_id)?;
            (record.placement.generation == generation)
                .then(|| (record.organization_id, record.spec.secrets.clone()))
        });
        let Some((organization_id, attached)) = attached else { return Vec::new() };
        let key = secrets.current();
        let unseal = |id: Uuid, rule: Option<HeaderRule>| {
            let record = cluster.read(|state| state.secrets.get(&id).cloned());
            let record = record.filter(|secret| secret.organization_id == organization_id)?;
            let Some(value) = unseal_value(&key, id, &record) else {
                error!(secret = record.name, "cannot decrypt a secret; set its value again");
                return None;
            };
            let hosts = hosts_of(&record);
            // An empty list allows every host, so an entry that cannot be parsed must not be skipped.
            (hosts.len() == record.hosts.len()).then_some(Secret {
                placeholder: record.placeholder,
                value,
                hosts,
                everywhere: record.everywhere,
                rule,
            })
        };
        // Several variables may hold the same placeholder.
        let ids: BTreeSet<Uuid> = attached.variables.into_values().collect();
        let rules = attached.header_rules.into_iter().filter_map(|(sealed, id)| {
            let Some(rule) = unseal_seed(cluster, secrets).and_then(|seed| unseal_rule(&seed, &sealed))
            else {
                error!(%sandbox_id, "cannot decrypt a header rule; set the network rules again");
                return None;
            };
            match id {
                Some(id) => unseal(id, Some(rule)),
                None => Some(Secret::literal(rule)),
            }
        });
        ids.into_iter().filter_map(|id| unseal(id, None)).chain(rules).collect()
    }
}

/// Parses the secret's hosts, which were validated when it was created.
fn hosts_of(secret: &SecretRecord) -> Vec<SecretHost> {
    secret.hosts.iter().filter_map(|host| host.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_header_rule_is_readable_only_with_the_seed() {
        let rule = HeaderRule::new("a.org".parse().unwrap(), "X-Key", "Bearer hush-hush").unwrap();
        let seed = ClusterSecret::generate();

        let sealed = seal_rule(&seed, &rule);

        assert!(!String::from_utf8_lossy(&STANDARD.decode(&sealed.0).unwrap()).contains("hush-hush"));
        assert_eq!(unseal_rule(&seed, &sealed), Some(rule));
        assert_eq!(unseal_rule(&ClusterSecret::generate(), &sealed), None);
    }
}
