//! Waits until a sandbox is usable. E2B's clients do not poll after they create or resume one.

use std::time::Duration;

use atoll_api::sandbox::{Desired, Phase};
use atoll_api::services::{ServiceState, WAIT_SECONDS_MAX};
use atoll_ops::{OpError, SandboxView, regional as ops};
use atoll_rest::adapter::{ApiError, Requester};
use tokio::time::{Instant, sleep, timeout_at};

use crate::dockerfile::START_SERVICE;
use crate::protocol::permanent_failure;
use crate::templates;

/// Leaves time to clean up before the middleware's request timeout.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the time by which a request that starts now must stop waiting.
pub(crate) fn deadline() -> Instant {
    Instant::now() + READY_TIMEOUT
}

/// Waits until the sandbox runs and its template's ready command succeeds.
pub(crate) async fn wait(
    requester: &Requester,
    view: SandboxView,
    deadline: Instant,
) -> Result<SandboxView, ApiError> {
    let late = |what| permanent_failure(format!("{what} within {} s", READY_TIMEOUT.as_secs()));
    let running = timeout_at(deadline, wait_until_running(requester, view)).await;
    let view = running.map_err(|_| late("the sandbox did not start"))??;
    if templates::is_version(&view.record.spec.snapshot) {
        let ready = timeout_at(deadline, wait_for_start_command(requester, &view)).await;
        ready.map_err(|_| late("the template's ready command did not succeed"))??;
    }
    Ok(view)
}

async fn wait_until_running(requester: &Requester, mut view: SandboxView) -> Result<SandboxView, ApiError> {
    loop {
        match &view.record.phase {
            Phase::Failed { reason } => {
                return Err(permanent_failure(format!("the sandbox failed to start: {reason}")));
            }
            phase if view.record.desired != Desired::Running || *phase == Phase::Stopped => {
                let message = "the sandbox was stopped, or its timeout ended, before it was ready";
                return Err(OpError::Conflict(message.to_owned()).into());
            }
            Phase::Running => return Ok(view),
            _ => sleep(POLL_INTERVAL).await,
        }
        view = requester.perform(ops::Get { sandbox: view.sandbox_id.into() }).await?;
    }
}

async fn wait_for_start_command(requester: &Requester, view: &SandboxView) -> Result<(), ApiError> {
    let get = ops::GetService {
        sandbox: view.sandbox_id.into(),
        name: START_SERVICE.to_owned(),
        wait_s: WAIT_SECONDS_MAX,
    };
    loop {
        match requester.perform(get.clone()).await {
            Ok(service) if service.state.is_pending() => sleep(POLL_INTERVAL).await,
            Ok(service) if service.state == ServiceState::Failed => {
                let cause = service.exit_code.map(|code| format!("exit code {code}")).or(service.error);
                let cause = cause.unwrap_or_default();
                return Err(permanent_failure(format!("the template's start command failed: {cause}")));
            }
            Ok(_) | Err(ApiError::Op(OpError::NotFound(_))) => return Ok(()),
            Err(error) => return Err(error),
        }
    }
}
