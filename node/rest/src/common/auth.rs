//! Authentication. A handler that takes a [`Requester`] runs only with a valid API key, a valid login, or a
//! sandbox token that grants the operation.

use std::sync::Arc;
use std::time::Instant;

use atoll_api::access::{Caller, Issuer};
use atoll_api::ids::{OrganizationId, RequestId};
use atoll_api::sandbox_token::SandboxToken;
use atoll_api::tokens::{ApiKey, Login, TokenHash};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::ApiKeyRecord;
use atoll_ops::callers::{is_local_admin, is_push_credential};
use atoll_ops::{Op, OpError, OpResponse, TypedOp, suspension};
use atoll_store::s3::CredentialLimits;
use axum::extract::{FromRequestParts, MatchedPath, RawPathParams};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use http::request::Parts;

use super::base_url::BaseUrl;
use super::errors::ApiError;
use super::middleware::RequestContext;
use super::sdk_compat::SdkCompat;
use super::warnings::Warnings;
use super::{cold_starts, label_typos, memory_size, permissions, sandbox_token, throttle, volume_locks};
use crate::RestState;
use crate::adapter::PolicyRoute;
use crate::v1::tenancy::audit::PendingAudit;

const ORGANIZATION_HEADER: &str = "x-daytona-organization-id";

pub struct Requester {
    pub caller: Caller,
    /// `None` for a sandbox token or a login.
    key: Option<ApiKey>,
    pub base_url: BaseUrl,
    pub(crate) compat: SdkCompat,
    request_id: RequestId,
    pub(super) state: RestState,
    warnings: Arc<Warnings>,
}

impl Requester {
    /// Limits the expiry time of a derived credential to that of the request's API key.
    pub(crate) fn cap_expiry(&self, expires_at_ms: u64) -> u64 {
        expires_at_ms.min(self.key_expiry_ms().unwrap_or(u64::MAX))
    }

    /// Returns the issuer to record in an event ticket or upload credentials. `None` if some node would not accept it,
    /// or for root on a node, which is not a member.
    pub(crate) fn issuer(&self) -> Option<Issuer> {
        (self.state.directory.is_upgraded() && !is_local_admin(&self.caller))
            .then(|| self.caller.issuer(self.key_hash()))
    }

    pub fn upload_limits(&self) -> CredentialLimits {
        CredentialLimits { not_after_ms: self.key_expiry_ms(), requester: self.issuer() }
    }

    pub fn key_expiry_ms(&self) -> Option<u64> {
        self.key_record()?.expires_at_ms
    }

    pub(crate) fn key_record(&self) -> Option<ApiKeyRecord> {
        self.state.facts.api_key(self.key_hash()?)
    }

    pub async fn perform<A: TypedOp>(&self, op: A) -> Result<A::Response, ApiError> {
        Ok(A::read(self.perform_checked(op.into()).await?)?)
    }

    /// Applies the checks that all APIs share. The future is boxed because a check may perform an operation.
    fn perform_checked(&self, mut op: Op) -> BoxFuture<'_, Result<OpResponse, ApiError>> {
        Box::pin(async move {
            label_typos::check(self, &op).await?;
            if self.base_url.is_cluster_wide() {
                self.state.control.set_stable_target(&self.caller, &mut op);
            }
            let sets_memory = memory_size::is_set_by(&op);
            let may_cold_start = cold_starts::may_follow(&op);
            let response = self.state.control.perform(&self.caller, &self.request_id, op).await?;
            if let OpResponse::Sandbox(view) = &response
                && let Some(pending) = &view.pending_uploads
            {
                self.warn(pending.clone());
            }
            if sets_memory {
                memory_size::check(self, &response).await;
            }
            if may_cold_start {
                cold_starts::check(self, &response);
            }
            volume_locks::check(self, &response);
            Ok(response)
        })
    }

    /// Checks that the organization may upload build contexts, which does not take an operation.
    pub fn authorize_upload(&self) -> Result<(), ApiError> {
        let organizations = self.state.facts.organizations(&self.caller);
        let own = organizations.iter().find(|(id, _)| *id == self.caller.organization_id);
        match own.and_then(|(_, organization)| suspension::denial(organization, now_ms())) {
            Some(message) => Err(OpError::Forbidden(message).into()),
            None => Ok(()),
        }
    }

    /// Adds a warning to the response.
    pub(crate) fn warn(&self, text: String) {
        self.warnings.add(text);
    }

    pub fn key_hash(&self) -> Option<TokenHash> {
        self.key.as_ref().map(ApiKey::hash)
    }
}

impl FromRequestParts<RestState> for Requester {
    type Rejection = ApiError;

    /// An API key determines the organization, and `X-Daytona-Organization-ID` is ignored because SDKs misuse
    /// it (Python's `revoke_ssh_access` sends the token in it). A logged-in user selects the organization
    /// with that header or the path.
    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        let RequestContext { request_id, base_url, audit_slot, rate_limits, warnings } =
            request_context(parts)?;
        let path_params = RawPathParams::from_request_parts(parts, state).await.ok();
        let bearer = bearer(&parts.headers)?;
        let (method, route) = match parts.extensions.get::<PolicyRoute>() {
            Some(PolicyRoute(method, route)) => (method, *route),
            None => (&parts.method, parts.extensions.get::<MatchedPath>().map_or("", MatchedPath::as_str)),
        };
        let (caller, key) = match bearer.parse::<SandboxToken>() {
            Ok(token) => {
                let sandbox = path_params.iter().flatten().next().map_or("", |(_, value)| value);
                (sandbox_token::authenticate(state, &token, method, route, sandbox).await?, None)
            }
            Err(_) => {
                let from_path = path_params.iter().flatten().find(|(name, _)| *name == "organizationId");
                // Ignore the header on these routes, so a user who left the selected organization can still
                // list the others.
                const USER_SCOPED_ROUTES: [&str; 3] =
                    ["/api/organizations", "/api/users", "/api/invitations"];
                let is_user_scoped = USER_SCOPED_ROUTES.iter().any(|prefix| route.starts_with(prefix));
                let from_header = parts.headers.get(ORGANIZATION_HEADER).filter(|_| !is_user_scoped);
                let from_header = from_header.and_then(|value| value.to_str().ok());
                let credential =
                    BearerCredential::parse(bearer, from_path.map(|(_, value)| value).or(from_header))?;
                (authenticate(state, &credential).await?, credential.key())
            }
        };
        let path_params: Vec<(&str, &str)> = path_params.iter().flatten().collect();
        let user = state.facts.user(caller.user_id);
        if let Some(audit_event) =
            PendingAudit::new(&caller, user.as_ref(), key.as_ref(), method, route, &path_params)
        {
            let _ = audit_slot.set(audit_event);
        }
        permissions::check(&caller, method, route)?;
        let statuses = state.throttle.count(caller.organization_id, method, route, Instant::now());
        let limit_result = throttle::check(&statuses);
        let _ = rate_limits.set(statuses);
        limit_result?;
        let compat = SdkCompat::from_headers(&parts.headers);
        Ok(Requester { caller, key, base_url, compat, request_id, state: state.clone(), warnings })
    }
}

/// An extractor for optional authentication. An invalid credential is rejected, not ignored.
pub(crate) struct OptionalAuth(pub(crate) Requester);

impl FromRequestParts<RestState> for OptionalAuth {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        match parts.headers.contains_key(AUTHORIZATION) {
            true => Requester::from_request_parts(parts, state).await.map(OptionalAuth),
            false => Unauthenticated::from_request_parts(parts, state)
                .await
                .map(|Unauthenticated(requester)| OptionalAuth(requester)),
        }
    }
}

/// An extractor that ignores any credential.
pub(crate) struct Unauthenticated(pub(crate) Requester);

impl FromRequestParts<RestState> for Unauthenticated {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, state: &RestState) -> Result<Self, ApiError> {
        let RequestContext { request_id, base_url, warnings, .. } = request_context(parts)?;
        let (caller, compat) = (Caller::anonymous(), SdkCompat::from_headers(&parts.headers));
        Ok(Unauthenticated(Requester {
            caller,
            key: None,
            base_url,
            compat,
            request_id,
            state: state.clone(),
            warnings,
        }))
    }
}

/// A bearer credential other than a sandbox token.
#[derive(Clone)]
pub(crate) enum BearerCredential {
    Key(ApiKey),
    Login(Login),
}

impl BearerCredential {
    pub(crate) fn parse(token: &str, organization: Option<&str>) -> Result<BearerCredential, ApiError> {
        if let Ok(key) = token.parse() {
            return Ok(BearerCredential::Key(key));
        }
        let organization = organization.filter(|id| !id.is_empty()).map(|id| id.parse().map(OrganizationId));
        let unknown = |_| ApiError::Invalid(format!("{ORGANIZATION_HEADER} must be an organization's id"));
        let mut login = Login::parse(token, None)
            .ok_or(ApiError::Unauthorized("the API key is malformed: expected dtn_ and 64 hex digits"))?;
        login.organization = organization.transpose().map_err(unknown)?.or(login.organization);
        Ok(BearerCredential::Login(login))
    }

    fn key(self) -> Option<ApiKey> {
        match self {
            BearerCredential::Key(key) => Some(key),
            BearerCredential::Login(_) => None,
        }
    }
}

/// The address that the client used, for handlers without authentication.
pub(crate) struct ClientBaseUrl(pub(crate) BaseUrl);

impl FromRequestParts<RestState> for ClientBaseUrl {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &RestState) -> Result<Self, ApiError> {
        Ok(ClientBaseUrl(request_context(parts)?.base_url))
    }
}

fn request_context(parts: &Parts) -> Result<RequestContext, ApiError> {
    let context = parts.extensions.get::<RequestContext>().cloned();
    context.ok_or_else(|| ApiError::Bug("a handler ran without the request middleware".to_owned()))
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

pub(crate) async fn authenticate(
    state: &RestState,
    credential: &BearerCredential,
) -> Result<Caller, ApiError> {
    let caller = match credential {
        BearerCredential::Key(key) => state.directory.api_key(key).await?,
        BearerCredential::Login(login) => state.directory.login(login).await?,
    };
    match is_push_credential(&caller) {
        true => Err(ApiError::Forbidden("this credential is for pushing images only: use an API key")),
        false => Ok(caller),
    }
}
