//! The endpoints through which nodes read, restart and wait for services.

use std::sync::Arc;
use std::time::Duration;

use atoll_api::services::{Service, ServiceLogs, WAIT_SECONDS_MAX};
use axum::extract::{Path, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde::Deserialize;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use super::Services;
use super::supervisor::Supervisor;
use crate::http::errors::{ApiError, Params};
use crate::sandbox::Sandbox;

const REVISION_TIMEOUT: Duration = Duration::from_secs(5);
const WAIT_MAX: Duration = Duration::from_secs(WAIT_SECONDS_MAX as u64);
/// Keeps the visitors of a public preview from using all of the daemon's connections.
const PORT_WAITERS_MAX: usize = 256;

static PORT_WAITERS: Semaphore = Semaphore::const_new(PORT_WAITERS_MAX);

/// The state of these routes.
pub struct ServicesState {
    pub sandbox: Arc<Sandbox>,
    pub services: Arc<Services>,
}

pub fn router() -> Router<Arc<ServicesState>> {
    Router::new()
        .route("/services", get(list))
        .route("/services/{name}", get(show))
        .route("/services/{name}/logs", get(logs))
        .route("/services/{name}/restart", post(restart))
        .route("/service-ports/{port}", get(wait_for_port))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Query {
    /// The revision of the declarations that the response must reflect.
    revision: u64,
    /// Seconds to wait for readiness.
    wait: u64,
    offset: u64,
    timestamps: bool,
}

async fn list(
    State(state): State<Arc<ServicesState>>,
    Params(query): Params<Query>,
) -> Result<Json<Vec<Service>>, ApiError> {
    wait_for_revision(&state, query.revision).await?;
    Ok(Json(state.services.statuses(&state.sandbox)))
}

async fn show(
    State(state): State<Arc<ServicesState>>,
    Path(name): Path<String>,
    Params(query): Params<Query>,
) -> Result<Json<Service>, ApiError> {
    wait_for_revision(&state, query.revision).await?;
    let supervisor = find(&state, &name)?;
    let settled = supervisor.wait_until(|status| !status.state.is_pending());
    let _ = timeout(Duration::from_secs(query.wait).min(WAIT_MAX), settled).await;
    Ok(Json(supervisor.status()))
}

async fn logs(
    State(state): State<Arc<ServicesState>>,
    Path(name): Path<String>,
    Params(query): Params<Query>,
) -> Result<Json<ServiceLogs>, ApiError> {
    wait_for_revision(&state, query.revision).await?;
    Ok(Json(find(&state, &name)?.log.read_with(query.offset, query.timestamps)))
}

/// Rereads the service's file and restarts the service. If the file was removed, the service stops.
async fn restart(
    State(state): State<Arc<ServicesState>>,
    Path(name): Path<String>,
    Params(query): Params<Query>,
) -> Result<Json<Service>, ApiError> {
    wait_for_revision(&state, query.revision).await?;
    let before = find(&state, &name);
    state.services.reload(&state.sandbox, &name).await;
    let supervisor = find(&state, &name).or(before)?;
    supervisor.restart();
    Ok(Json(supervisor.status()))
}

/// Succeeds once the port accepts connections. Fails immediately if no service is going to open it.
async fn wait_for_port(
    State(state): State<Arc<ServicesState>>,
    Path(port): Path<u16>,
) -> Result<(), ApiError> {
    let _permit =
        PORT_WAITERS.try_acquire().map_err(|_| ApiError::conflict("too many requests are waiting"))?;
    for supervisor in state.services.list() {
        let opened = timeout(WAIT_MAX, supervisor.wait_for_port(port)).await;
        if opened.map_err(|_| ApiError::request_timeout(format!("port {port} is still closed")))? {
            return Ok(());
        }
    }
    Err(ApiError::service_not_found(format!("no active service has port {port}")))
}

async fn wait_for_revision(state: &ServicesState, revision: u64) -> Result<(), ApiError> {
    let mut declared = state.services.declared.subscribe();
    let applied =
        timeout(REVISION_TIMEOUT, declared.wait_for(|declared| declared.revision >= revision)).await;
    applied
        .map(drop)
        .map_err(|_| ApiError::request_timeout("the latest change is not applied yet; try again"))
}

fn find(state: &ServicesState, name: &str) -> Result<Arc<Supervisor>, ApiError> {
    state
        .services
        .find(name)
        .ok_or_else(|| ApiError::service_not_found(format!("the sandbox has no service {name}")))
}
