//! API keys of the caller and their organization.

use std::collections::BTreeSet;

use atoll_api::ids::UserId;
use atoll_api::permissions::{Permission, Permissions};
use atoll_api_rest::{ApiKeyList, ApiKeyResponse, CreateApiKey, ErrorBody, Timestamp};
use atoll_common::clock::now_ms;
use atoll_consensus::state::cluster::ApiKeyRecord;
use atoll_ops::{NewApiKey, cluster as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::account::key_record;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams};

const NAME_CHARS_MAX: usize = 255;

#[utoipa::path(
    get, path = "/api-keys/current", operation_id = "getCurrentApiKey", tag = "api-keys", security(("bearer" = [])),
    responses((status = 200, body = ApiKeyList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn current(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<ApiKeyList>, ApiError> {
    Ok(Json(to_dto(ApiKeyRecord { last_used_at_ms: Some(now_ms()), ..key_record(&state, &requester)? })))
}

/// Lists the organization's keys, without those that have expired.
#[utoipa::path(
    get, path = "/api-keys", operation_id = "listApiKeys", tag = "api-keys", security(("bearer" = [])),
    responses((status = 200, body = [ApiKeyList]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<ApiKeyList>>, ApiError> {
    Ok(Json(requester.perform(ops::ListApiKeys {}).await?.into_iter().map(to_dto).collect()))
}

#[utoipa::path(
    get, path = "/api-keys/{name}", operation_id = "getApiKey", tag = "api-keys", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 200, body = ApiKeyList), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<ApiKeyList>, ApiError> {
    let name = path.text("name")?;
    let mut keys = requester.perform(ops::ListApiKeys {}).await?.into_iter();
    let found = keys.find(|key| key.name == name && key.user_id == requester.caller.user_id);
    found.map(to_dto).map(Json).ok_or_else(|| ApiError::NotFound(format!("API key {name} not found")))
}

/// Creates a key for the caller's user and organization. It can do no more than the caller's own.
#[utoipa::path(
    post, path = "/api-keys", operation_id = "createApiKey", tag = "api-keys", security(("bearer" = [])),
    request_body = CreateApiKey,
    responses((status = 201, body = ApiKeyResponse), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(body): Body<CreateApiKey>,
) -> Result<(StatusCode, Json<ApiKeyResponse>), ApiError> {
    let name = validate_name(&body.name)?;
    if ["current", ".", ".."].contains(&name.as_str()) {
        return Err(ApiError::Invalid(format!("name must not be {name}, which is reserved in URLs")));
    }
    let op = ops::CreateApiKey {
        organization_id: body.organization_id,
        name,
        permissions: body.permissions.map(parse_permissions).transpose()?,
        may_administer: body.administrator,
        expires_at_ms: body.expires_at.map(|Timestamp(at_ms)| at_ms),
    };
    let NewApiKey { secret, record } = requester.perform(op).await?;
    let response = ApiKeyResponse {
        name: record.name.clone(),
        value: secret.0,
        created_at: Timestamp(record.created_at_ms),
        permissions: permission_names(&record),
        expires_at: record.expires_at_ms.map(Timestamp),
    };
    Ok((StatusCode::CREATED, Json(response)))
}

/// Deletes a key of the caller's user. It is refused on every node at once.
#[utoipa::path(
    delete, path = "/api-keys/{name}", operation_id = "deleteApiKey", tag = "api-keys", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteApiKey { user_id: None, name: path.text("name")?.to_owned() }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[utoipa::path(
    delete, path = "/api-keys/{userId}/{name}", operation_id = "deleteApiKeyForUser", tag = "api-keys", security(("bearer" = [])),
    params(("userId" = String, Path), ("name" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete_for_user(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let name = path.text("name")?.to_owned();
    let user_id = path.text("userId")?.parse().map(UserId);
    let user_id = user_id.map_err(|_| ApiError::NotFound(format!("API key {name} not found")))?;
    requester.perform(ops::DeleteApiKey { user_id: Some(user_id), name }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Trims and validates the name of a key, user, role or organization.
pub(crate) fn validate_name(text: &str) -> Result<String, ApiError> {
    let name = text.trim();
    if name.is_empty() || name.chars().count() > NAME_CHARS_MAX || name.chars().any(char::is_control) {
        return Err(ApiError::Invalid(format!(
            "name must be 1 to {NAME_CHARS_MAX} characters, none of them control characters"
        )));
    }
    Ok(name.to_owned())
}

pub(crate) fn parse_permissions(names: Vec<String>) -> Result<BTreeSet<Permission>, ApiError> {
    let parse = |name: String| {
        name.parse::<Permission>().map_err(|_| {
            let known: Vec<&str> = Permission::ALL.iter().map(|permission| permission.name()).collect();
            ApiError::Invalid(format!("permissions: there is no {name:?}; there are {}", known.join(", ")))
        })
    };
    names.into_iter().map(parse).collect()
}

fn permission_names(key: &ApiKeyRecord) -> Vec<String> {
    let all: Permissions = key.permissions.clone();
    let is_available =
        |permission: &&Permission| !Permission::ADMIN_ONLY.contains(permission) || key.may_administer;
    let all: Vec<Permission> = match all {
        Some(some) => some.into_iter().collect(),
        None => Permission::ALL.iter().filter(is_available).copied().collect(),
    };
    all.into_iter().map(|permission| permission.name().to_owned()).collect()
}

fn to_dto(key: ApiKeyRecord) -> ApiKeyList {
    ApiKeyList {
        permissions: permission_names(&key),
        administrator: key.may_administer,
        name: key.name,
        value: key.hint,
        created_at: Timestamp(key.created_at_ms),
        last_used_at: key.last_used_at_ms.map(Timestamp),
        expires_at: key.expires_at_ms.map(Timestamp),
        user_id: key.user_id,
        organization_id: key.organization_id,
    }
}
