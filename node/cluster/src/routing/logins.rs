//! Authenticates users through the cluster's OpenID Connect provider. The first login creates a user and a
//! personal organization.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, UserId};
use atoll_api::tokens::Login;
use atoll_common::clock::now_ms;
use atoll_common::config::LoginConfig;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterOutcome, ClusterState, OrganizationRecord, UserRecord,
};
use atoll_mesh::dial::DirectoryError;
use atoll_oidc::{LoginError, Person, Provider};
use atoll_ops::callers::LOGIN_NAME;
use reqwest::redirect::Policy;
use sha2::{Digest, Sha256};
use tokio::sync::Mutex;
use tracing::info;
use uuid::Uuid;

const CONNECTED_WITHIN: Duration = Duration::from_secs(3);
const NAME_CHARS_MAX: usize = 255;

pub struct Logins {
    provider: Provider,
    /// Allowed email domains. If empty, all users of the provider are allowed.
    domains: Vec<String>,
    cluster: ClusterGroup,
    /// Serializes user updates, because a new user's first requests often arrive concurrently.
    noting: Mutex<()>,
}

impl Logins {
    pub fn new(config: &LoginConfig, cluster: ClusterGroup) -> Result<Logins> {
        let http = reqwest::Client::builder().connect_timeout(CONNECTED_WITHIN).redirect(Policy::none());
        let http = http.build().context("set up TLS")?;
        let audiences = config.audiences.iter().chain([&config.client_id]).cloned();
        let provider = Provider::new(&config.issuer, audiences, http);
        let provider = provider.map_err(|error| anyhow!("[login] issuer: {error}"))?;
        let domains = config.domains.iter().map(|domain| domain.to_lowercase()).collect();
        Ok(Logins { provider, domains, cluster, noting: Mutex::default() })
    }

    pub async fn caller(&self, login: &Login) -> Result<Caller, DirectoryError> {
        let person = self.provider.identify(login.reveal()).await.map_err(refused)?;
        let user_id = UserId(derived(&[self.provider.issuer(), &person.subject]));
        self.note(user_id, &person).await?;
        // The allowed domains may have changed since the user's first login.
        if let Some(user) = self.cluster.read(|state| state.users.get(&user_id).cloned()) {
            self.may_come(&user)?;
        }
        let caller = || self.cluster.read(|state| caller(state, user_id, login.organization));
        if let Some(caller) = caller() {
            return Ok(caller);
        }
        // The user may have just joined through another node.
        self.cluster.linearize().await.map_err(|error| DirectoryError::Unreachable(error.to_string()))?;
        caller().ok_or_else(|| {
            let asked = login.organization.map(|id| id.to_string()).unwrap_or_default();
            DirectoryError::Forbidden(format!("you are not a member of organization {asked}"))
        })
    }

    async fn note(&self, user_id: UserId, person: &Person) -> Result<(), DirectoryError> {
        let news = || self.cluster.read(|state| news_of(state.users.get(&user_id), person));
        if news().is_none() {
            return Ok(());
        }
        let _turn = self.noting.lock().await;
        self.cluster.linearize().await.map_err(|error| DirectoryError::Unreachable(error.to_string()))?;
        let Some(mut user) = news() else { return Ok(()) };
        self.may_come(&user)?;
        let unavailable = |error: &dyn std::fmt::Display| DirectoryError::Unreachable(error.to_string());
        self.cluster
            .require(Feature::Members, "does not support logins")
            .map_err(|error| unavailable(&error))?;
        let personal = OrganizationId(derived(&["personal", &user_id.to_string()]));
        user.personal = user.personal.or(Some(personal));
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

    fn may_come(&self, user: &UserRecord) -> Result<(), DirectoryError> {
        let domain = user.email.rsplit_once('@').map(|(_, domain)| domain).filter(|_| user.email_verified);
        let is_theirs = domain.is_some_and(|domain| self.domains.iter().any(|allowed| allowed == domain));
        if self.domains.is_empty() || is_theirs {
            return Ok(());
        }
        let domains = self.domains.join(", ");
        Err(DirectoryError::Forbidden(format!("only users with an email address in {domains} may log in")))
    }
}

/// Returns the updated user record, or `None` if nothing changed. Only tokens with an email address update an
/// existing user, because other tokens carry fewer or different claims.
fn news_of(known: Option<&UserRecord>, person: &Person) -> Option<UserRecord> {
    if known.is_some() && person.email.is_none() {
        return None;
    }
    let short =
        |text: &str| text.chars().filter(|c| !c.is_control()).take(NAME_CHARS_MAX).collect::<String>();
    let email = person.email.as_deref().map(|email| short(&email.to_lowercase()));
    let user = match known {
        Some(known) => UserRecord {
            name: person.name.as_deref().map_or_else(|| known.name.clone(), short),
            email: email.clone().unwrap_or_else(|| known.email.clone()),
            email_verified: email.map_or(known.email_verified, |_| person.email_verified),
            ..known.clone()
        },
        None => UserRecord {
            name: short(person.name.as_deref().or(person.email.as_deref()).unwrap_or(&person.subject)),
            email: email.unwrap_or_default(),
            email_verified: person.email_verified,
            created_at_ms: now_ms(),
            personal: None,
        },
    };
    (known != Some(&user)).then_some(user)
}

/// Builds the caller for the requested organization, defaulting to the user's personal organization and then
/// to any membership. A user with no membership can still accept invitations.
fn caller(state: &ClusterState, user_id: UserId, asked: Option<OrganizationId>) -> Option<Caller> {
    let user = state.users.get(&user_id)?;
    let is_member = |id: &OrganizationId| state.member_permissions(*id, user_id).is_some();
    let organization_id = match asked {
        Some(asked) => Some(Some(asked).filter(is_member)?),
        None => user.personal.filter(is_member).or_else(|| state.memberships(user_id).next()),
    };
    let permissions = match organization_id {
        Some(organization_id) => state.member_permissions(organization_id, user_id)?,
        None => Some(BTreeSet::new()),
    };
    Some(Caller {
        organization_id: organization_id.unwrap_or(OrganizationId(Uuid::nil())),
        user_id,
        key_name: format!("{LOGIN_NAME}{}", user.name),
        permissions,
    })
}

/// Derives a deterministic UUID, so that concurrent first logins on different nodes create the same user.
pub fn derived(parts: &[&str]) -> Uuid {
    let mut digest = Sha256::new();
    for part in parts {
        digest.update((part.len() as u64).to_be_bytes());
        digest.update(part.as_bytes());
    }
    let mut bytes = [0; 16];
    bytes.copy_from_slice(&digest.finalize()[..16]);
    uuid::Builder::from_custom_bytes(bytes).into_uuid()
}

fn refused(error: LoginError) -> DirectoryError {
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

    fn person(name: Option<&str>, email: Option<&str>) -> Person {
        let text = |text: Option<&str>| text.map(str::to_owned);
        Person {
            subject: "s-1".into(),
            name: text(name),
            email: text(email),
            email_verified: email.is_some(),
        }
    }

    #[test]
    fn a_token_that_says_less_changes_nothing() {
        let ada = news_of(None, &person(Some("Ada\n"), Some("Ada@Example.org"))).unwrap();
        assert_eq!((ada.name.as_str(), ada.email.as_str()), ("Ada", "ada@example.org"));

        assert_eq!(news_of(Some(&ada), &person(None, None)), None);
        assert_eq!(news_of(Some(&ada), &person(Some("Ada"), Some("ada@example.org"))), None);
        assert_eq!(news_of(Some(&ada), &person(Some("ada-1"), None)), None);
        let renamed = news_of(Some(&ada), &person(Some("Ada L."), Some("ada@example.org"))).unwrap();
        assert_eq!(renamed, UserRecord { name: "Ada L.".into(), ..ada });
        assert_eq!(news_of(None, &person(None, None)).unwrap().name, "s-1");
    }

    #[test]
    fn ids_are_derived_from_all_of_what_names_somebody() {
        assert_eq!(derived(&["a", "bc"]), derived(&["a", "bc"]));
        assert_ne!(derived(&["a", "bc"]), derived(&["ab", "c"]));
    }
}
