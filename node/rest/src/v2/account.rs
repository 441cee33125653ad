//! The current API key, and token exchange.

use atoll_api::permissions::Permission;
use atoll_api_rest::Timestamp;
use atoll_common::clock::now_ms;
use atoll_ops::callers::is_login;
use axum::Json;
use axum::extract::State;

use super::model::{CurrentKey, ExchangeToken, ExchangedToken, KeyContext};
use crate::RestState;
use crate::common::auth::{self, BearerCredential, Requester};
use crate::common::errors::ApiError;
use crate::common::input::Body;
use crate::v1::tenancy::account::key_record;

/// Every organization has a single project with this name.
const PROJECT: &str = "default";
const EXCHANGE: &str = "urn:ietf:params:oauth:grant-type:token-exchange";
const JWT: &str = "urn:ietf:params:oauth:token-type:jwt";
const ACCESS_TOKEN: &str = "urn:ietf:params:oauth:token-type:access_token";

#[utoipa::path(
    get, path = "/api-keys/current", operation_id = "getCurrentKey", tag = "api-keys", security(("bearer" = [])),
    responses((status = 200, body = CurrentKey), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn current_key(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<CurrentKey>, ApiError> {
    let key = key_record(&state, &requester)?;
    let organization_id = key.organization_id;
    let organizations = state.facts.organizations(&requester.caller);
    let organization = organizations.into_iter().find(|(id, _)| *id == organization_id);
    let permissions =
        Permission::ALL.iter().filter(|permission| requester.caller.has_permission(**permission));
    Ok(Json(CurrentKey {
        id: key.name.clone(),
        name: key.name,
        key_prefix: "dtn_",
        project_id: organization_id.to_string(),
        project_permissions: permissions.map(|permission| permission.name()).collect(),
        created_at: Timestamp(key.created_at_ms),
        expires_at: key.expires_at_ms.map(Timestamp),
        sync_to_v0: true,
        context: KeyContext {
            org_id: organization_id.to_string(),
            org_name: organization.map(|(_, record)| record.name).unwrap_or_default(),
            project_name: PROJECT.to_owned(),
        },
    }))
}

/// Exchanges an ID token for a token scoped to one organization. Both expire at the same time.
#[utoipa::path(
    post, path = "/auth/token", operation_id = "exchangeToken", tag = "auth", security(("bearer" = [])),
    request_body = ExchangeToken,
    responses((status = 200, body = ExchangedToken), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn exchange(
    State(state): State<RestState>,
    requester: Requester,
    Body(request): Body<ExchangeToken>,
) -> Result<Json<ExchangedToken>, ApiError> {
    let audience = request.audience.as_ref().filter(|audience| audience.as_str() != "daytona:api");
    if audience.is_some() || request.resource.is_some() || request.scope.is_some() {
        return Err(ApiError::Unsupported("limiting a token by audience, resource or scope".to_owned()));
    }
    if !is_login(&requester.caller) {
        return Err(ApiError::Forbidden("only an ID token can be exchanged; use the API key directly"));
    }
    for (name, value, expected) in [
        ("grant_type", &request.grant_type, EXCHANGE),
        ("subject_token_type", &request.subject_token_type, JWT),
    ] {
        if value != expected {
            return Err(ApiError::Invalid(format!("{name} must be {expected}")));
        }
    }
    if request.project_id.is_empty() {
        return Err(ApiError::Invalid("project_id must be an organization's id".to_owned()));
    }
    let credential = BearerCredential::parse(&request.subject_token, Some(&request.project_id))?;
    let BearerCredential::Login(login) = &credential else {
        return Err(ApiError::Invalid("subject_token must be a token from the identity provider".to_owned()));
    };
    auth::authenticate(&state, &credential).await?;
    let expires_at = atoll_oidc::expires_at(login.reveal()).unwrap_or_default();
    Ok(Json(ExchangedToken {
        access_token: login.with_organization(),
        // An expired ID token is still accepted for a minute to allow for clock skew.
        expires_in: expires_at.saturating_sub(now_ms() / 1000).max(1),
        token_type: "Bearer",
        issued_token_type: ACCESS_TOKEN,
    }))
}
