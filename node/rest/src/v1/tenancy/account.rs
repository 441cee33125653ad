//! The current user, and user creation.

use atoll_api_rest::{CreateUser, ErrorBody, NewUser, Timestamp, User};
use atoll_consensus::state::cluster::ApiKeyRecord;
use atoll_ops::{NewApiKey, cluster as ops};
use axum::Json;
use axum::extract::State;
use http::StatusCode;

use super::api_keys::validate_name;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::Body;

/// Creates a user with an organization of their own and a key to it, for administrators.
#[utoipa::path(
    post, path = "/users", operation_id = "createUser", tag = "users", security(("bearer" = [])),
    request_body = CreateUser,
    responses((status = 201, body = NewUser), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create_user(
    requester: Requester,
    Body(body): Body<CreateUser>,
) -> Result<(StatusCode, Json<NewUser>), ApiError> {
    let op = ops::CreateUser { name: validate_name(&body.name)?, email: body.email };
    let NewApiKey { secret, record } = requester.perform(op).await?;
    let user = NewUser { id: record.user_id, organization_id: record.organization_id, api_key: secret.0 };
    Ok((StatusCode::CREATED, Json(user)))
}

#[utoipa::path(
    get, path = "/users/me", operation_id = "getAuthenticatedUser", tag = "users", security(("bearer" = [])),
    responses((status = 200, body = User), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn current_user(
    State(state): State<RestState>,
    requester: Requester,
) -> Result<Json<User>, ApiError> {
    if let Some(user) = state.facts.user(requester.caller.user_id) {
        return Ok(Json(User {
            id: requester.caller.user_id,
            name: user.name,
            email: user.email,
            email_verified: user.email_verified,
            public_keys: Vec::new(),
            created_at: Timestamp(user.created_at_ms),
        }));
    }
    let record = key_record(&state, &requester)?;
    Ok(Json(User {
        id: record.user_id,
        // A user who has only API keys is named after the key.
        name: record.name,
        email: String::new(),
        email_verified: false,
        public_keys: Vec::new(),
        created_at: Timestamp(record.created_at_ms),
    }))
}

/// Returns the record of the request's API key. Authentication just found the key, so a missing record means
/// that it was deleted since.
pub(crate) fn key_record(state: &RestState, requester: &Requester) -> Result<ApiKeyRecord, ApiError> {
    let key_hash = requester
        .key_hash()
        .ok_or_else(|| ApiError::NotFound("you have logged in without an API key".to_owned()))?;
    let record = state.facts.api_key(key_hash);
    record.ok_or(ApiError::Unauthorized("the API key is not known"))
}
