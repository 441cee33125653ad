//! The credentials that control the cluster or are stored in it.

use atoll_api_rest::{ClusterCredential, ErrorBody};
use atoll_ops::cluster as ops;
use axum::Json;
use http::StatusCode;
use uuid::Uuid;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::PathParams;

/// Lists all nodes, administrator keys, join tokens and stored secrets, without their values. For administrators.
#[utoipa::path(
    get, path = "/cluster/credentials", operation_id = "listClusterCredentials", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = [ClusterCredential]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<ClusterCredential>>, ApiError> {
    Ok(Json(requester.perform(ops::ListClusterCredentials {}).await?))
}

/// Revokes a join token, or an administrator key of any organization. For administrators.
#[utoipa::path(
    delete, path = "/cluster/credentials/{id}", operation_id = "revokeClusterCredential", tag = "cluster", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn revoke(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let id = path.text("id")?.parse::<Uuid>();
    let id = id
        .map_err(|_| ApiError::Invalid("id must be the ID of a join token or an administrator key".into()))?;
    requester.perform(ops::RevokeClusterCredential { id }).await?;
    Ok(StatusCode::NO_CONTENT)
}
