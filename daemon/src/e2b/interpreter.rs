//! The HTTP API of E2B's code interpreter, backed by [`crate::exec::interpreter`].

mod contexts;
mod lines;

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Path, State};
use axum::response::Response;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::Value;

use super::caller::Caller;
use super::{E2bState, Reply};
use crate::exec::interpreter::RunRequest;
use crate::exec::request_env::checked_envs;
use crate::http::errors::{ApiError, JsonBody};
pub use contexts::Contexts;
use contexts::Kernel;

pub fn router() -> Router<Arc<E2bState>> {
    Router::new()
        .route("/health", get(async || Json("OK")))
        .route("/execute", post(execute))
        .route("/contexts", get(list).post(create))
        .route("/contexts/{id}", delete(remove))
        .route("/contexts/{id}/restart", post(restart))
}

#[derive(Deserialize)]
struct ExecuteRequest {
    code: String,
    context_id: Option<String>,
    language: Option<String>,
    env_vars: Option<HashMap<String, String>>,
}

#[derive(Deserialize)]
struct CreateRequest {
    language: Option<String>,
    cwd: Option<String>,
}

async fn execute(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<ExecuteRequest>,
) -> Reply<Response> {
    let contexts = &state.e2b.contexts;
    let id = match (&request.context_id, &request.language) {
        (Some(_), Some(_)) => {
            return Err(ApiError::bad_request("set either context_id or language, not both"));
        }
        (Some(id), None) => id.as_str(),
        (None, language) => contexts.ensure_default(&state.sandbox, Kernel::parse(language.as_deref())?),
    };
    let envs = checked_envs(request.env_vars)?;
    let run = RunRequest { code: request.code, envs, cwd: None, timeout: None, report_results: true };
    let (execution_count, events) = contexts.submit(&state.sandbox, id, run)?;
    Ok(lines::respond(execution_count, events, state.waiters.add()))
}

async fn create(
    State(state): State<Arc<E2bState>>,
    JsonBody(request): JsonBody<CreateRequest>,
) -> Reply<Json<Value>> {
    let kernel = Kernel::parse(request.language.as_deref())?;
    let cwd = Caller::new(state.clone(), "").await?.resolve(&request.cwd.unwrap_or_default())?;
    state.e2b.contexts.create(&state.sandbox, kernel, cwd).await.map(Json)
}

async fn list(State(state): State<Arc<E2bState>>) -> Json<Vec<Value>> {
    // E2B starts these two with the sandbox. Here they have no process until their first run.
    for kernel in [Kernel::PYTHON, Kernel::JAVASCRIPT] {
        state.e2b.contexts.ensure_default(&state.sandbox, kernel);
    }
    Json(state.e2b.contexts.list())
}

async fn restart(State(state): State<Arc<E2bState>>, Path(id): Path<String>) -> Reply<()> {
    state.e2b.contexts.restart(&id).await
}

async fn remove(State(state): State<Arc<E2bState>>, Path(id): Path<String>) -> Reply<()> {
    state.e2b.contexts.remove(&id).await
}
