//! `GET /v2/docker/status`: reports the state of the engine without starting it.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::watch;

use super::disabled::{NOT_ENABLED, is_engine_installed};
use crate::http::errors::Params;
use crate::sandbox::Sandbox;

const WAIT_MAX: Duration = Duration::from_secs(1);
const EXITED: &str = "dockerd exited; see /var/log/dockerd.log. The next docker command restarts it";

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum EngineState {
    /// The sandbox was created without Docker support.
    Disabled,
    Starting,
    Ready,
    Exited,
}

/// The state of the status route.
pub struct DockerState {
    pub sandbox: Arc<Sandbox>,
    pub engine: watch::Receiver<EngineState>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Query {
    /// How long to delay the response while the engine is starting.
    #[serde(default)]
    wait_ms: u64,
}

pub async fn show(State(state): State<Arc<DockerState>>, Params(query): Params<Query>) -> Json<Value> {
    let mut states = state.engine.clone();
    let wait = Duration::from_millis(query.wait_ms).min(WAIT_MAX);
    let _ = tokio::time::timeout(wait, states.wait_for(|state| *state != EngineState::Starting)).await;
    let engine = *states.borrow();
    Json(match engine {
        EngineState::Ready => json!({ "owner": "daemon", "state": "ready" }),
        _ if !has_engine(&state).await => json!({ "owner": "none", "state": "not_present" }),
        EngineState::Starting => json!({ "owner": "daemon", "state": "starting" }),
        EngineState::Exited => json!({ "owner": "daemon", "state": "failed", "reason": EXITED }),
        EngineState::Disabled => json!({ "owner": "none", "state": "unmanaged", "reason": NOT_ENABLED }),
    })
}

async fn has_engine(state: &DockerState) -> bool {
    let env = state.sandbox.environment.current();
    is_engine_installed() || state.sandbox.first_in_path(&env, &["dockerd"]).await.is_some()
}
