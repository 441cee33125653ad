//! Warm pools: sandboxes of one snapshot that are kept running in a region in advance.

use atoll_api::ids::{RegionName, WarmPoolId};
use atoll_api_rest::{CreateWarmPool, ErrorBody, UpdateWarmPool, WarmPool};
use atoll_consensus::state::cluster::WARM_PER_POOL_MAX;
use atoll_ops::{WarmPools, cluster as ops};
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;

use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, check_range};
use crate::common::present;
use crate::common::validate::snapshot_reference;

/// Lists the organization's warm pools.
///
/// The header `X-Atoll-Unreachable-Regions` lists unreachable regions, whose pools are shown as empty.
#[utoipa::path(
    get, path = "/warm-pools", operation_id = "listWarmPools", tag = "warm-pools", security(("bearer" = [])),
    responses((status = 200, body = [WarmPool]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester) -> Result<Response, ApiError> {
    let WarmPools { pools, unreachable_regions } = requester.perform(ops::ListWarmPools {}).await?;
    let pools: Vec<WarmPool> = pools.into_iter().map(present::warm_pool).collect();
    let mut response = Json(pools).into_response();
    if let Some(regions) = present::unreachable_regions(&unreachable_regions) {
        response.headers_mut().insert(present::UNREACHABLE_REGIONS_HEADER, regions);
    }
    Ok(response)
}

/// Creates a warm pool. A snapshot can have one in each region.
#[utoipa::path(
    post, path = "/warm-pools", operation_id = "createWarmPool", tag = "warm-pools", security(("bearer" = [])),
    request_body = CreateWarmPool,
    responses((status = 201, body = WarmPool), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(body): Body<CreateWarmPool>,
) -> Result<(StatusCode, Json<WarmPool>), ApiError> {
    if body.snapshot.is_empty() {
        return Err(ApiError::Invalid("snapshot is required: an id or a name".to_owned()));
    }
    let op = ops::CreateWarmPool {
        snapshot: snapshot_reference("snapshot", body.snapshot)?,
        size: size(body.pool, 1)?,
        target: body.target.filter(|target| !target.is_empty()).map(region).transpose()?,
    };
    Ok((StatusCode::CREATED, Json(present::warm_pool(requester.perform(op).await?))))
}

/// Changes the size of a warm pool; 0 drains it.
#[utoipa::path(
    patch, path = "/warm-pools/{id}", operation_id = "updateWarmPool", tag = "warm-pools", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = UpdateWarmPool,
    responses((status = 200, body = WarmPool), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn resize(
    requester: Requester,
    path: PathParams,
    Body(body): Body<UpdateWarmPool>,
) -> Result<Json<WarmPool>, ApiError> {
    let op = ops::ResizeWarmPool { pool_id: pool_id(&path)?, size: size(body.pool, 0)? };
    Ok(Json(present::warm_pool(requester.perform(op).await?)))
}

/// Deletes a warm pool and its unclaimed sandboxes.
#[utoipa::path(
    delete, path = "/warm-pools/{id}", operation_id = "deleteWarmPool", tag = "warm-pools", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::DeleteWarmPool { pool_id: pool_id(&path)? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// A malformed id is reported as not found.
fn pool_id(path: &PathParams) -> Result<WarmPoolId, ApiError> {
    let parsed = path.text("id")?.parse().map(WarmPoolId);
    parsed.map_err(|_| ApiError::NotFound("Warm pool not found".to_owned()))
}

fn size(requested: f64, min: u32) -> Result<u32, ApiError> {
    if requested.fract() != 0.0 {
        return Err(ApiError::Invalid("pool must be a whole number".to_owned()));
    }
    let size = check_range("pool", requested, f64::from(min)..=f64::from(WARM_PER_POOL_MAX))?;
    Ok(size as u32)
}

fn region(target: String) -> Result<RegionName, ApiError> {
    target.parse().map_err(|error| ApiError::Invalid(format!("target: {error}")))
}
