//! Waits until a sandbox is usable. E2B's clients do not poll after they create or resume one.

use std::time::Duration;

use atoll_api::sandbox::{Desired, Phase};
use atoll_api::services::{ServiceState, WAIT_SECONDS_MAX};
use atoll_ops::{OpError, SandboxView, regional as ops};
use atoll_rest::adapter::{ApiError, Requester};
use futures_util::future::join;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::dockerfile::START_SERVICE;
use crate::protocol::permanent_failure;
use crate::{images, templates};

/// Leaves time to clean up before the middleware's request timeout.
const READY_TIMEOUT: Duration = Duration::from_secs(45);
const SLOW_START_HINT: &str = "; a node fetches a large template on first use, so try again, or fetch it in advance \
    with `atoll snapshot warm`";
/// Limits the requests that find out why a sandbox is not ready.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of the start command's output an error includes.
const OUTPUT_LINES_MAX: usize = 10;
const OUTPUT_LINE_CHARS_MAX: usize = 300;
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
    let late = |what: &str| format!("{what} within {} s", READY_TIMEOUT.as_secs());
    let running = timeout_at(deadline, wait_until_running(requester, view)).await;
    let view =
        running.map_err(|_| permanent_failure(late("the sandbox did not start") + SLOW_START_HINT))??;
    if templates::is_version(&view.record.spec.snapshot) {
        let mut failure = match timeout_at(deadline, wait_for_start_command(requester, &view)).await {
            Ok(Ok(None)) => return Ok(view),
            Ok(Ok(Some(cause))) => format!("the template's start command failed: {cause}"),
            Ok(Err(error)) => return Err(error),
            Err(_) => late("the template's ready command did not succeed"),
        };
        failure += &timeout(DIAGNOSIS_TIMEOUT, diagnose(requester, &view)).await.unwrap_or_default();
        return Err(permanent_failure(failure));
    }
    Ok(view)
}

/// Returns the last failure of the ready command and the end of the start command's output, as far as they are known.
async fn diagnose(requester: &Requester, view: &SandboxView) -> String {
    let (sandbox, name) = (|| view.sandbox_id.into(), || START_SERVICE.to_owned());
    let (service, logs) = join(
        requester.perform(ops::GetService { sandbox: sandbox(), name: name(), wait_s: 0 }),
        requester.perform(ops::GetServiceLogs {
            sandbox: sandbox(),
            name: name(),
            offset: 0,
            timestamps: false,
        }),
    )
    .await;
    let error = service.ok().filter(|service| service.state.is_pending()).and_then(|service| service.error);
    let mut text = error.map(|error| format!("; {error}")).unwrap_or_default();
    let output = logs.map(|logs| logs.text).unwrap_or_default();
    let lines: Vec<&str> = output.lines().rev().take(OUTPUT_LINES_MAX).collect();
    if !lines.is_empty() {
        text += "\nOutput of the start command:";
    }
    for line in lines.into_iter().rev() {
        text.push('\n');
        text.extend(line.chars().take(OUTPUT_LINE_CHARS_MAX));
    }
    text
}

pub(crate) async fn wait_until_running(
    requester: &Requester,
    mut view: SandboxView,
) -> Result<SandboxView, ApiError> {
    loop {
        let template = templates::of_sandbox(&view.record.spec);
        match &view.record.phase {
            Phase::Failed { reason }
                if view.record.origin.build.is_some()
                    && view.record.is_disk_awaited()
                    && images::is_reference(template) =>
            {
                return Err(ApiError::NotFound(format!(
                    "template {template} not found, and it is no usable image: {reason}"
                )));
            }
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

/// Returns the cause if the start command fails.
async fn wait_for_start_command(
    requester: &Requester,
    view: &SandboxView,
) -> Result<Option<String>, ApiError> {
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
                return Ok(Some(cause.unwrap_or_default()));
            }
            Ok(_) | Err(ApiError::Op(OpError::NotFound(_))) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
}
