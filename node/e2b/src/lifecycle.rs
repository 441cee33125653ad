//! Reads, pauses, resumes and deletes sandboxes, and moves their deadlines.

use atoll_api::sandbox::{Desired, Phase};
use atoll_consensus::state::region::TimeoutChange;
use atoll_ops::public_state::require_saved;
use atoll_ops::{OpError, SandboxView, regional as ops};
use atoll_rest::RestState;
use atoll_rest::adapter::{ApiError, Body, PathParams, Requester, check_range};
use axum::Json;
use axum::extract::State;
use http::StatusCode;
use serde::Deserialize;
use serde_json::Value;

use crate::present::{self, is_paused};
use crate::protocol::{permanent_failure, reject_fields};
use crate::readiness;

const TIMEOUT_SECONDS_DEFAULT: u32 = 300;
const TIMEOUT_SECONDS_MAX: u32 = 365 * 24 * 3600;

pub(crate) fn timeout_seconds(requested: Option<u32>) -> Result<u32, ApiError> {
    check_range("timeout", requested.unwrap_or(TIMEOUT_SECONDS_DEFAULT), 0..=TIMEOUT_SECONDS_MAX)
}

pub(crate) async fn find(requester: &Requester, path: &PathParams) -> Result<SandboxView, ApiError> {
    requester.perform(ops::Get { sandbox: path.sandbox()? }).await
}

pub(crate) async fn read(requester: Requester, path: PathParams) -> Result<Json<Value>, ApiError> {
    Ok(Json(present::detail(&find(&requester, &path).await?)))
}

pub(crate) async fn kill(requester: Requester, path: PathParams) -> Result<StatusCode, ApiError> {
    requester.perform(ops::Delete { sandbox: path.sandbox()? }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(crate) struct TimeoutRequest {
    timeout: u32,
}

pub(crate) async fn set_timeout(
    requester: Requester,
    path: PathParams,
    Body(request): Body<TimeoutRequest>,
) -> Result<StatusCode, ApiError> {
    let change = TimeoutChange::Set(timeout_seconds(Some(request.timeout))?);
    requester.perform(ops::SetTimeout { sandbox: path.sandbox()?, change }).await?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct PauseRequest {
    memory: Option<bool>,
    require_healthy_guest: Option<bool>,
}

pub(crate) async fn pause(
    requester: Requester,
    path: PathParams,
    Body(request): Body<PauseRequest>,
) -> Result<StatusCode, ApiError> {
    let view = find(&requester, &path).await?;
    if is_paused(&view.record) {
        // Clients take this conflict for a success, and may be repeating a pause that did not save the files.
        if view.record.takes_restore_points() && view.record.desired != Desired::Running {
            requester.perform(ops::TakeRestorePoint { sandbox: view.sandbox_id.into() }).await?;
        }
        return Err(OpError::Conflict("the sandbox is already paused".to_owned()).into());
    }
    if request.require_healthy_guest == Some(true) {
        // A hung daemon is noticed only after a request, so this makes one. It fails with 503, as in E2B's API.
        requester.perform(ops::Metrics { sandbox: view.sandbox_id.into() }).await?;
    }
    let paused = match request.memory {
        Some(false) => stop(&requester, &view).await.and_then(|stopped| Ok(require_saved(stopped)?)),
        _ => requester.perform(ops::Pause { sandbox: view.sandbox_id.into() }).await,
    };
    match paused.map(|view| view.record.phase) {
        Ok(Phase::Failed { reason }) => {
            Err(permanent_failure(format!("the sandbox failed to pause: {reason}")))
        }
        Ok(_) => Ok(StatusCode::NO_CONTENT),
        // Clients would read 409 as "already paused".
        Err(ApiError::Op(OpError::Conflict(message))) => Err(ApiError::Unavailable(message)),
        Err(error) => Err(error),
    }
}

async fn stop(requester: &Requester, view: &SandboxView) -> Result<SandboxView, ApiError> {
    if view.record.is_ephemeral() {
        let message = "the sandbox is ephemeral, so discarding its memory would delete it; omit memory";
        return Err(ApiError::Invalid(message.to_owned()));
    }
    requester.perform(ops::Stop { sandbox: view.sandbox_id.into(), force: false }).await
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct ConnectRequest {
    timeout: Option<u32>,
    memory: Option<bool>,
    auto_pause: Option<bool>,
    cpu_count: Value,
    #[serde(rename = "memoryMB")]
    memory_mib: Value,
}

pub(crate) async fn connect(
    State(state): State<RestState>,
    requester: Requester,
    path: PathParams,
    Body(request): Body<ConnectRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    let deadline = readiness::deadline();
    reject_fields([("cpuCount", &request.cpu_count), ("memoryMB", &request.memory_mib)])?;
    if request.auto_pause == Some(true) {
        return Err(ApiError::Unsupported("enabling autoPause after creation".to_owned()));
    }
    let seconds = timeout_seconds(request.timeout)?;
    // Extending first keeps the old deadline from taking effect during this request.
    let extend = ops::SetTimeout { sandbox: path.sandbox()?, change: TimeoutChange::Extend(seconds) };
    let mut view = requester.perform(extend).await?;
    if request.memory == Some(false) && view.record.desired == Desired::Paused {
        view = stop(&requester, &view).await?;
    }
    let (requires_memory, last_termination) = (request.memory == Some(true), view.record.termination);
    if requires_memory && view.record.has_lost_memory() {
        let message = "the sandbox's memory is lost or unreachable; omit memory to start it from its files";
        return Err(OpError::Conflict(message.to_owned()).into());
    }
    let has_processes = matches!(view.record.phase, Phase::Running | Phase::Pausing | Phase::Paused);
    let was_paused = is_paused(&view.record);
    if was_paused {
        view = start(&requester, &view, seconds).await?;
    }
    // A start command that has failed since the sandbox became ready must not lock clients out.
    if !has_processes || view.record.phase != Phase::Running {
        view = readiness::wait(&requester, view, deadline).await?;
    }
    if requires_memory && let Some(reason) = view.record.cold_start_since(last_termination) {
        return Err(OpError::Conflict(format!("the sandbox's processes did not resume: {reason}")).into());
    }
    let status = if was_paused { StatusCode::CREATED } else { StatusCode::OK };
    Ok((status, Json(present::connection(&state, &requester, &view))))
}

async fn start(requester: &Requester, view: &SandboxView, seconds: u32) -> Result<SandboxView, ApiError> {
    let started = requester.perform(ops::Start { sandbox: view.sandbox_id.into() }).await?;
    // Connecting to a sandbox from the Daytona API must not schedule its deletion.
    if started.record.intervals.timeout.is_none() {
        return Ok(started);
    }
    requester
        .perform(ops::SetTimeout { sandbox: view.sandbox_id.into(), change: TimeoutChange::Set(seconds) })
        .await
}

/// The predecessor of `connect`, which fails for a running sandbox.
pub(crate) async fn resume(
    state: State<RestState>,
    requester: Requester,
    path: PathParams,
    request: Body<ConnectRequest>,
) -> Result<(StatusCode, Json<Value>), ApiError> {
    if !is_paused(&find(&requester, &path).await?.record) {
        return Err(OpError::Conflict("the sandbox is already running".to_owned()).into());
    }
    connect(state, requester, path, request).await
}
