//! Authenticates users through the cluster's OpenID Connect provider. The first login creates a user, who
//! gets a personal organization if the configured domains admit them. Without domains, a user needs an invitation.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, anyhow, ensure};
use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::tokens::Login;
use atoll_common::clock::now_ms;
use atoll_common::config::LoginConfig;
use atoll_common::config::stored::LOGIN_SECRET;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterOutcome, ClusterState, OrganizationRecord, UserRecord,
};
use atoll_mesh::dial::DirectoryError;
use atoll_oidc::{Client, LoginError, Provider, UserIdentity};
use atoll_ops::callers::LOGIN_NAME_PREFIX;
use reqwest::redirect::Policy;
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;
use tracing::info;
use uuid::Uuid;

use crate::settings::EffectiveSettings;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_NAME_CHARS: usize = 255;
/// Admits all users of the provider, with or without an email address.
const ANY_DOMAIN: &str = "*";

pub struct Logins {
    provider: Provider,
    client: Arc<Client>,
    /// See [`LoginConfig::trust_email`].
    trust_email: bool,
    /// Allowed email domains. If empty, only invited and existing users are allowed.
    domains: Vec<String>,
    cluster: ClusterGroup,
    /// Serializes user updates, because a new user's first requests often arrive concurrently.
    upsert_lock: Mutex<()>,
}

impl Logins {
    /// Returns `None` if no identity provider is configured.
    pub fn configured(settings: &EffectiveSettings, cluster: &ClusterGroup) -> Result<Option<Logins>> {
        let secret = settings.stored.get(LOGIN_SECRET);
        settings.config.login.as_ref().map(|login| Logins::new(login, secret, cluster.clone())).transpose()
    }

    fn new(config: &LoginConfig, stored_secret: Option<&str>, cluster: ClusterGroup) -> Result<Logins> {
        let http = reqwest::Client::builder().connect_timeout(CONNECT_TIMEOUT).redirect(Policy::none());
        let http = http.build().context("set up TLS")?;
        let audiences = config.audiences.iter().chain([&config.client_id]).cloned();
        let provider = Provider::new(&config.issuer, audiences, http);
        let provider = provider.map_err(|error| anyhow!("[login] issuer: {error}"))?;
        let domains = config.domains.iter().map(|domain| domain.to_lowercase()).collect();
        let secret = config.client_secret_file.as_deref().map(read_secret).transpose();
        let secret = secret.context("[login] client_secret_file")?.or(stored_secret.map(str::to_owned));
        let client = Arc::new(Client::new(&provider, config.client_id.clone(), secret));
        Ok(Logins {
            provider,
            client,
            trust_email: config.trust_email,
            domains,
            cluster,
            upsert_lock: Mutex::default(),
        })
    }

    pub fn client(&self) -> Arc<Client> {
        self.client.clone()
    }

    pub async fn caller(&self, login: &Login) -> Result<Caller, DirectoryError> {
        let mut person = self.provider.identify(login.reveal()).await.map_err(map_login_error)?;
        if self.trust_email && person.email.is_some() {
            person.email_verified.get_or_insert(true);
        }
        let user_id = UserId(derive_id(&[self.provider.issuer(), &person.subject]));
        self.upsert_user(user_id, &person).await?;
        // The user may have lost their admission since the first login.
        let admit = || {
            self.cluster.read(|state| match state.users.get(&user_id) {
                Some(user) => self.admit(state, user_id, user, &person),
                None => Ok(()),
            })
        };
        let caller = || self.cluster.read(|state| caller(state, user_id, login.organization));
        if let (Ok(()), Some(caller)) = (admit(), caller()) {
            return Ok(caller);
        }
        // The user may have just been invited, or have joined, through another node.
        self.cluster.linearize().await.map_err(|error| DirectoryError::Unreachable(error.to_string()))?;
        admit()?;
        caller().ok_or_else(|| {
            let requested = login.organization.map(|id| id.to_string()).unwrap_or_default();
            DirectoryError::Forbidden(format!("you are not a member of organization {requested}"))
        })
    }

    async fn upsert_user(&self, user_id: UserId, person: &UserIdentity) -> Result<(), DirectoryError> {
        let pending_update = || self.cluster.read(|state| updated_user(state.users.get(&user_id), person));
        if pending_update().is_none() {
            return Ok(());
        }
        let _guard = self.upsert_lock.lock().await;
        self.cluster.linearize().await.map_err(|error| DirectoryError::Unreachable(error.to_string()))?;
        let Some(mut user) = pending_update() else { return Ok(()) };
        self.cluster.read(|state| self.admit(state, user_id, &user, person))?;
        let unavailable = |error: &dyn std::fmt::Display| DirectoryError::Unreachable(error.to_string());
        let personal = OrganizationId(derive_id(&["personal", &user_id.to_string()]));
        // Any owner can invite, so an invitation must not bring an organization with a quota of its own.
        if !self.domains.is_empty() || !self.cluster.is_upgraded() {
            user.personal = user.personal.or(Some(personal));
        }
        let organization = OrganizationRecord {
            name: user.name.clone(),
            created_by: user_id,
            created_at_ms: user.created_at_ms,
            default_region: None,
            suspension: None,
            default_queue_minutes: None,
            settings: Default::default(),
        };
        let command =
            ClusterCommand::LogIn { user_id, user: Box::new(user), organization: Box::new(organization) };
        match self.cluster.propose(command).await.map_err(|error| unavailable(&error))? {
            ClusterOutcome::Applied => info!(%user_id, "user record updated"),
            ClusterOutcome::Rejected(rejection) => {
                return Err(DirectoryError::Forbidden(rejection.to_string()));
            }
        }
        self.cluster.linearize().await.map_err(|error| unavailable(&error))
    }

    fn admit(
        &self,
        state: &ClusterState,
        user_id: UserId,
        user: &UserRecord,
        person: &UserIdentity,
    ) -> Result<(), DirectoryError> {
        let is_open = self.domains.iter().any(|allowed| allowed == ANY_DOMAIN);
        if is_open || self.domains.is_empty() && state.memberships(user_id).next().is_some() {
            return Ok(());
        }
        let domain = user.email.rsplit_once('@').map(|(_, domain)| domain);
        let is_listed = domain.is_some_and(|domain| match self.domains.is_empty() {
            true => is_expected(state, &user.email),
            false => self.domains.iter().any(|allowed| allowed == domain),
        });
        if is_listed && user.email_verified {
            return Ok(());
        }
        let email = &user.email;
        Err(DirectoryError::Forbidden(match (is_listed, person.email_verified) {
            (true, None) => format!(
                "the token for {email} has no email_verified claim; the operator must add the claim at the \
                 identity provider, or set login.trust_email"
            ),
            (true, Some(_)) => format!("{email} is not verified; verify it at the identity provider"),
            (false, _) if email.is_empty() => {
                "the token has no email claim; the operator must add the claim at the identity provider"
                    .to_owned()
            }
            (false, _) if self.domains.is_empty() => {
                format!(
                    "{email} has no invitation; ask an owner for one, or the operator to set login.domains"
                )
            }
            (false, _) => {
                format!("only users with an email address in {} may log in", self.domains.join(", "))
            }
        }))
    }
}

/// Returns whether the address has an invitation to accept, or a member's account to link.
fn is_expected(state: &ClusterState, email: &str) -> bool {
    let now_ms = now_ms();
    state.invitations.values().any(|it| it.email == email && now_ms < it.expires_at_ms)
        || state.users.iter().any(|(id, it)| it.email == email && state.memberships(*id).next().is_some())
}

fn read_secret(path: &Path) -> Result<String> {
    let secret = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    ensure!(!secret.trim().is_empty(), "{} is empty", path.display());
    Ok(secret.trim().to_owned())
}

/// Returns the updated user record, or `None` if nothing changed. Only tokens with an email address update an
/// existing user, because other tokens carry fewer or different claims.
fn updated_user(existing: Option<&UserRecord>, person: &UserIdentity) -> Option<UserRecord> {
    if existing.is_some() && person.email.is_none() {
        return None;
    }
    let sanitize =
        |text: &str| text.chars().filter(|c| !c.is_control()).take(MAX_NAME_CHARS).collect::<String>();
    let email = person.email.as_deref().map(|email| sanitize(&email.to_lowercase()));
    let email_verified = person.email_verified == Some(true);
    let user = match existing {
        Some(existing) => UserRecord {
            name: person.name.as_deref().map_or_else(|| existing.name.clone(), sanitize),
            email: email.clone().unwrap_or_else(|| existing.email.clone()),
            email_verified: email.map_or(existing.email_verified, |_| email_verified),
            ..existing.clone()
        },
        None => UserRecord {
            name: sanitize(person.name.as_deref().or(person.email.as_deref()).unwrap_or(&person.subject)),
            email: email.unwrap_or_default(),
            email_verified,
            created_at_ms: now_ms(),
            personal: None,
        },
    };
    (existing != Some(&user)).then_some(user)
}

/// Builds the caller for the requested organization, defaulting to the user's personal organization and then
/// to any membership. A user with no membership can still accept invitations.
fn caller(state: &ClusterState, user_id: UserId, requested: Option<OrganizationId>) -> Option<Caller> {
    let user = state.users.get(&user_id)?;
    let is_member = |id: &OrganizationId| state.member_permissions(*id, user_id).is_some();
    let organization_id = match requested {
        Some(requested) => Some(Some(requested).filter(is_member)?),
        None => user.personal.filter(is_member).or_else(|| state.memberships(user_id).next()),
    };
    let permissions = match organization_id {
        Some(organization_id) => state.member_permissions(organization_id, user_id)?,
        None => Some(BTreeSet::new()),
    };
    Some(Caller {
        organization_id: organization_id.unwrap_or(OrganizationId(Uuid::nil())),
        user_id,
        key_name: format!("{LOGIN_NAME_PREFIX}{}", user.name),
        permissions,
    })
}

/// Derives a deterministic UUID, so that concurrent first logins on different nodes create the same user.
pub fn derive_id(parts: &[&str]) -> Uuid {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part.as_bytes());
    }
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.finalize()[..16]);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

fn map_login_error(error: LoginError) -> DirectoryError {
    match error {
        LoginError::Unreachable(_) => DirectoryError::Unreachable(error.to_string()),
        LoginError::Foreign { .. } | LoginError::Expired | LoginError::Invalid(_) => {
            DirectoryError::Refused(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn person(name: Option<&str>, email: Option<&str>) -> UserIdentity {
        let text = |text: Option<&str>| text.map(str::to_owned);
        UserIdentity {
            subject: "s-1".into(),
            name: text(name),
            email: text(email),
            email_verified: Some(email.is_some()),
        }
    }

    #[test]
    fn token_without_email_does_not_update_user() {
        let ada = updated_user(None, &person(Some("Ada\n"), Some("Ada@Example.org"))).unwrap();
        assert_eq!((ada.name.as_str(), ada.email.as_str()), ("Ada", "ada@example.org"));

        assert_eq!(updated_user(Some(&ada), &person(None, None)), None);
        assert_eq!(updated_user(Some(&ada), &person(Some("Ada"), Some("ada@example.org"))), None);
        assert_eq!(updated_user(Some(&ada), &person(Some("ada-1"), None)), None);
        let renamed = updated_user(Some(&ada), &person(Some("Ada L."), Some("ada@example.org"))).unwrap();
        assert_eq!(renamed, UserRecord { name: "Ada L.".into(), ..ada });
        assert_eq!(updated_user(None, &person(None, None)).unwrap().name, "s-1");
    }

    #[test]
    fn derived_id_is_deterministic_and_unambiguous() {
        assert_eq!(derive_id(&["a", "bc"]), derive_id(&["a", "bc"]));
        assert_ne!(derive_id(&["a", "bc"]), derive_id(&["ab", "c"]));
    }
}
