//! Authentication. A handler that takes a [`Requester`] runs only with a valid API key, a valid login, or a
//! sandbox token that grants the operation.

use std::time::Instant;

use atoll_api::access::Caller;
use atoll_api::ids::{OrganizationId, RequestId};
use atoll_api::sandbox_token::SandboxToken;
use atoll_api::tokens::{ApiKey, Login, TokenHash};
use atoll_ops::Ask;
use atoll_ops::callers::only_pushes;
use axum::extract::{FromRequestParts, MatchedPath, RawPathParams};
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http::request::Parts;

use super::base_url::BaseUrl;
use super::errors::ApiError;
use super::middleware::Framed;
use super::vocabulary::Vocabulary;
use super::{permissions, sandbox_token, throttle};
use crate::RestState;
use crate::v1::audit::Deed;

const ORGANIZATION_HEADER: &str = "x-daytona-organization-id";

pub(crate) struct Requester {
    pub(crate) caller: Caller,
    /// `None` for a sandbox token or a login.
    key: Option<ApiKey>,
    pub(crate) base_url: BaseUrl,
    pub(crate) vocabulary: Vocabulary,
    request_id: RequestId,
    state: RestState,
}

impl Requester {
    /// Limits the expiry time of a derived credential to that of the request's API key.
    pub(crate) fn cap_expiry(&self, expires_at_ms: u64) -> u64 {
        let key = self.key_hash().and_then(|hash| self.state.facts.api_key(hash));
        expires_at_ms.min(key.and_then(|key| key.expires_at_ms).unwrap_or(u64::MAX))
    }

    pub(crate) async fn ask<A: Ask>(&self, op: A) -> Result<A::Answer, ApiError> {
        let answer = self.state.control.perform(&self.caller, &self.request_id, op.into()).await?;
        Ok(A::read(answer)?)
    }

    pub(crate) fn key_hash(&self) -> Option<TokenHash> {
        self.key.as_ref().map(ApiKey::hash)
    }
}

impl FromRequestParts<RestState> for Requester {
    type Rejection = ApiError;

    /// An API key determines the organization, and `X-Daytona-Organization-ID` is ignored because SDKs misuse
    /// it (Python's `revoke_ssh_access` sends the token in it). A logged-in user selects the organization
    /// with that header or the path.
    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        let Framed { request_id, base_url, deed: deed_slot, standings } = framed(parts)?;
        let named = RawPathParams::from_request_parts(parts, state).await.ok();
        let bearer = bearer(&parts.headers)?;
        let route = parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str);
        let (caller, key) = match bearer.parse::<SandboxToken>() {
            Ok(token) => {
                let sandbox = named.iter().flatten().next().map_or("", |(_, value)| value);
                (sandbox_token::caller(state, &token, &parts.method, route, sandbox).await?, None)
            }
            Err(_) => {
                let of_path = named.iter().flatten().find(|(name, _)| *name == "organizationId");
                // Ignore the header on these routes, so a user who left the selected organization can still
                // list the others.
                const ABOUT_ALL: [&str; 3] = ["/api/organizations", "/api/users", "/api/invitations"];
                let asks_about_all = ABOUT_ALL.iter().any(|all| route.starts_with(all));
                let of_header = parts.headers.get(ORGANIZATION_HEADER).filter(|_| !asks_about_all);
                let of_header = of_header.and_then(|value| value.to_str().ok());
                let shown = Shown::parse(bearer, of_path.map(|(_, value)| value).or(of_header))?;
                (caller(state, &shown).await?, shown.key())
            }
        };
        let named: Vec<(&str, &str)> = named.iter().flatten().collect();
        let user = state.facts.user(caller.user_id);
        if let Some(deed) = Deed::new(&caller, user.as_ref(), key.as_ref(), &parts.method, route, &named) {
            let _ = deed_slot.set(deed);
        }
        permissions::check(&caller, &parts.method, route)?;
        let counted = state.throttle.count(caller.organization_id, &parts.method, route, Instant::now());
        let judged = throttle::judge(&counted);
        let _ = standings.set(counted);
        judged?;
        let vocabulary = Vocabulary::of(&parts.headers);
        Ok(Requester { caller, key, base_url, vocabulary, request_id, state: state.clone() })
    }
}

/// An extractor for optional authentication. An invalid credential is rejected, not ignored.
pub(crate) struct Anybody(pub(crate) Requester);

impl FromRequestParts<RestState> for Anybody {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        match parts.headers.contains_key(AUTHORIZATION) {
            true => Requester::from_request_parts(parts, state).await.map(Anybody),
            false => {
                Stranger::from_request_parts(parts, state).await.map(|Stranger(requester)| Anybody(requester))
            }
        }
    }
}

/// An extractor that ignores any credential.
pub(crate) struct Stranger(pub(crate) Requester);

impl FromRequestParts<RestState> for Stranger {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        let Framed { request_id, base_url, .. } = framed(parts)?;
        let (caller, vocabulary) = (Caller::nobody(), Vocabulary::of(&parts.headers));
        Ok(Stranger(Requester { caller, key: None, base_url, vocabulary, request_id, state: state.clone() }))
    }
}

/// A bearer credential other than a sandbox token.
#[derive(Clone)]
pub(crate) enum Shown {
    Key(ApiKey),
    Login(Login),
}

impl Shown {
    pub(crate) fn parse(token: &str, organization: Option<&str>) -> Result<Shown, ApiError> {
        if let Ok(key) = token.parse() {
            return Ok(Shown::Key(key));
        }
        let organization = organization.filter(|id| !id.is_empty()).map(|id| id.parse().map(OrganizationId));
        let unknown = |_| ApiError::Invalid(format!("{ORGANIZATION_HEADER} must be an organization's id"));
        let mut login = Login::parse(token, None)
            .ok_or(ApiError::Unauthorized("the API key is malformed: expected dtn_ and 64 hex digits"))?;
        login.organization = organization.transpose().map_err(unknown)?.or(login.organization);
        Ok(Shown::Login(login))
    }

    fn key(self) -> Option<ApiKey> {
        match self {
            Shown::Key(key) => Some(key),
            Shown::Login(_) => None,
        }
    }
}

/// The address that the client used, for handlers without authentication.
pub(crate) struct Through(pub(crate) BaseUrl);

impl FromRequestParts<RestState> for Through {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &RestState) -> Result<Self, ApiError> {
        Ok(Through(framed(parts)?.base_url))
    }
}

fn framed(parts: &Parts) -> Result<Framed, ApiError> {
    let framed = parts.extensions.get::<Framed>().cloned();
    framed.ok_or_else(|| ApiError::Bug("a handler ran without the request middleware".to_owned()))
}

fn bearer(headers: &HeaderMap) -> Result<&str, ApiError> {
    let Some(value) = headers.get(AUTHORIZATION) else {
        return Err(ApiError::Unauthorized("an API key is required: Authorization: Bearer dtn_…"));
    };
    value
        .to_str()
        .ok()
        .and_then(|text| text.split_once(' '))
        .filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"))
        .map(|(_, token)| token.trim())
        .ok_or(ApiError::Unauthorized("the Authorization header must be: Bearer dtn_…"))
}

pub(crate) async fn caller(state: &RestState, shown: &Shown) -> Result<Caller, ApiError> {
    let caller = match shown {
        Shown::Key(key) => state.directory.api_key(key).await?,
        Shown::Login(login) => state.directory.login(login).await?,
    };
    match only_pushes(&caller) {
        true => Err(ApiError::Forbidden("this credential is for pushing images only: use an API key")),
        false => Ok(caller),
    }
}
