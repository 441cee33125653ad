//! Volumes, by id or name.

use atoll_ops::{AnyVolume, BucketKeys, BucketSpec, OpError, regional as ops};
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::StatusCode;

use super::images::Page;
use super::model::{BucketCredentials, BucketOptions, CreateVolume, Operation, Volume, VolumePage};
use super::sandboxes::{Accepted, id_param};
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};
use crate::common::present as v1_view;
use crate::common::validate::{DISK_GIB_MAX, resource, sandbox_name};
use crate::v1::buckets;

/// Creates a volume, and returns when it can be mounted.
#[utoipa::path(
    post, path = "/volumes", operation_id = "createVolume", tag = "volumes", security(("bearer" = [])),
    request_body = CreateVolume,
    responses((status = 201, body = Volume), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn create(
    requester: Requester,
    Body(body): Body<CreateVolume>,
) -> Result<(StatusCode, Json<Volume>), ApiError> {
    let CreateVolume { name, r#type, size_gib, bucket } = body;
    match (r#type.as_deref(), bucket) {
        (None | Some("disk"), None) => {}
        (None | Some("bucket"), Some(bucket)) => {
            let created = requester.perform(ops::CreateBucket(bucket_spec(name, bucket)?)).await?;
            return Ok((StatusCode::CREATED, Json(to_dto(created))));
        }
        (kind, _) => {
            let message = match kind {
                Some("bucket") => "bucket is required: your own bucket's name, endpoint and credentials",
                _ => "type must be disk, or bucket with the field bucket",
            };
            return Err(ApiError::Coded {
                status: StatusCode::BAD_REQUEST,
                code: "UNSUPPORTED_VOLUME_TYPE",
                message: message.to_owned(),
            });
        }
    }
    let disk_gib = resource("size_gib", size_gib, DISK_GIB_MAX)?;
    let op =
        ops::CreateVolume { name: sandbox_name(name)?, disk_gib, labels: Default::default(), target: None };
    Ok((StatusCode::CREATED, Json(to_dto(AnyVolume::Disk(requester.perform(op).await?)))))
}

/// Builds a spec whose credentials refer to secrets by name. `path_style` is ignored because all known
/// services accept both addressing styles.
fn bucket_spec(name: String, bucket: BucketOptions) -> Result<BucketSpec, ApiError> {
    let BucketOptions { name: bucket, endpoint, region, prefix, credentials } = bucket;
    let BucketCredentials { access_key_secret, secret_key_secret } = credentials.unwrap_or_default();
    let (Some(access_key_id), Some(secret_access_key)) = (access_key_secret, secret_key_secret) else {
        return Err(ApiError::Invalid(
            "bucket.credentials: access_key_secret and secret_key_secret must name secrets that have the keys"
                .to_owned(),
        ));
    };
    let keys = BucketKeys::OfSecrets { access_key_id, secret_access_key };
    buckets::with_keys(name, bucket, endpoint, region, prefix, false, keys)
}

#[utoipa::path(
    get, path = "/volumes", operation_id = "listVolumes", tag = "volumes", security(("bearer" = [])),
    params(("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query)),
    responses((status = 200, body = VolumePage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    search(requester, queries).await
}

#[utoipa::path(
    get, path = "/volumes/search", operation_id = "searchVolumes", tag = "volumes", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query), ("q" = Option<String>, Query, description = "part of the name"),
        ("name" = Option<String>, Query), ("name_prefix" = Option<String>, Query),
    ),
    responses((status = 200, body = VolumePage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn search(requester: Requester, queries: QueryParams) -> Result<Response, ApiError> {
    let (substring, prefix) =
        (queries.text("q")?.unwrap_or_default(), queries.text("name_prefix")?.unwrap_or_default());
    let name = queries.text("name")?;
    let listed = requester.perform(ops::ListVolumes {}).await?;
    queries.check_complete(&listed.unreachable_regions)?;
    let mut all: Vec<Volume> = listed.volumes.into_iter().map(to_dto).collect();
    all.retain(|volume| {
        volume.name.contains(substring)
            && volume.name.starts_with(prefix)
            && name.is_none_or(|name| name == volume.name)
    });
    all.sort_by(|a, b| (b.created_at, &a.name).cmp(&(a.created_at, &b.name)));
    let Page { items, next_cursor, total } = Page::paginate(all, &queries)?;
    let body = VolumePage { volumes: items, next_cursor, total, total_relation: "eq" };
    Ok(v1_view::with_unreachable_regions(Json(body).into_response(), &listed.unreachable_regions))
}

#[utoipa::path(
    get, path = "/volumes/{id}", operation_id = "getVolume", tag = "volumes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = Volume), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Volume>, ApiError> {
    let view = requester.perform(ops::FindVolume { volume: id_param(&path)? }).await.map_err(not_found)?;
    Ok(Json(to_dto(view)))
}

/// Deletes a volume and its files. Fails if any sandbox mounts the volume, even a stopped one.
#[utoipa::path(
    delete, path = "/volumes/{id}", operation_id = "deleteVolume", tag = "volumes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Accepted {
    let volume = id_param(&path)?;
    let id = volume.to_string();
    requester.perform(ops::DeleteVolume { volume }).await.map_err(not_found)?;
    Ok((StatusCode::ACCEPTED, Json(Operation { id, status: "deleting" })))
}

fn not_found(error: ApiError) -> ApiError {
    match error {
        ApiError::Op(OpError::NotFound(message)) | ApiError::NotFound(message) => {
            ApiError::Coded { status: StatusCode::NOT_FOUND, code: "VOLUME_NOT_FOUND", message }
        }
        other => other,
    }
}

fn to_dto(view: AnyVolume) -> Volume {
    use atoll_api_rest::VolumeState;
    let dto = v1_view::any_volume(view);
    Volume {
        id: dto.id.to_string(),
        name: dto.name,
        r#type: if dto.bucket.is_some() { "bucket" } else { "disk" },
        status: match dto.state {
            VolumeState::Error => "error",
            VolumeState::Deleting => "deleting",
            VolumeState::Deleted => "deleted",
            _ => "ready",
        },
        error: dto.error_reason,
        size_gib: dto.size,
        used_bytes: dto.used_bytes,
        created_at: dto.created_at,
        updated_at: dto.updated_at,
        cursor: dto.id.to_string(),
    }
}
