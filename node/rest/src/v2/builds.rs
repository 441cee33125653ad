//! Image builds and their logs, as plain text or resumable server-sent events.

use std::convert::Infallible;
use std::time::Duration;

use atoll_api_rest::{BuildLogsUrl, Timestamp};
use atoll_consensus::state::cluster::{SnapshotKey, SnapshotRecord, SnapshotSource, SnapshotState};
use atoll_ops::regional as ops;
use atoll_store::build_logs::LogReadMode;
use axum::Json;
use axum::body::Body;
use axum::extract::State;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use http::header::{CACHE_CONTROL, CONTENT_TYPE};
use serde_json::{Value, json};

use super::images::{self, reference};
use super::model::{ImageBuild, ImageBuildPage};
use super::sandboxes::id_param;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{PathParams, QueryParams};

/// Clients reject larger events.
const EVENT_BYTES_MAX: usize = 64 * 1024;
/// How long to wait for a build's final status, which may reach the catalogue after its log ends.
const FINAL_STATUS_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const MIB_PER_GIB: u32 = 1024;

/// Lists an image's builds. The list has one entry if the image was built from a Dockerfile, and is empty
/// otherwise.
#[utoipa::path(
    get, path = "/images/{id}/builds", operation_id = "listImageBuilds", tag = "images", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = ImageBuildPage), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn list(requester: Requester, path: PathParams) -> Result<Json<ImageBuildPage>, ApiError> {
    let (_, record) = images::find(&requester, reference(&path)?).await?;
    let is_built = matches!(record.source, SnapshotSource::Build { .. });
    Ok(Json(ImageBuildPage { image_builds: is_built.then(|| to_dto(&record)).into_iter().collect() }))
}

fn to_dto(record: &SnapshotRecord) -> ImageBuild {
    let status = match &record.state {
        SnapshotState::Active | SnapshotState::Inactive => "succeeded",
        SnapshotState::Error { .. } | SnapshotState::BuildFailed { .. } => "failed",
        _ => "running",
    };
    let ended_at_ms = (status != "running").then_some(record.updated_at_ms.max(record.created_at_ms));
    ImageBuild {
        id: format!("{}-{}", record.id, record.attempt),
        image_id: record.id.to_string(),
        status,
        error: record.state.reason().map(str::to_owned),
        charge_status: "off",
        cpu: f64::from(record.default_resources.cpu) / 2.0,
        memory_mib: record.default_resources.memory_gib * MIB_PER_GIB,
        region_id: record.made_in.as_ref().map(ToString::to_string).unwrap_or_default(),
        created_at: Timestamp(record.created_at_ms),
        started_at: Timestamp(record.created_at_ms),
        ended_at: ended_at_ms.map(Timestamp),
        updated_at: Timestamp(record.updated_at_ms.max(record.created_at_ms)),
        duration_seconds: ended_at_ms.map_or(0, |ms| (ms - record.created_at_ms) / 1000),
    }
}

#[utoipa::path(
    get, path = "/images/{id}/build-logs-url", operation_id = "getImageBuildLogsUrl", tag = "images", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = BuildLogsUrl), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn image_log_url(
    requester: Requester,
    path: PathParams,
) -> Result<Json<BuildLogsUrl>, ApiError> {
    let (_, record) = images::find(&requester, reference(&path)?).await?;
    Ok(Json(BuildLogsUrl {
        url: format!("{}/api/v2/build-logs/images/{}", requester.base_url.base(), record.id),
    }))
}

#[utoipa::path(
    get, path = "/sandboxes/{id}/build-logs-url", operation_id = "getSandboxBuildLogsUrl", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = BuildLogsUrl), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn sandbox_log_url(
    requester: Requester,
    path: PathParams,
) -> Result<Json<BuildLogsUrl>, ApiError> {
    let view = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
    Ok(Json(BuildLogsUrl {
        url: format!("{}/api/v2/build-logs/sandboxes/{}", requester.base_url.base(), view.sandbox_id),
    }))
}

/// Returns the log of a build, as text or as server-sent events.
#[utoipa::path(
    get, path = "/build-logs/{kind}/{id}", operation_id = "readBuildLogs", tag = "images", security(("bearer" = [])),
    params(
        ("kind" = String, Path, description = "images or sandboxes"), ("id" = String, Path),
        ("follow" = Option<bool>, Query, description = "stream until the build finishes"),
        ("format" = Option<String>, Query, description = "text or sse"),
        ("cursor" = Option<String>, Query, description = "the id of the last event that was read"),
    ),
    responses((status = 200, content_type = "text/plain", body = String), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn read(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    queries: QueryParams,
) -> Result<Response, ApiError> {
    let image = match path.text("kind")? {
        "images" => Some(reference(&path)?),
        "sandboxes" => {
            let view = requester.perform(ops::Get { sandbox: id_param(&path)? }).await?;
            view.build.map(|build| build.snapshot_id.to_string())
        }
        _ => return Err(ApiError::NotFound("build logs exist only for images and sandboxes".to_owned())),
    };
    let build_key = match image {
        None => None,
        Some(image) => {
            let (name, record) = images::find(&requester, image).await?;
            matches!(record.source, SnapshotSource::Build { .. }).then(|| record.key(&name))
        }
    };
    let cursor = queries.number("cursor", 0..=i64::MAX)?.unwrap_or(0).unsigned_abs();
    let mode = if queries.flag("follow")? == Some(true) { LogReadMode::Follow } else { LogReadMode::Now };
    let is_text = match queries.text("format")? {
        None | Some("text") => true,
        Some("sse") => false,
        Some(_) => return Err(ApiError::Invalid("format must be text or sse".to_owned())),
    };
    let chunks = match build_key.clone() {
        Some(key) => state.build_logs.read(key, mode),
        None => stream::empty().boxed(),
    };
    let shutdown = state.shutdown.clone();
    let chunks = chunks.take_until(shutdown.cancelled_owned()).boxed();
    let (kind, body) = match is_text {
        true => ("text/plain; charset=utf-8", Body::from_stream(chunks.map(Ok::<_, Infallible>))),
        false => {
            let events = events(chunks, cursor).chain(stream::once(done_event(requester, build_key, state)));
            ("text/event-stream", Body::from_stream(events.map(Ok::<_, Infallible>)))
        }
    };
    Ok(([(CONTENT_TYPE, kind), (CACHE_CONTROL, "no-cache")], body).into_response())
}

/// Converts log chunks to server-sent events. `cursor` is the number of bytes that the client has already
/// received.
fn events(chunks: BoxStream<'static, Bytes>, cursor: u64) -> impl Stream<Item = Bytes> {
    let pieces = chunks.flat_map(|chunk| {
        let starts = (0..chunk.len()).step_by(EVENT_BYTES_MAX).collect::<Vec<_>>();
        stream::iter(starts.into_iter().map(move |at| chunk.slice(at..chunk.len().min(at + EVENT_BYTES_MAX))))
    });
    pieces
        .scan(0, move |offset: &mut u64, piece| {
            let start = *offset;
            *offset += piece.len() as u64;
            let seen = usize::try_from(cursor.saturating_sub(start)).unwrap_or(usize::MAX).min(piece.len());
            std::future::ready(Some((start + seen as u64, piece.slice(seen..))))
        })
        .filter(|(_, piece)| std::future::ready(!piece.is_empty()))
        .map(|(start, piece)| {
            let next = start + piece.len() as u64;
            let data = json!({
                "data_base64": STANDARD.encode(&piece), "start_offset": start.to_string(), "next_offset": next.to_string(),
            });
            event("log", Some(next), &data)
        })
}

async fn done_event(requester: Requester, build_key: Option<SnapshotKey>, state: RestState) -> Bytes {
    let Some(key) = build_key else {
        let reason = json!({ "status": "ready", "reason": "not_applicable", "output_complete": true });
        return event("done", None, &reason);
    };
    let final_status = async {
        loop {
            match images::find(&requester, key.id.to_string()).await {
                Ok((_, record)) => match images::status(&record.state) {
                    "pending" | "building" => tokio::time::sleep(POLL_INTERVAL).await,
                    status => return (status, "terminal"),
                },
                Err(_) => return ("deleted", "resource_deleted"),
            }
        }
    };
    let (status, reason) =
        tokio::time::timeout(FINAL_STATUS_TIMEOUT, final_status).await.unwrap_or(("building", "deadline"));
    let data =
        json!({ "status": status, "reason": reason, "output_complete": !state.shutdown.is_cancelled() });
    event("done", None, &data)
}

fn event(kind: &str, cursor: Option<u64>, data: &Value) -> Bytes {
    let id = cursor.map(|cursor| format!("id: {cursor}\n")).unwrap_or_default();
    format!("event: {kind}\n{id}data: {data}\n\n").into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn log_resumes_from_cursor() {
        let chunks =
            || stream::iter([Bytes::from_static(b"step 1\n"), Bytes::from_static(b"step 2\n")]).boxed();
        let read_from = async |cursor| {
            let events: Vec<Bytes> = events(chunks(), cursor).collect().await;
            String::from_utf8(events.concat()).unwrap()
        };

        assert_eq!(read_from(0).await.matches("event: log").count(), 2);
        let rest = read_from(9).await;
        assert!(
            rest.contains(&STANDARD.encode("ep 2\n")) && rest.contains("id: 14") && !rest.contains("id: 7"),
            "{rest}"
        );
        assert_eq!(read_from(14).await, "");
    }
}
