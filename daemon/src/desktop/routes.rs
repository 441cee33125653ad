//! HTTP handlers for `/computeruse/…`.

pub mod accessibility;
mod input;
mod recordings;
pub mod v2;

use std::sync::Arc;

use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::DesktopState;
use super::agent::{AgentRequest, Format, Region, ScreenshotOptions};
use crate::http::errors::{ApiError, Params};

type Reply<T> = Result<T, ApiError>;

const JPEG_QUALITY: u8 = 85;
/// Smaller images are illegible, and upscaling adds no detail.
const SCALES: std::ops::RangeInclusive<f32> = 0.1..=1.0;

pub fn router() -> Router<Arc<DesktopState>> {
    let processes = Router::new()
        .route("/computeruse/start", post(start))
        .route("/computeruse/stop", post(stop))
        .route("/computeruse/status", get(status))
        .route("/computeruse/process-status", get(status))
        .route("/computeruse/process/{name}/status", get(process_status))
        .route("/computeruse/process/{name}/logs", get(process_logs))
        .route("/computeruse/process/{name}/errors", get(process_errors))
        .route("/computeruse/process/{name}/restart", post(restart));
    let screen = Router::new()
        .route("/computeruse/screenshot", get(screenshot))
        .route("/computeruse/screenshot/region", get(region_screenshot))
        .route("/computeruse/screenshot/compressed", get(compressed_screenshot))
        .route("/computeruse/screenshot/region/compressed", get(compressed_region_screenshot))
        .route("/computeruse/display/info", get(display_info))
        .route("/computeruse/display/windows", get(windows));
    let input = Router::new()
        .route("/computeruse/mouse/position", get(input::position))
        .route("/computeruse/mouse/move", post(input::move_mouse))
        .route("/computeruse/mouse/click", post(input::click))
        .route("/computeruse/mouse/drag", post(input::drag))
        .route("/computeruse/mouse/scroll", post(input::scroll))
        .route("/computeruse/mouse/down", post(input::mouse_down))
        .route("/computeruse/mouse/up", post(input::mouse_up))
        .route("/computeruse/keyboard/type", post(input::type_text))
        .route("/computeruse/keyboard/key", post(input::press_key))
        .route("/computeruse/keyboard/hotkey", post(input::press_hotkey))
        .route("/computeruse/keyboard/down", post(input::key_down))
        .route("/computeruse/keyboard/up", post(input::key_up));
    let accessibility = Router::new()
        .route("/computeruse/a11y/tree", get(accessibility::tree))
        .route("/computeruse/a11y/find", post(accessibility::find))
        .route("/computeruse/a11y/node/focus", post(accessibility::focus))
        .route("/computeruse/a11y/node/invoke", post(accessibility::invoke))
        .route("/computeruse/a11y/node/value", post(accessibility::set_value));
    let recordings = Router::new()
        .route("/computeruse/recordings", get(recordings::list))
        .route("/computeruse/recordings/start", post(recordings::start))
        .route("/computeruse/recordings/stop", post(recordings::stop))
        .route("/computeruse/recordings/{id}", get(recordings::show).delete(recordings::delete))
        .route("/computeruse/recordings/{id}/download", get(recordings::download));
    processes.merge(screen).merge(input).merge(accessibility).merge(recordings)
}

async fn start(State(state): State<Arc<DesktopState>>) -> Reply<Json<Value>> {
    state.desktop.start(&state.sandbox).await?;
    Ok(Json(json!({ "message": "the desktop is running", "status": state.desktop.statuses() })))
}

async fn stop(State(state): State<Arc<DesktopState>>) -> Reply<Json<Value>> {
    state.desktop.installed(&state.sandbox).await?;
    state.desktop.stop(&state.sandbox).await;
    Ok(Json(json!({ "message": "the desktop is stopped", "status": state.desktop.statuses() })))
}

async fn status(State(state): State<Arc<DesktopState>>) -> Reply<Json<Value>> {
    state.desktop.installed(&state.sandbox).await?;
    Ok(Json(json!({ "status": state.desktop.status() })))
}

async fn process_status(
    State(state): State<Arc<DesktopState>>,
    Path(name): Path<String>,
) -> Reply<Json<Value>> {
    state.desktop.installed(&state.sandbox).await?;
    let program = state.desktop.program(&name)?;
    Ok(Json(json!({ "processName": program.name, "running": program.pid().is_some() })))
}

async fn process_logs(
    State(state): State<Arc<DesktopState>>,
    Path(name): Path<String>,
) -> Reply<Json<Value>> {
    state.desktop.installed(&state.sandbox).await?;
    let program = state.desktop.program(&name)?;
    Ok(Json(json!({ "processName": program.name, "logs": program.output.text() })))
}

async fn process_errors(
    State(state): State<Arc<DesktopState>>,
    Path(name): Path<String>,
) -> Reply<Json<Value>> {
    state.desktop.installed(&state.sandbox).await?;
    let program = state.desktop.program(&name)?;
    Ok(Json(json!({ "processName": program.name, "errors": program.errors.text() })))
}

async fn restart(State(state): State<Arc<DesktopState>>, Path(name): Path<String>) -> Reply<Json<Value>> {
    state.desktop.restart(&name, &state.sandbox).await?;
    Ok(Json(json!({ "message": format!("{name} runs again"), "processName": name })))
}

/// SDKs up to 0.110 send `show_cursor`, here and in the queries below.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CursorQuery {
    #[serde(alias = "show_cursor")]
    show_cursor: Option<bool>,
}

/// The fields are repeated because query strings cannot be deserialized into nested types.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RegionQuery {
    x: i32,
    y: i32,
    width: i32,
    height: i32,
    #[serde(alias = "show_cursor")]
    show_cursor: Option<bool>,
    format: Option<Format>,
    quality: Option<u8>,
    scale: Option<f32>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct CompressedQuery {
    #[serde(alias = "show_cursor")]
    show_cursor: Option<bool>,
    format: Option<Format>,
    quality: Option<u8>,
    scale: Option<f32>,
}

impl RegionQuery {
    fn region(&self) -> Region {
        Region { x: self.x, y: self.y, width: self.width, height: self.height }
    }
}

async fn screenshot(
    State(state): State<Arc<DesktopState>>,
    Params(query): Params<CursorQuery>,
) -> Reply<Json<Box<RawValue>>> {
    capture(&state, lossless(None, query.show_cursor)).await
}

async fn region_screenshot(
    State(state): State<Arc<DesktopState>>,
    Params(query): Params<RegionQuery>,
) -> Reply<Json<Box<RawValue>>> {
    capture(&state, lossless(Some(query.region()), query.show_cursor)).await
}

async fn compressed_screenshot(
    State(state): State<Arc<DesktopState>>,
    Params(query): Params<CompressedQuery>,
) -> Reply<Json<Box<RawValue>>> {
    let CompressedQuery { show_cursor, format, quality, scale } = query;
    capture(&state, compressed(None, show_cursor, format, quality, scale)?).await
}

async fn compressed_region_screenshot(
    State(state): State<Arc<DesktopState>>,
    Params(query): Params<RegionQuery>,
) -> Reply<Json<Box<RawValue>>> {
    let region = query.region();
    let RegionQuery { show_cursor, format, quality, scale, .. } = query;
    capture(&state, compressed(Some(region), show_cursor, format, quality, scale)?).await
}

fn lossless(region: Option<Region>, show_cursor: Option<bool>) -> ScreenshotOptions {
    let show_cursor = show_cursor.unwrap_or(false);
    ScreenshotOptions { region, format: Format::Png, quality: JPEG_QUALITY, scale: 1.0, show_cursor }
}

fn compressed(
    region: Option<Region>,
    show_cursor: Option<bool>,
    format: Option<Format>,
    quality: Option<u8>,
    scale: Option<f32>,
) -> Reply<ScreenshotOptions> {
    let quality = quality.unwrap_or(JPEG_QUALITY);
    if quality > 100 {
        return Err(ApiError::bad_request("quality must be between 1 and 100"));
    }
    let scale = scale.unwrap_or(1.0);
    if !SCALES.contains(&scale) {
        return Err(ApiError::bad_request("scale must be between 0.1 and 1.0"));
    }
    Ok(ScreenshotOptions {
        region,
        format: format.unwrap_or(Format::Jpeg),
        quality: quality.max(1),
        scale,
        show_cursor: show_cursor.unwrap_or(false),
    })
}

async fn capture(state: &DesktopState, options: ScreenshotOptions) -> Reply<Json<Box<RawValue>>> {
    call_agent(state, &AgentRequest::Picture(options)).await
}

#[derive(Serialize)]
struct Displays {
    displays: [Box<RawValue>; 1],
}

#[derive(Serialize)]
struct Windows {
    windows: Vec<Box<RawValue>>,
    /// Required by SDKs up to 0.110.
    count: usize,
}

async fn display_info(State(state): State<Arc<DesktopState>>) -> Reply<Json<Displays>> {
    let Json(display) = call_agent(&state, &AgentRequest::Display).await?;
    Ok(Json(Displays { displays: [display] }))
}

async fn windows(State(state): State<Arc<DesktopState>>) -> Reply<Json<Windows>> {
    let Json(windows) = call_agent(&state, &AgentRequest::Windows).await?;
    let windows: Vec<Box<RawValue>> = serde_json::from_str(windows.get()).map_err(|error| {
        ApiError::internal(format!("invalid window list from the desktop agent: {error}"))
    })?;
    Ok(Json(Windows { count: windows.len(), windows }))
}

/// Sends a request to the agent and returns its response unchanged.
async fn call_agent(state: &DesktopState, request: &AgentRequest) -> Reply<Json<Box<RawValue>>> {
    let live = state.desktop.require_running(&state.sandbox).await?;
    state.desktop.call_agent(&live, request).await.map(Json)
}
