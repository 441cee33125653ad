//! Lists a sandbox's SSH tokens and revokes them by ID, which Daytona's API cannot do.

use atoll_api_rest::{ErrorBody, SshTokenInfo};
use atoll_ops::regional as ops;
use axum::Json;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::PathParams;

/// Lists a sandbox's valid SSH tokens without their secrets, newest first.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/ssh-access", operation_id = "listSshTokens", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = [SshTokenInfo]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(
    requester: Requester,
    path: PathParams,
) -> Result<Json<Vec<SshTokenInfo>>, ApiError> {
    Ok(Json(requester.perform(ops::ListSshTokens { sandbox: path.sandbox()? }).await?))
}

/// Revokes an SSH token by its ID, and closes its sessions.
#[utoipa::path(
    delete, path = "/sandbox/{sandboxIdOrName}/ssh-access/{tokenId}", operation_id = "revokeSshToken", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("tokenId" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn revoke(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    // The error omits the text, which may be the token itself.
    let token_id = path.text("tokenId")?.parse().map_err(|_| {
        ApiError::Invalid("tokenId must be a UUID from the sandbox's list of SSH tokens".to_owned())
    })?;
    requester.perform(ops::RevokeSshById { sandbox: path.sandbox()?, token_id }).await?;
    Ok(StatusCode::NO_CONTENT)
}
