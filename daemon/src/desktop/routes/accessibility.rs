//! HTTP handlers for the accessibility tree.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use serde_json::{Value, json};

use super::Reply;
use crate::desktop::DesktopState;
use crate::desktop::accessibility::call;
use crate::http::errors::{ApiError, JsonBody, Params};

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Tree {
    scope: Option<String>,
    pid: Option<i32>,
    max_depth: Option<i32>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Find {
    scope: Option<String>,
    pid: Option<i32>,
    role: Option<String>,
    name: Option<String>,
    name_match: Option<String>,
    states: Option<Vec<String>>,
    limit: Option<i64>,
}

#[derive(Deserialize, Serialize)]
pub struct Node {
    id: String,
}

#[derive(Deserialize, Serialize)]
pub struct Invoke {
    id: String,
    action: Option<String>,
}

#[derive(Deserialize, Serialize)]
pub struct SetValue {
    id: String,
    value: Option<String>,
}

pub async fn tree(
    State(state): State<Arc<DesktopState>>,
    Params(query): Params<Tree>,
) -> Reply<Json<Box<RawValue>>> {
    run_operation(&state, "tree", &query).await.map(Json)
}

pub async fn find(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Find>,
) -> Reply<Json<Box<RawValue>>> {
    run_operation(&state, "find", &request).await.map(Json)
}

/// API v2 clients require bounds for every node, including those that are not on screen.
pub async fn tree_with_bounds(
    State(state): State<Arc<DesktopState>>,
    Params(query): Params<Tree>,
) -> Reply<Json<Box<RawValue>>> {
    run_operation(&state, "tree", &WithBounds { request: query, all_have_bounds: true }).await.map(Json)
}

pub async fn find_with_bounds(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Find>,
) -> Reply<Json<Box<RawValue>>> {
    run_operation(&state, "find", &WithBounds { request, all_have_bounds: true }).await.map(Json)
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct WithBounds<T> {
    #[serde(flatten)]
    request: T,
    all_have_bounds: bool,
}

pub async fn focus(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Node>,
) -> Reply<Json<Value>> {
    run_operation(&state, "focus", &request).await.map(empty_response)
}

pub async fn invoke(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<Invoke>,
) -> Reply<Json<Value>> {
    run_operation(&state, "invoke", &request).await.map(empty_response)
}

pub async fn set_value(
    State(state): State<Arc<DesktopState>>,
    JsonBody(request): JsonBody<SetValue>,
) -> Reply<Json<Value>> {
    run_operation(&state, "value", &request).await.map(empty_response)
}

fn empty_response(_: Box<RawValue>) -> Json<Value> {
    Json(json!({}))
}

async fn run_operation(
    state: &DesktopState,
    operation: &str,
    request: &impl Serialize,
) -> Reply<Box<RawValue>> {
    let live =
        state.desktop.require_running(&state.sandbox).await.map_err(ApiError::into_a11y_unavailable)?;
    let mut message = serde_json::to_value(request).expect("the request is serializable");
    message["op"] = operation.into();
    call(&state.desktop.accessibility, &live, &message).await
}
