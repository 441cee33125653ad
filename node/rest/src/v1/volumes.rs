//! Volumes: persistent directories that several sandboxes can mount at once.

use atoll_api_rest::{CreateVolume, ErrorBody, VolumeDto};
use atoll_ops::{SandboxReference, regional as ops};
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;

use super::buckets;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::common::present;
use crate::common::validate::{self, DISK_GIB_MAX, non_empty, resource, sandbox_name};

#[utoipa::path(
    get, path = "/volumes", operation_id = "listVolumes", tag = "volumes", security(("bearer" = [])),
    params(("partial" = Option<bool>, Query, description = "omit unreachable regions instead of failing")),
    responses((status = 200, body = [VolumeDto]), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let listed = requester.perform(ops::ListVolumes {}).await?;
    queries.check_complete(&listed.unreachable_regions)?;
    let volumes: Vec<VolumeDto> = listed.volumes.into_iter().map(present::any_volume).collect();
    Ok(present::with_unreachable_regions(Json(volumes).into_response(), &listed.unreachable_regions))
}

/// Creates a volume, and returns when it can be mounted.
#[utoipa::path(
    post, path = "/volumes", operation_id = "createVolume", tag = "volumes", security(("bearer" = [])),
    request_body = CreateVolume,
    responses((status = 200, body = VolumeDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn create_volume(
    requester: Requester,
    Body(body): Body<CreateVolume>,
) -> Result<Json<VolumeDto>, ApiError> {
    let CreateVolume { name, size, labels, bucket } = body;
    let name = non_empty(Some(name)).ok_or_else(|| ApiError::Invalid("name is required".to_owned()))?;
    if let Some(bucket) = bucket {
        if size.is_some() || labels.is_some() {
            return Err(ApiError::Invalid(
                "bucket: size and labels do not apply to bucket volumes".to_owned(),
            ));
        }
        let created = requester.perform(ops::CreateBucket(buckets::parse_spec(name, bucket)?)).await?;
        return Ok(Json(present::any_volume(created)));
    }
    let (disk_gib, labels) =
        (resource("size", size, DISK_GIB_MAX)?, validate::labels("labels", labels.unwrap_or_default())?);
    let op = ops::CreateVolume { name: sandbox_name(name)?, disk_gib, labels, target: None };
    Ok(Json(present::volume(requester.perform(op).await?)))
}

#[utoipa::path(
    get, path = "/volumes/{volumeId}", operation_id = "getVolume", tag = "volumes", security(("bearer" = [])),
    params(("volumeId" = String, Path)),
    responses((status = 200, body = VolumeDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<VolumeDto>, ApiError> {
    let volume = SandboxReference::parse(path.text("volumeId")?);
    Ok(Json(present::any_volume(requester.perform(ops::FindVolume { volume }).await?)))
}

#[utoipa::path(
    get, path = "/volumes/by-name/{name}", operation_id = "getVolumeByName", tag = "volumes", security(("bearer" = [])),
    params(("name" = String, Path)),
    responses((status = 200, body = VolumeDto), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn read_by_name(
    requester: Requester,
    path: PathParams,
) -> Result<Json<VolumeDto>, ApiError> {
    let volume = SandboxReference::Name(path.text("name")?.to_owned());
    Ok(Json(present::any_volume(requester.perform(ops::FindVolume { volume }).await?)))
}

/// Deletes a volume with its files; a bucket keeps them. Refused while a sandbox mounts it, even a stopped one.
#[utoipa::path(
    delete, path = "/volumes/{volumeId}", operation_id = "deleteVolume", tag = "volumes", security(("bearer" = [])),
    params(("volumeId" = String, Path)),
    responses((status = 200), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    let volume = SandboxReference::parse(path.text("volumeId")?);
    requester.perform(ops::DeleteVolume { volume }).await?;
    Ok(StatusCode::OK)
}
