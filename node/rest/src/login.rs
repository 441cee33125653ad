//! The dashboard's OAuth endpoints. The node relays these requests to the identity provider.

use std::sync::Arc;

use atoll_oidc::{Client, Grant, LoginError, TokenResponse};
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::{CACHE_CONTROL, ORIGIN};
use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};

use crate::RestState;
use crate::common::errors::ApiError;
use crate::common::input;

/// Returns a discovery document that names this node as the token endpoint.
pub(crate) async fn metadata(State(state): State<RestState>) -> Result<Json<Value>, ApiError> {
    let authorization_endpoint = client(&state)?.authorization_endpoint().await.map_err(unavailable)?;
    let issuer = (state.settings.login)().issuer;
    Ok(Json(json!({
        "issuer": issuer,
        "authorization_endpoint": authorization_endpoint,
        "token_endpoint": "/api/login/token",
    })))
}

/// Redeems an authorization code or a refresh token.
pub(crate) async fn token(
    State(state): State<RestState>,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, ApiError> {
    let client = client(&state)?;
    let grant = Grant::parse(&input::read(body).await?).map_err(ApiError::Invalid)?;
    let origin = headers.get(ORIGIN).and_then(|origin| origin.to_str().ok());
    let (status, body) = match client.redeem(grant, origin).await.map_err(unavailable)? {
        TokenResponse::Issued(body) => (StatusCode::OK, body),
        TokenResponse::Denied(body) => (StatusCode::BAD_REQUEST, body),
    };
    Ok((status, [(CACHE_CONTROL, "no-store")], Json(body)).into_response())
}

fn client(state: &RestState) -> Result<Arc<Client>, ApiError> {
    let missing = || ApiError::NotFound("single sign-on is not configured; use an API key".to_owned());
    (state.login_client)().ok_or_else(missing)
}

fn unavailable(error: LoginError) -> ApiError {
    ApiError::Unavailable(error.to_string())
}
