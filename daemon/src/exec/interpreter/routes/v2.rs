//! HTTP handlers for `/v2/sessions…`, which is API v2's name for interpreter contexts.

use std::collections::HashMap;
use std::sync::Arc;

use axum::Json;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::exec::interpreter::{self, InterpreterError, InterpreterState};
use crate::exec::request_env::checked_envs;
use crate::http::errors::{ApiError, JsonBody};

#[derive(Deserialize)]
pub struct ContextRequest {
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

pub async fn create(
    State(state): State<Arc<InterpreterState>>,
    JsonBody(request): JsonBody<ContextRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let cwd = state.sandbox.resolve(request.cwd.as_deref().unwrap_or_default());
    if request.id.as_ref().is_some_and(|id| !(1..=CONTEXT_ID_BYTES_MAX).contains(&id.len())) {
        return Err(ApiError::bad_request(format!("an id must have 1 to {CONTEXT_ID_BYTES_MAX} bytes")));
    }
    let envs = checked_envs(request.env)?;
    let language =
        request.kernel.as_deref().unwrap_or_default().parse().map_err(ApiError::from_context_error)?;
    let created = state.interpreters.create(&state.sandbox, language, request.id, cwd, envs);
    let context = created.await.map_err(ApiError::from_context_error)?;
    Ok((StatusCode::CREATED, Json(context_view(&context))))
}

pub async fn list(State(state): State<Arc<InterpreterState>>) -> Json<Value> {
    let items: Vec<_> = state.interpreters.list().iter().map(|context| context_view(context)).collect();
    Json(json!({ "items": items }))
}

pub async fn delete(
    State(state): State<Arc<InterpreterState>>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    let deleted = state.interpreters.delete(&id).await;
    deleted.map_err(ApiError::from_context_error)?;
    Ok(StatusCode::NO_CONTENT)
}
