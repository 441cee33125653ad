//! HTTP handlers for screen recordings.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use serde::Deserialize;
use serde_json::{Value, json};

use super::Reply;
use crate::desktop::DesktopState;
use crate::desktop::recordings::{Recording, RecordingError};
use crate::files;
use crate::http::errors::{ApiError, JsonBody};

impl From<RecordingError> for ApiError {
    fn from(error: RecordingError) -> ApiError {
        let message = error.to_string();
        match error {
            RecordingError::Unknown(_) => ApiError::not_found(message),
            RecordingError::StillActive(_) => ApiError::recording_still_active(message),
            RecordingError::Ended(_) | RecordingError::BadLabel => ApiError::bad_request(message),
            RecordingError::TooMany | RecordingError::TooManyActive => ApiError::conflict(message),
            RecordingError::NoFfmpeg => ApiError::recording_ffmpeg_not_found(message),
            RecordingError::Io(error, path) => ApiError::from_io(&error, &path),
            RecordingError::StartFailed(_) => ApiError::recording_capture_failed(message),
        }
    }
}

#[derive(Deserialize, Default)]
pub struct Start {
    label: Option<String>,
}

#[derive(Deserialize)]
pub struct Stop {
    id: String,
}

pub async fn start(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Option<Start>>,
) -> Reply<(StatusCode, Json<Recording>)> {
    let live = state
        .desktop
        .require_running(&state.sandbox)
        .await
        .map_err(ApiError::into_recording_capture_failed)?;
    let label = request.unwrap_or_default().label;
    let recording = state.desktop.recordings.start(label.as_deref(), &live).await?;
    Ok((StatusCode::CREATED, Json(recording)))
}

pub async fn stop(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Stop>,
) -> Reply<Json<Recording>> {
    state.desktop.installed(&state.sandbox).await?;
    Ok(Json(state.desktop.recordings.stop(&request.id, &state.sandbox).await?))
}

pub async fn list(State(state): State<Arc<DesktopState>>) -> Reply<Json<Value>> {
    state.desktop.installed(&state.sandbox).await?;
    Ok(Json(json!({ "recordings": state.desktop.recordings.list(&state.sandbox).await })))
}

pub async fn show(State(state): State<Arc<DesktopState>>, Path(id): Path<String>) -> Reply<Json<Recording>> {
    state.desktop.installed(&state.sandbox).await?;
    Ok(Json(state.desktop.recordings.show(&id, &state.sandbox).await?))
}

pub async fn delete(State(state): State<Arc<DesktopState>>, Path(id): Path<String>) -> Reply<StatusCode> {
    state.desktop.installed(&state.sandbox).await?;
    state.desktop.recordings.delete(&id, &state.sandbox).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub async fn download(State(state): State<Arc<DesktopState>>, Path(id): Path<String>) -> Reply<Response> {
    state.desktop.installed(&state.sandbox).await?;
    let path = state.desktop.recordings.finished(&id)?;
    files::routes::send(&state.sandbox.workers, path).await
}
