//! Endpoints that describe the daemon and its sandbox, and that set the environment of future processes.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use atoll_api::incidents::Incident;
use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::child::environment::{Update, first_invalid};
use crate::http::errors::{ApiError, JsonBody};
use crate::sandbox::Sandbox;
use crate::{incidents, limits};

pub async fn incidents() -> Json<VecDeque<Incident>> {
    limits::observe_oom_kills();
    Json(incidents::latest())
}

pub const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Serialize)]
pub struct Dir {
    dir: String,
}

pub async fn version() -> Json<Value> {
    Json(json!({ "version": format!("v{VERSION}") }))
}

pub async fn work_dir(State(sandbox): State<Arc<Sandbox>>) -> Json<Dir> {
    Json(Dir { dir: sandbox.work_dir.to_string_lossy().into_owned() })
}

pub async fn home_dir(State(sandbox): State<Arc<Sandbox>>) -> Json<Dir> {
    Json(Dir { dir: sandbox.launcher.account().home.to_string_lossy().into_owned() })
}

#[derive(Deserialize)]
pub struct InitRequest {
    /// A telemetry token. It is ignored, because this daemon sends no telemetry.
    #[serde(rename = "token")]
    _token: Option<String>,
}

pub async fn init(JsonBody(_): JsonBody<InitRequest>) -> Json<Value> {
    Json(json!({ "message": "daemon is initialized" }))
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EnvRequest {
    set: Option<HashMap<String, String>>,
    unset: Option<Vec<String>>,
    unset_value_prefix: Option<String>,
}

pub async fn update_env(
    State(sandbox): State<Arc<Sandbox>>,
    JsonBody(request): JsonBody<EnvRequest>,
) -> Result<Json<Value>, ApiError> {
    let set = request.set.unwrap_or_default();
    if let Some(name) = first_invalid(&set) {
        return Err(ApiError::bad_request(format!("invalid environment variable: {name:?}")));
    }
    sandbox.environment.update(Update {
        set: set.into_iter().collect(),
        unset: request.unset.unwrap_or_default(),
        unset_value_prefix: request.unset_value_prefix,
    });
    Ok(Json(json!({ "message": "environment is updated" })))
}
