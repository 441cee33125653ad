//! Snapshots, which in API v2 are images captured from a sandbox. They contain its files and, on gVisor, its
//! memory.

use atoll_api_rest::Timestamp;
use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotSource};
use atoll_ops::{OpError, SnapshotQuery};
use axum::Json;
use axum::extract::State;
use http::{HeaderMap, StatusCode};
use serde_json::Value;

use super::images::{self, Page};
use super::model::{
    CaptureImage, CreateFromSnapshot, CreateSandbox, CreateSnapshot, Created, Operation, Snapshot,
    SnapshotPage,
};
use super::present::CLASS;
use super::sandboxes::{self, Accepted, StartMode};
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, QueryParams};

/// Creates a snapshot from which new sandboxes can start. It contains the sandbox's files, and also its
/// memory if it is running or paused on gVisor.
#[utoipa::path(
    post, path = "/sandboxes/{id}/snapshots", operation_id = "createSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = CreateSnapshot,
    responses((status = 202, body = Operation), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn create(
    requester: Requester,
    path: PathParams,
    Body(CreateSnapshot { name }): Body<CreateSnapshot>,
) -> Accepted {
    if name.is_empty() {
        return Err(ApiError::Invalid("name must not be empty".to_owned()));
    }
    let request = CaptureImage { name: Some(name), ..CaptureImage::default() };
    sandboxes::capture_with(requester, path, request, Some(true)).await
}

/// Creates a sandbox from a snapshot. If the snapshot includes memory and a node has the same gVisor version,
/// the saved processes resume.
#[utoipa::path(
    post, path = "/sandboxes/from-snapshot", operation_id = "createSandboxFromSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("Idempotency-Key" = Option<String>, Header)), request_body = CreateFromSnapshot,
    responses((status = 202, body = Created), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn create_from(
    requester: Requester,
    headers: HeaderMap,
    Body(body): Body<Value>,
) -> Result<(StatusCode, Json<Created>), ApiError> {
    let CreateFromSnapshot { snapshot, name, labels, lifecycle_policy, ports, region_id, .. } =
        sandboxes::parse_body(&body)?;
    let (image, _) = find_snapshot(&requester, snapshot).await?;
    let request = CreateSandbox {
        image: Some(image),
        name,
        labels,
        lifecycle_policy,
        ports,
        region_id,
        ..CreateSandbox::default()
    };
    let created = sandboxes::create_with(&requester, &headers, &body, request, StartMode::FromMemory);
    created.await.map_err(to_snapshot_error)
}

#[utoipa::path(
    get, path = "/snapshots", operation_id = "listSnapshots", tag = "snapshots", security(("bearer" = [])),
    params(("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query), ("name" = Option<String>, Query), ("sandbox_id" = Option<String>, Query)),
    responses((status = 200, body = SnapshotPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list(requester: Requester, queries: QueryParams) -> Result<Json<SnapshotPage>, ApiError> {
    search(requester, queries).await
}

#[utoipa::path(
    get, path = "/snapshots/search", operation_id = "searchSnapshots", tag = "snapshots", security(("bearer" = [])),
    params(
        ("cursor" = Option<String>, Query), ("limit" = Option<u32>, Query), ("q" = Option<String>, Query, description = "part of the name"),
        ("name" = Option<String>, Query), ("name_prefix" = Option<String>, Query), ("sandbox_id" = Option<String>, Query),
    ),
    responses((status = 200, body = SnapshotPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn search(
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<SnapshotPage>, ApiError> {
    let query = SnapshotQuery { is_from_sandbox: true, ..SnapshotQuery::default() };
    let Page { items, next_cursor, total } = images::matching(&requester, &queries, query).await?;
    let snapshots = items.into_iter().map(|(name, record)| to_dto(name, record)).collect();
    Ok(Json(SnapshotPage { snapshots, next_cursor, total, total_relation: "eq" }))
}

/// Returns a snapshot by ID or name. With `wait=ready`, waits until the snapshot is ready or has failed.
#[utoipa::path(
    get, path = "/snapshots/{id}", operation_id = "getSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path), ("wait" = Option<String>, Query), ("timeout_ms" = Option<u32>, Query)),
    responses((status = 200, body = Snapshot), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Json<Snapshot>, ApiError> {
    let (name, _) = find_snapshot(&requester, images::reference(&path)?).await?;
    let (name, record) =
        images::when_ready(&state, &requester, name, &queries).await.map_err(to_snapshot_error)?;
    Ok(Json(to_dto(name, record)))
}

/// Deletes a snapshot. Sandboxes created from it are not affected.
#[utoipa::path(
    delete, path = "/snapshots/{id}", operation_id = "deleteSnapshot", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 204), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn delete(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    find_snapshot(&requester, images::reference(&path)?).await?;
    images::delete(requester, path).await.map_err(to_snapshot_error)
}

async fn find_snapshot(
    requester: &Requester,
    id_or_name: String,
) -> Result<(String, SnapshotRecord), ApiError> {
    let found = images::find(requester, id_or_name).await.map_err(to_snapshot_error)?;
    match found.1.source {
        SnapshotSource::Sandbox { .. } => Ok(found),
        _ => Err(to_snapshot_error(ApiError::Op(OpError::NotFound("snapshot not found".to_owned())))),
    }
}

/// Replaces image error codes with their snapshot equivalents.
fn to_snapshot_error(error: ApiError) -> ApiError {
    match error {
        ApiError::Coded { code: "IMAGE_NOT_READY", status, message } => {
            ApiError::Coded { status, code: "SNAPSHOT_NOT_READY", message }
        }
        ApiError::Coded { code: "IMAGE_NOT_FOUND", message, .. }
        | ApiError::Op(OpError::NotFound(message)) => {
            ApiError::Coded { status: StatusCode::NOT_FOUND, code: "SNAPSHOT_NOT_FOUND", message }
        }
        other => other,
    }
}

fn to_dto(name: String, record: SnapshotRecord) -> Snapshot {
    let region_ids: Vec<String> = record.regions.iter().map(ToString::to_string).collect();
    Snapshot {
        id: record.id.to_string(),
        status: images::status(&record.state),
        error: record.state.reason().map(str::to_owned),
        class: CLASS,
        kind: if record.memory.is_some() { "full" } else { "disk" },
        memory_bytes: record.memory.as_ref().map(|memory| memory.bytes),
        sandbox_id: match record.source {
            SnapshotSource::Sandbox { sandbox_id } => Some(sandbox_id),
            _ => None,
        },
        region_id: region_ids.first().cloned().unwrap_or_default(),
        region_ids,
        bytes: record.size_bytes,
        created_at: Timestamp(record.created_at_ms),
        updated_at: Timestamp(record.updated_at_ms.max(record.created_at_ms)),
        cursor: record.id.to_string(),
        name,
    }
}
