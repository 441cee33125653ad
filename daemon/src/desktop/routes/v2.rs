//! The handlers of `/v2/computeruse/…` that differ from those of API v1.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::child::environment::Update;
use crate::desktop::{self, DesktopState, ProgramStatus, SIZE_VARIABLE};
use crate::http::errors::{ApiError, JsonBody};

#[derive(Deserialize, Default)]
pub struct DesktopRequest {
    environment: Option<String>,
    resolution: Option<Resolution>,
}

#[derive(Deserialize, Serialize)]
struct Resolution {
    width: u32,
    height: u32,
}

const ENVIRONMENT: &str = "xfce";

pub async fn status(State(state): State<Arc<DesktopState>>) -> Result<Json<Value>, ApiError> {
    state.desktop.installed(&state.sandbox).await.map_err(ApiError::into_addon_unavailable)?;
    let (width, height) = desktop::size(&state.sandbox.environment.current());
    let (status, desktop) = match state.desktop.status() {
        "active" => ("active", "ready"),
        _ => ("inactive", "not_started"),
    };
    let resolution = Resolution { width, height };
    Ok(Json(json!({
        "status": status, "desktop": desktop, "environment": ENVIRONMENT, "resolution": resolution,
    })))
}

fn programs(state: &DesktopState) -> Value {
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
    Value::Object(state.desktop.statuses().into_iter().map(program).collect())
}

pub async fn start(
    State(state): State<Arc<DesktopState>>,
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
        state.sandbox.environment.update(Update { set, unset: Vec::new(), unset_value_prefix: None });
    }
    state.desktop.installed(&state.sandbox).await.map_err(ApiError::into_addon_unavailable)?;
    state.desktop.start(&state.sandbox).await?;
    Ok(Json(json!({ "message": "the desktop is running", "status": programs(&state) })))
}

pub async fn stop(State(state): State<Arc<DesktopState>>) -> Result<Json<Value>, ApiError> {
    state.desktop.installed(&state.sandbox).await.map_err(ApiError::into_addon_unavailable)?;
    state.desktop.stop(&state.sandbox).await;
    Ok(Json(json!({ "message": "the desktop is stopped", "status": programs(&state) })))
}

pub async fn restart(
    state: State<Arc<DesktopState>>,
    request: JsonBody<Option<DesktopRequest>>,
) -> Result<Json<Value>, ApiError> {
    let _stopped = stop(State(state.0.clone())).await?;
    let _started = start(state, request).await?;
    Ok(Json(json!({ "message": "the desktop was restarted", "status": "active", "desktop": "ready" })))
}

pub async fn process_status(State(state): State<Arc<DesktopState>>) -> Result<Json<Value>, ApiError> {
    state.desktop.installed(&state.sandbox).await.map_err(ApiError::into_addon_unavailable)?;
    Ok(Json(programs(&state)))
}
