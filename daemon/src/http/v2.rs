//! The routes that toolbox API v2 adds or changes. All other `/v2/…` requests fall through to v1.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::errors::{ApiError, JsonBody, unknown_method};
use super::mcp;
use crate::desktop::routes::accessibility;
use crate::desktop::{self, ProgramStatus, SIZE_VARIABLE};
use crate::exec::environment::{Update, first_invalid};
use crate::exec::interpreter;
use crate::exec::interpreter::InterpreterError;
use crate::exec::jobs::{follow, routes as jobs};
use crate::exec::process::checked_envs;
use crate::files::routes as files;
use crate::metrics;
use crate::state::Daemon;

pub fn router() -> Router<Arc<Daemon>> {
    Router::new()
        .route("/processes", get(jobs::list).post(jobs::create))
        .route("/processes:kill", post(jobs::kill_by_tag))
        .route("/processes/{id}", get(jobs::show).delete(jobs::delete))
        .route("/processes/{id}/wait", get(jobs::wait))
        .route("/processes/{id}/logs", get(jobs::logs))
        .route("/processes/{id}/signals", post(jobs::signal))
        .route("/processes/{id}/stdin", post(jobs::stdin))
        .route("/processes/{id}/resize", post(jobs::resize))
        .route("/processes/{id}/attach", get(follow::attach))
        .route("/sessions", get(list_contexts).post(create_context))
        .route("/sessions/{id}", delete(delete_context))
        .route("/files", get(files::list_with_paths).delete(files::delete))
        .route("/files/info", get(files::info_with_path))
        .route("/files/search", get(files::search_with_skipped))
        .route("/files/bulk-upload", post(files::bulk_upload_partial))
        .route("/files/watch", get(crate::files::watch::watch))
        .route("/env", post(update_env))
        .route("/system/metrics", get(show_metrics))
        .route("/computeruse/status", get(desktop_status))
        .route("/computeruse/start", post(start_desktop))
        .route("/computeruse/restart", post(restart_desktop))
        .route("/computeruse/stop", post(stop_desktop))
        .route("/computeruse/process-status", get(desktop_programs))
        .route("/computeruse/a11y/tree", get(accessibility::tree_with_bounds))
        .route("/computeruse/a11y/find", post(accessibility::find_with_bounds))
        .route("/docker/status", get(crate::docker::status::show))
        .route("/mcp", post(mcp::handle))
        .route("/volumes/{id}/pull", post(pull_volume))
        .method_not_allowed_fallback(unknown_method)
}

#[derive(Deserialize)]
struct EnvRequest {
    env: Option<HashMap<String, String>>,
    unset: Option<Vec<String>>,
}

async fn update_env(
    State(daemon): State<Arc<Daemon>>,
    JsonBody(request): JsonBody<EnvRequest>,
) -> Result<StatusCode, ApiError> {
    let set = request.env.unwrap_or_default();
    if let Some(name) = first_invalid(&set) {
        return Err(ApiError::bad_request(format!("invalid environment variable: {name:?}")));
    }
    daemon.environment.update(Update {
        set: set.into_iter().collect(),
        unset: request.unset.unwrap_or_default(),
        unset_value_prefix: None,
    });
    Ok(StatusCode::NO_CONTENT)
}

async fn show_metrics(State(daemon): State<Arc<Daemon>>) -> Result<Json<Value>, ApiError> {
    let now = metrics::current(&daemon)?;
    Ok(Json(now.to_v2()))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PullRequest {
    request_id: Option<String>,
}

/// Does nothing, because all sandboxes always see a volume's current contents.
async fn pull_volume(
    Path(_volume): Path<String>,
    JsonBody(PullRequest { request_id }): JsonBody<PullRequest>,
) -> Json<Value> {
    Json(json!({ "requestId": request_id.unwrap_or_default(), "manifestId": "", "status": "unchanged" }))
}

#[derive(Deserialize, Default)]
struct DesktopRequest {
    environment: Option<String>,
    resolution: Option<Resolution>,
}

#[derive(Deserialize, Serialize)]
struct Resolution {
    width: u32,
    height: u32,
}

const ENVIRONMENT: &str = "xfce";

async fn desktop_status(State(daemon): State<Arc<Daemon>>) -> Result<Json<Value>, ApiError> {
    daemon.desktop.installed(&daemon).await.map_err(ApiError::into_addon_unavailable)?;
    let (width, height) = desktop::size(&daemon.environment.with(&Default::default()));
    let (status, desktop) = match daemon.desktop.status() {
        "active" => ("active", "ready"),
        _ => ("inactive", "not_started"),
    };
    let resolution = Resolution { width, height };
    Ok(Json(json!({
        "status": status, "desktop": desktop, "environment": ENVIRONMENT, "resolution": resolution,
    })))
}

fn programs(daemon: &Daemon) -> Value {
    let program = |(name, status): (&'static str, ProgramStatus)| {
        let mut view = json!({
            "Running": status.running, "Failed": false, "Status": if status.running { "running" } else { "stopped" },
            "Priority": status.priority, "AutoRestart": status.auto_restart, "RestartAttempts": 0, "RestartBackoffMs": 0,
        });
        if let Some(pid) = status.pid {
            view["Pid"] = pid.into();
        }
        (name.to_owned(), view)
    };
    Value::Object(daemon.desktop.statuses().into_iter().map(program).collect())
}

async fn start_desktop(
    State(daemon): State<Arc<Daemon>>,
    JsonBody(request): JsonBody<Option<DesktopRequest>>,
) -> Result<Json<Value>, ApiError> {
    let DesktopRequest { environment, resolution } = request.unwrap_or_default();
    if environment.is_some_and(|environment| environment != ENVIRONMENT) {
        return Err(ApiError::unsupported(format!("the desktop's environment is {ENVIRONMENT}")));
    }
    if let Some(Resolution { width, height }) = resolution {
        let set = [(SIZE_VARIABLE.to_owned(), format!("{width}x{height}"))].into();
        if desktop::size(&set) != (width, height) {
            return Err(ApiError::bad_request(format!("a desktop cannot have {width} x {height} pixels")));
        }
        daemon.environment.update(Update { set, unset: Vec::new(), unset_value_prefix: None });
    }
    daemon.desktop.installed(&daemon).await.map_err(ApiError::into_addon_unavailable)?;
    daemon.desktop.start(&daemon).await?;
    Ok(Json(json!({ "message": "the desktop is running", "status": programs(&daemon) })))
}

async fn stop_desktop(State(daemon): State<Arc<Daemon>>) -> Result<Json<Value>, ApiError> {
    daemon.desktop.installed(&daemon).await.map_err(ApiError::into_addon_unavailable)?;
    daemon.desktop.stop(&daemon).await;
    Ok(Json(json!({ "message": "the desktop is stopped", "status": programs(&daemon) })))
}

async fn restart_desktop(
    state: State<Arc<Daemon>>,
    request: JsonBody<Option<DesktopRequest>>,
) -> Result<Json<Value>, ApiError> {
    let _stopped = stop_desktop(State(state.0.clone())).await?;
    let _started = start_desktop(state, request).await?;
    Ok(Json(json!({ "message": "the desktop was restarted", "status": "active", "desktop": "ready" })))
}

async fn desktop_programs(State(daemon): State<Arc<Daemon>>) -> Result<Json<Value>, ApiError> {
    daemon.desktop.installed(&daemon).await.map_err(ApiError::into_addon_unavailable)?;
    Ok(Json(programs(&daemon)))
}

#[derive(Deserialize)]
struct ContextRequest {
    id: Option<String>,
    kernel: Option<String>,
    cwd: Option<String>,
    env: Option<HashMap<String, String>>,
}

const CONTEXT_ID_BYTES_MAX: usize = 256;

impl ApiError {
    /// Maps an interpreter error for API v2, which calls contexts "sessions".
    pub fn from_context_error(error: InterpreterError) -> ApiError {
        match error {
            InterpreterError::Unknown(_) => ApiError::session_not_found(error.to_string()),
            InterpreterError::Language(_) => ApiError::unsupported(error.to_string()),
            error => error.into(),
        }
    }
}

fn context_view(context: &interpreter::Context) -> Value {
    use time::format_description::well_known::Rfc3339;
    json!({
        "id": context.id,
        "active": context.is_active(),
        "createdAt": context.created_at.format(&Rfc3339).unwrap_or_default(),
        "cwd": context.cwd,
        "kernel": context.language.name(),
        "kernelProcessId": context.id,
        "processIds": [],
    })
}

async fn create_context(
    State(daemon): State<Arc<Daemon>>,
    JsonBody(request): JsonBody<ContextRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let cwd = daemon.resolve(request.cwd.as_deref().unwrap_or_default());
    if request.id.as_ref().is_some_and(|id| !(1..=CONTEXT_ID_BYTES_MAX).contains(&id.len())) {
        return Err(ApiError::bad_request(format!("an id must have 1 to {CONTEXT_ID_BYTES_MAX} bytes")));
    }
    let envs = checked_envs(request.env)?;
    let language =
        request.kernel.as_deref().unwrap_or_default().parse().map_err(ApiError::from_context_error)?;
    let created = daemon.interpreters.create(&daemon, language, request.id, cwd, envs);
    let context = created.await.map_err(ApiError::from_context_error)?;
    Ok((StatusCode::CREATED, Json(context_view(&context))))
}

async fn list_contexts(State(daemon): State<Arc<Daemon>>) -> Json<Value> {
    let items: Vec<_> = daemon.interpreters.list().iter().map(|context| context_view(context)).collect();
    Json(json!({ "items": items }))
}

async fn delete_context(
    State(daemon): State<Arc<Daemon>>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let deleted = daemon.interpreters.delete(&id).await;
    deleted.map_err(ApiError::from_context_error)?;
    Ok(StatusCode::NO_CONTENT)
}
