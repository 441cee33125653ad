//! The routes that toolbox API v2 adds or changes. All other `/v2/…` requests fall through to v1.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};

use super::features::States;
use super::mcp;
use crate::child::environment::{Update, first_invalid};
use crate::desktop;
use crate::desktop::routes::accessibility;
use crate::exec::interpreter;
use crate::exec::jobs::{follow, routes as jobs};
use crate::files::routes as files;
use crate::git::branches;
use crate::http::errors::{ApiError, JsonBody, unknown_method};
use crate::metrics::{self, Sampler};
use crate::sandbox::Sandbox;

pub fn router(states: &States) -> Router {
    let jobs = Router::new()
        .route("/processes", get(jobs::list).post(jobs::create))
        .route("/processes:kill", post(jobs::kill_by_tag))
        .route("/processes/{id}", get(jobs::show).delete(jobs::delete))
        .route("/processes/{id}/wait", get(jobs::wait))
        .route("/processes/{id}/logs", get(jobs::logs))
        .route("/processes/{id}/signals", post(jobs::signal))
        .route("/processes/{id}/stdin", post(jobs::stdin))
        .route("/processes/{id}/resize", post(jobs::resize))
        .route("/processes/{id}/attach", get(follow::attach))
        .with_state(states.jobs());
    let interpreters = Router::new()
        .route("/sessions", get(interpreter::routes::v2::list).post(interpreter::routes::v2::create))
        .route("/sessions/{id}", delete(interpreter::routes::v2::delete))
        .with_state(states.interpreters());
    let desktop = Router::new()
        .route("/computeruse/status", get(desktop::routes::v2::status))
        .route("/computeruse/start", post(desktop::routes::v2::start))
        .route("/computeruse/restart", post(desktop::routes::v2::restart))
        .route("/computeruse/stop", post(desktop::routes::v2::stop))
        .route("/computeruse/process-status", get(desktop::routes::v2::process_status))
        .route("/computeruse/a11y/tree", get(accessibility::tree_with_bounds))
        .route("/computeruse/a11y/find", post(accessibility::find_with_bounds))
        .with_state(states.desktop());
    Router::new()
        .route("/files", get(files::list_with_paths).delete(files::delete))
        .route("/files/info", get(files::info_with_path))
        .route("/files/search", get(files::search_with_skipped))
        .route("/files/bulk-upload", post(files::bulk_upload_partial))
        .route("/files/watch", get(crate::files::watch::watch))
        .route(
            "/git/branches",
            get(branches::list).post(branches::create).delete(branches::delete).with_state(states.git()),
        )
        .route("/env", post(update_env))
        .route("/system/metrics", get(show_metrics).with_state(states.features.metrics.clone()))
        .route("/docker/status", get(crate::docker::status::show).with_state(states.docker()))
        .route("/mcp", post(mcp::handle))
        .route("/volumes/{id}/pull", post(pull_volume))
        .with_state(states.sandbox.clone())
        .merge(jobs)
        .merge(interpreters)
        .merge(desktop)
        .method_not_allowed_fallback(unknown_method)
}

#[derive(Deserialize)]
struct EnvRequest {
    env: Option<HashMap<String, String>>,
    unset: Option<Vec<String>>,
}

async fn update_env(
    State(sandbox): State<Arc<Sandbox>>,
    JsonBody(request): JsonBody<EnvRequest>,
) -> Result<StatusCode, ApiError> {
    let set = request.env.unwrap_or_default();
    if let Some(name) = first_invalid(&set) {
        return Err(ApiError::bad_request(format!("invalid environment variable: {name:?}")));
    }
    sandbox.environment.update(Update {
        set: set.into_iter().collect(),
        unset: request.unset.unwrap_or_default(),
        unset_value_prefix: None,
    });
    Ok(StatusCode::NO_CONTENT)
}

async fn show_metrics(State(sampler): State<Arc<Sampler>>) -> Result<Json<Value>, ApiError> {
    let now = metrics::measure(&sampler)?;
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
