//! The administrator endpoints for backups and their schedule.

use atoll_api::wire;
use atoll_api_rest::{BackupSchedule, ErrorBody, SetBackupSchedule};
use atoll_ops::cluster as ops;
use atoll_runtime::Digest;
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use tokio_util::io::ReaderStream;

use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body as JsonBody, PathParams, QueryParams};
use crate::prometheus::require_admin;

const CHUNK_BYTES: usize = 128 * 1024;
const BINARY: &str = "application/octet-stream";

/// Returns all cluster state, including the cluster secret, for `atoll cluster restore`. For administrators.
#[utoipa::path(
    get, path = "/cluster/backup", operation_id = "backUpCluster", tag = "cluster", security(("bearer" = [])),
    params(
        ("partial" = Option<bool>, Query, description = "Omit unreachable regions instead of failing."),
        ("checkpoint" = Option<bool>, Query, description = "Request a restore point of each unsaved disk, without waiting for it."),
        ("changes" = Option<bool>, Query, description = "Request a restore point of each disk that has changed, without waiting for it."),
    ),
    responses((status = 200, content_type = "application/octet-stream"), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn state(requester: Requester, query: QueryParams) -> Result<Response, ApiError> {
    let partial = query.flag("partial")?.unwrap_or(false);
    let checkpoint = query.flag("checkpoint")?.unwrap_or(false);
    let changes = query.flag("changes")?.unwrap_or(false);
    let backup = requester.perform(ops::BackUp { partial, checkpoint, changes }).await?;
    let bytes = wire::encode(&backup).map_err(|error| ApiError::Bug(format!("the backup: {error}")))?;
    Ok(([(CONTENT_TYPE, BINARY)], bytes).into_response())
}

/// Returns an image blob from any node. For administrators.
#[utoipa::path(
    get, path = "/cluster/blobs/{digest}", operation_id = "readBlob", tag = "cluster", security(("bearer" = [])),
    params(("digest" = String, Path)),
    responses((status = 200, content_type = "application/octet-stream"), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn blob(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
) -> Result<Response, ApiError> {
    require_admin(&state, &requester)?;
    let digest: Digest =
        path.text("digest")?.parse().map_err(|error| ApiError::Invalid(format!("{error}")))?;
    let found = state.blobs.read(digest).await;
    let (bytes, blob) = found.ok_or_else(|| ApiError::NotFound(format!("no reachable node has {digest}")))?;
    let body = Body::from_stream(ReaderStream::with_capacity(blob, CHUNK_BYTES));
    Ok(([(CONTENT_TYPE, BINARY.to_owned()), (CONTENT_LENGTH, bytes.to_string())], body).into_response())
}

/// Returns the backup schedule and the result of its last attempt. For administrators.
#[utoipa::path(
    get, path = "/cluster/backup-schedule", operation_id = "getBackupSchedule", tag = "cluster", security(("bearer" = [])),
    responses((status = 200, body = BackupSchedule), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn schedule(requester: Requester) -> Result<Json<BackupSchedule>, ApiError> {
    Ok(Json(requester.perform(ops::GetBackupSchedule {}).await?))
}

/// Creates or replaces the backup schedule, and starts a backup. For administrators.
#[utoipa::path(
    put, path = "/cluster/backup-schedule", operation_id = "setBackupSchedule", tag = "cluster", security(("bearer" = [])),
    request_body = SetBackupSchedule,
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn set_schedule(
    requester: Requester,
    JsonBody(body): JsonBody<SetBackupSchedule>,
) -> Result<StatusCode, ApiError> {
    requester.perform(ops::ScheduleBackups { request: Some(Box::new(body)) }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Stops scheduled backups, and keeps the stored ones. For administrators.
#[utoipa::path(
    delete, path = "/cluster/backup-schedule", operation_id = "deleteBackupSchedule", tag = "cluster", security(("bearer" = [])),
    responses((status = 204), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn delete_schedule(requester: Requester) -> Result<StatusCode, ApiError> {
    requester.perform(ops::ScheduleBackups { request: None }).await?;
    Ok(StatusCode::NO_CONTENT)
}
