//! HTTP handlers for `/process/interpreter…`, backed by [`super::Interpreters`].

pub mod v2;

use std::sync::Arc;

use axum::Json;
use axum::extract::ws::WebSocketUpgrade;
use axum::extract::ws::rejection::WebSocketUpgradeRejection;
use axum::extract::{Path, State};
use axum::http::HeaderMap;
use axum::response::Response;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::format_description::well_known::Rfc3339;

use super::socket::{self, REQUEST_BYTES_MAX};
use super::{Context, InterpreterError, InterpreterState, Language};
use crate::http::errors::{ApiError, JsonBody};
use crate::http::websocket::{accept, choose_first_protocol};

impl From<InterpreterError> for ApiError {
    fn from(error: InterpreterError) -> ApiError {
        let message = error.to_string();
        match error {
            InterpreterError::Unknown(_) => ApiError::process_not_found(message),
            InterpreterError::Exists(_) | InterpreterError::TooMany | InterpreterError::QueueFull => {
                ApiError::conflict(message)
            }
            InterpreterError::Reserved | InterpreterError::Language(_) | InterpreterError::Start(_) => {
                ApiError::bad_request(message)
            }
        }
    }
}

#[derive(Deserialize)]
pub struct CreateRequest {
    cwd: Option<String>,
    language: Option<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ContextView {
    id: String,
    cwd: String,
    language: &'static str,
    created_at: String,
    /// Whether the context has a running process. If not, its next run starts one.
    active: bool,
}

impl ContextView {
    fn new(context: &Context) -> ContextView {
        ContextView {
            id: context.id.clone(),
            cwd: context.cwd.to_string_lossy().into_owned(),
            language: context.language.name(),
            created_at: context.created_at.format(&Rfc3339).unwrap_or_default(),
            active: context.is_active(),
        }
    }
}

pub async fn create(
    State(state): State<Arc<InterpreterState>>,
    JsonBody(request): JsonBody<CreateRequest>,
) -> Result<Json<ContextView>, ApiError> {
    let cwd = state.sandbox.resolve(request.cwd.as_deref().unwrap_or_default());
    let language: Language = request.language.as_deref().unwrap_or_default().parse()?;
    let created = state.interpreters.create(&state.sandbox, language, None, cwd, Default::default());
    let context = created.await?;
    Ok(Json(ContextView::new(&context)))
}

pub async fn list(State(state): State<Arc<InterpreterState>>) -> Json<Value> {
    let contexts: Vec<_> =
        state.interpreters.list().iter().map(|context| ContextView::new(context)).collect();
    Json(json!({ "contexts": contexts }))
}

pub async fn delete(
    State(state): State<Arc<InterpreterState>>,
    Path(id): Path<String>,
) -> Result<Json<Value>, ApiError> {
    state.interpreters.delete(&id).await?;
    Ok(Json(json!({ "message": "interpreter context is deleted" })))
}

pub async fn execute(
    State(state): State<Arc<InterpreterState>>,
    headers: HeaderMap,
    upgrade: Result<WebSocketUpgrade, WebSocketUpgradeRejection>,
) -> Result<Response, ApiError> {
    let mut upgrade =
        upgrade.map_err(|_| ApiError::bad_request("this route requires a WebSocket upgrade"))?;
    choose_first_protocol(&mut upgrade);
    let permit = state.sockets.permit()?.with_waiter(state.waiters.add_request(&headers));
    Ok(accept(upgrade, permit, REQUEST_BYTES_MAX, |socket| socket::serve(socket, state)))
}
