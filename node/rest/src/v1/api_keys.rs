//! API keys of the caller and their organization.

use std::collections::BTreeSet;

use atoll_api::ids::UserId;
use atoll_api::permissions::{Permission, Permissions};
use atoll_api_rest::{ApiKeyList, ApiKeyResponse, CreateApiKey, ErrorBody, Timestamp};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::ApiKeyRecord;
use atoll_ops::{NewApiKey, cluster as ask};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::account::key_record;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, Segments};

const NAME_CHARS_MAX: usize = 255;

#[utoipa::path(
    get, path = "/api-keys/current", operation_id = "getCurrentApiKey", tag = "api-keys", security(("bearer" = [])),
    responses((status = 200, body = ApiKeyList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn current(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<ApiKeyList>, ApiError> {
    Ok(Json(listed(ApiKeyRecord { last_used_at_ms: Some(now_ms()), ..key_record(&state, &requester)? })))
}

/// Lists the organization's keys, without those that have expired.
#[utoipa::path(
    get, path = "/api-keys", operation_id = "listApiKeys", tag = "api-keys", security(("bearer" = [])),
    responses((status = 200, body = [ApiKeyList]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<ApiKeyList>>, ApiError> {
    Ok(Json(requester.ask(ask::ListApiKeys {}).await?.into_iter().map(listed).collect()))
}

#[utoipa::path(
    get, path = "/api-keys/{name}", operation_id = "getApiKey", tag = "api-keys", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 200, body = ApiKeyList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: Segments) -> Result<Json<ApiKeyList>, ApiError> {
    let name = path.text("name")?;
    let mut keys = requester.ask(ask::ListApiKeys {}).await?.into_iter();
    let found = keys.find(|key| key.name == name && key.user_id == requester.caller.user_id);
    found.map(listed).map(Json).ok_or_else(|| ApiError::NotFound(format!("API key {name} not found")))
}

/// Creates a key for the caller's user and organization. It can do no more than the caller's own.
#[utoipa::path(
    post, path = "/api-keys", operation_id = "createApiKey", tag = "api-keys", security(("bearer" = [])),
    request_body = CreateApiKey,
    responses((status = 201, body = ApiKeyResponse), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(asked): Body<CreateApiKey>,
) -> Result<(StatusCode, Json<ApiKeyResponse>), ApiError> {
    let name = name_of(&asked.name)?;
    if ["current", ".", ".."].contains(&name.as_str()) {
        return Err(ApiError::Invalid(format!("name must not be {name}, which is reserved in URLs")));
    }
    let op = ask::CreateApiKey {
        organization_id: asked.organization_id,
        name,
        permissions: asked.permissions.map(parsed).transpose()?,
        may_administer: asked.administrator,
        expires_at_ms: asked.expires_at.map(|Timestamp(at_ms)| at_ms),
    };
    let NewApiKey { secret, record } = requester.ask(op).await?;
    let answer = ApiKeyResponse {
        name: record.name.clone(),
        value: secret.0,
        created_at: Timestamp(record.created_at_ms),
        permissions: names(&record),
        expires_at: record.expires_at_ms.map(Timestamp),
    };
    Ok((StatusCode::CREATED, Json(answer)))
}

/// Deletes a key of the caller's user. It is refused on every node at once.
#[utoipa::path(
    delete, path = "/api-keys/{name}", operation_id = "deleteApiKey", tag = "api-keys", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: Segments) -> Result<StatusCode, ApiError> {
    requester.ask(ask::DeleteApiKey { user_id: None, name: path.text("name")?.to_owned() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(
    delete, path = "/api-keys/{userId}/{name}", operation_id = "deleteApiKeyForUser", tag = "api-keys", security(("bearer" = [])),
    params(("userId" = String, Path), ("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete_of_user(requester: Requester, path: Segments) -> Result<StatusCode, ApiError> {
    let name = path.text("name")?.to_owned();
    let user_id = path.text("userId")?.parse().map(UserId);
    let user_id = user_id.map_err(|_| ApiError::NotFound(format!("API key {name} not found")))?;
    requester.ask(ask::DeleteApiKey { user_id: Some(user_id), name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Trims and validates the name of a key, user, role or organization.
pub(crate) fn name_of(text: &str) -> Result<String, ApiError> {
    let name = text.trim();
    if name.is_empty() || name.chars().count() > NAME_CHARS_MAX || name.chars().any(char::is_control) {
        return Err(ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} characters, none of them control characters"
        )));
    }
    Ok(name.to_owned())
}

pub(crate) fn parsed(names: Vec<String>) -> Result<BTreeSet<Permission>, ApiError> {
    let parse = |name: String| {
        name.parse::<Permission>().map_err(|_| {
            let known: Vec<&str> = Permission::ALL.iter().map(|permission| permission.name()).collect();
            ApiError::Invalid(format!("permissions: there is no {name:?}; there are {}", known.join(", ")))
        })
    };
    names.into_iter().map(parse).collect()
}

fn names(key: &ApiKeyRecord) -> Vec<String> {
    let all: Permissions = key.permissions.clone();
    let is_for_all =
        |permission: &&Permission| !Permission::ADMINISTRATORS.contains(permission) || key.may_administer;
    let all: Vec<Permission> = match all {
        Some(some) => some.into_iter().collect(),
        None => Permission::ALL.iter().filter(is_for_all).copied().collect(),
    };
    all.into_iter().map(|permission| permission.name().to_owned()).collect()
}

fn listed(key: ApiKeyRecord) -> ApiKeyList {
    ApiKeyList {
        permissions: names(&key),
        name: key.name,
        value: key.hint,
        created_at: Timestamp(key.created_at_ms),
        last_used_at: key.last_used_at_ms.map(Timestamp),
        expires_at: key.expires_at_ms.map(Timestamp),
        user_id: key.user_id,
        organization_id: key.organization_id,
    }
}
