//! Plain-text build logs of snapshots and sandboxes. Clients can read the log so far or follow it until the
//! build finishes.

use std::convert::Infallible;

use atoll_api_rest::{BuildLogsUrl, ErrorBody};
use atoll_consensus::state::cluster::{SnapshotKey, SnapshotSource};
use atoll_ops::{catalogue, regional};
use atoll_store::build_logs::Reading;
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
use crate::common::input::{Queries, Segments};

/// Returns the URL of the log of the build that the sandbox waits for or was created from.
#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/build-logs-url", operation_id = "getBuildLogsUrl", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path)),
    responses((status = 200, body = BuildLogsUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn url_of_sandbox(
    requester: Requester,
    path: Segments,
) -> Result<Json<BuildLogsUrl>, ApiError> {
    let (id, _) = build_of_sandbox(&requester, &path).await?;
    Ok(Json(BuildLogsUrl { url: format!("{}/api/sandbox/{id}/build-logs", requester.base_url.base()) }))
}

#[utoipa::path(
    get, path = "/sandbox/{sandboxIdOrName}/build-logs", operation_id = "getBuildLogs", tag = "sandbox", security(("bearer" = [])),
    params(("sandboxIdOrName" = String, Path), ("follow" = Option<bool>, Query, description = "stream until the build finishes")),
    responses((status = 200, content_type = "text/plain", body = String), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn of_sandbox(
    State(state): State<RestState>,
    requester: Requester,
    path: Segments,
    queries: Queries,
) -> Result<Response, ApiError> {
    let (_, key) = build_of_sandbox(&requester, &path).await?;
    stream(&state, key, &queries)
}

#[utoipa::path(
    get, path = "/snapshots/{id}/build-logs-url", operation_id = "getSnapshotBuildLogsUrl", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name")),
    responses((status = 200, body = BuildLogsUrl), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn url_of_snapshot(
    requester: Requester,
    path: Segments,
) -> Result<Json<BuildLogsUrl>, ApiError> {
    let key = build_of_snapshot(&requester, &path).await?;
    Ok(Json(BuildLogsUrl {
        url: format!("{}/api/snapshots/{}/build-logs", requester.base_url.base(), key.id),
    }))
}

#[utoipa::path(
    get, path = "/snapshots/{id}/build-logs", operation_id = "getSnapshotBuildLogs", tag = "snapshots", security(("bearer" = [])),
    params(("id" = String, Path, description = "id or name"), ("follow" = Option<bool>, Query, description = "stream until the build finishes")),
    responses((status = 200, content_type = "text/plain", body = String), (status = "4XX", body = ErrorBody), (status = "5XX", body = ErrorBody))
)]
pub(crate) async fn of_snapshot(
    State(state): State<RestState>,
    requester: Requester,
    path: Segments,
    queries: Queries,
) -> Result<Response, ApiError> {
    let key = build_of_snapshot(&requester, &path).await?;
    stream(&state, key, &queries)
}

async fn build_of_sandbox(requester: &Requester, path: &Segments) -> Result<(String, SnapshotKey), ApiError> {
    let view = requester.ask(regional::Get { sandbox: path.sandbox()? }).await?;
    let id = view.sandbox_id.to_string();
    let Some(build) = view.build else {
        return Err(ApiError::NotFound(format!(
            "sandbox {id} was not made from a Dockerfile, so it has no build"
        )));
    };
    let organization_id = Some(view.record.organization_id);
    Ok((id, SnapshotKey { organization_id, name: view.record.spec.snapshot, id: build.snapshot_id }))
}

async fn build_of_snapshot(requester: &Requester, path: &Segments) -> Result<SnapshotKey, ApiError> {
    let (name, record) = requester.ask(catalogue::GetSnapshot { id_or_name: reference(path)? }).await?;
    match record.source {
        SnapshotSource::Build { .. } => Ok(record.key(&name)),
        _ => Err(ApiError::NotFound(format!(
            "snapshot {name} was not made from a Dockerfile, so it has no build"
        ))),
    }
}

fn stream(state: &RestState, key: SnapshotKey, queries: &Queries) -> Result<Response, ApiError> {
    let reading = match queries.flag("follow")? {
        Some(true) => Reading::Follow,
        Some(false) | None => Reading::Now,
    };
    let closing = state.closing.clone();
    let chunks = state.build_logs.read(key, reading).map(Ok::<_, Infallible>);
    let body = Body::from_stream(chunks.take_until(closing.cancelled_owned()));
    let headers = [(CONTENT_TYPE, "text/plain; charset=utf-8"), (CACHE_CONTROL, "no-cache")];
    Ok((headers, body).into_response())
}
