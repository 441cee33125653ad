//! The cluster's own domain, for which the nodes answer DNS queries.

use atoll_api_rest::{ClusterDomain, ClusterDomainSettings, ErrorBody};
use atoll_ops::cluster as ops;
use axum::Json;
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::Body;

/// Returns the domain's records, and checks its delegation, certificate and nodes. For administrators.
#[utoipa::path(
    get, path = "/cluster/domain", operation_id = "getClusterDomain", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = ClusterDomain), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn status(requester: Requester) -> Result<Json<ClusterDomain>, ApiError> {
    Ok(Json(requester.perform(ops::CheckClusterDomain {}).await?))
}

/// Enables the cluster's domain, or replaces its settings. For administrators.
#[utoipa::path(
    put, path = "/cluster/domain", operation_id = "enableClusterDomain", tag = "cluster", security(("bearer" = [])),
    request_body = ClusterDomainSettings,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn enable(
    requester: Requester,
    Body(settings): Body<ClusterDomainSettings>,
) -> Result<StatusCode, ApiError> {
    requester.perform(ops::EnableClusterDomain { settings: Box::new(settings) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stops serving the cluster's domain, and deletes its certificate. For administrators.
#[utoipa::path(
    delete, path = "/cluster/domain", operation_id = "disableClusterDomain", tag = "cluster", security(("bearer" = [])),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn disable(requester: Requester) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DisableClusterDomain {}).await?;
    Ok(StatusCode::NO_CONTENT)
}
