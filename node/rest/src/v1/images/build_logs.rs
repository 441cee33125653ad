//! Plain-text build logs of snapshots and sandboxes. Clients can read the log so far or follow it until the
//! build finishes.

use std::convert::Infallible;

use atoll_api_rest::{BuildLogsUrl, ErrorBody};
use atoll_consensus::state::cluster::{SnapshotKey, SnapshotSource};
use atoll_ops::{catalogue, regional};
use atoll_store::build_logs::LogReadMode;
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use futures_util::StreamExt;
use http::header::{CACHE_CONTROL, CONTENT_TYPE};

use super::snapshots::reference;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{PathParams, QueryParams};

/// Returns the URL of the log of the build that the sandbox waits for or was created from.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/build-logs-url", operation_id = "getBuildLogsUrl", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = BuildLogsUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn sandbox_log_url(
    requester: Requester,
    path: PathParams,
) -> Result<Json<BuildLogsUrl>, ApiError> {
    let (id, _) = sandbox_build(&requester, &path).await?;
    Ok(Json(BuildLogsUrl { url: format!("{}/api/sandbox/{id}/build-logs", requester.base_url.base()) }))
}

#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/build-logs", operation_id = "getBuildLogs", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("follow" = Option<bool>, Query, description = "stream until the build finishes")),
    responses((status = 200, content_type = "text/plain", body = String), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn sandbox_log(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    let (_, key) = sandbox_build(&requester, &path).await?;
    stream(&state, key, &queries)
}

#[utoipa::path(
    get, path = "/snapshots/{id}/build-logs-url", operation_id = "getSnapshotBuildLogsUrl", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name")),
    responses((status = 200, body = BuildLogsUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn snapshot_log_url(
    requester: Requester,
    path: PathParams,
) -> Result<Json<BuildLogsUrl>, ApiError> {
    let key = snapshot_build(&requester, &path).await?;
    Ok(Json(BuildLogsUrl {
        url: format!("{}/api/snapshots/{}/build-logs", requester.base_url.base(), key.id),
    }))
}

#[utoipa::path(
    get, path = "/snapshots/{id}/build-logs", operation_id = "getSnapshotBuildLogs", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name"), ("follow" = Option<bool>, Query, description = "stream until the build finishes")),
    responses((status = 200, content_type = "text/plain", body = String), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn snapshot_log(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    let key = snapshot_build(&requester, &path).await?;
    stream(&state, key, &queries)
}

async fn sandbox_build(requester: &Requester, path: &PathParams) -> Result<(String, SnapshotKey), ApiError> {
    let view = requester.perform(regional::Get { sandbox: path.sandbox()? }).await?;
    let id = view.sandbox_id.to_string();
    let Some(build) = view.build else {
        return Err(ApiError::NotFound(format!(
            "sandbox {id} was not built from a Dockerfile, so it has no build"
        )));
    };
    let organization_id = Some(view.record.organization_id);
    Ok((id, SnapshotKey { organization_id, name: view.record.spec.snapshot, id: build.snapshot_id }))
}

async fn snapshot_build(requester: &Requester, path: &PathParams) -> Result<SnapshotKey, ApiError> {
    let (name, record) = requester.perform(catalogue::GetSnapshot { id_or_name: reference(path)? }).await?;
    match record.source {
        SnapshotSource::Build { .. } => Ok(record.key(&name)),
        _ => Err(ApiError::NotFound(format!(
            "snapshot {name} was not built from a Dockerfile, so it has no build"
        ))),
    }
}

fn stream(state: &RestState, key: SnapshotKey, queries: &QueryParams) -> Result<Response, ApiError> {
    let mode = match queries.flag("follow")? {
        Some(true) => LogReadMode::Follow,
        Some(false) | None => LogReadMode::Now,
    };
    let shutdown = state.shutdown.clone();
    let chunks = state.build_logs.read(key, mode).map(Ok::<_, Infallible>);
    let body = Body::from_stream(chunks.take_until(shutdown.cancelled_owned()));
    let headers = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-cache")];
    Ok((headers, body).into_response())
}
