//! The cluster-wide settings.

use std::collections::BTreeSet;

use atoll_api_rest::{ClusterSetting, ErrorBody, UpdateClusterConfig};
use atoll_ops::{Password, cluster as ops};
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::Body;
use crate::v1::tenancy::audit::AuditTarget;

/// Lists the cluster-wide settings, without the values of secrets. For administrators.
#[utoipa::path(
    get, path = "/cluster/config", operation_id = "getClusterConfig", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = Vec<ClusterSetting>), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Json<Vec<ClusterSetting>>, ApiError> {
    Ok(Json(requester.perform(ops::GetClusterConfig {}).await?))
}

/// Sets and removes cluster-wide settings. For administrators.
#[utoipa::path(
    patch, path = "/cluster/config", operation_id = "updateClusterConfig", tag = "cluster", security(("bearer" = [])),
    request_body = UpdateClusterConfig,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn update(
    requester: Requester,
    Body(body): Body<UpdateClusterConfig>,
) -> Result<Response, ApiError> {
    let keys: BTreeSet<String> = body.set.keys().chain(&body.unset).cloned().collect();
    let set = body.set.into_iter().map(|(key, value)| (key, Password(value))).collect();
    requester.perform(ops::UpdateClusterConfig { set, unset: body.unset }).await?;
    let target = AuditTarget(Vec::from_iter(keys).join(","));
    Ok((Extension(target), StatusCode::NO_CONTENT).into_response())
}
