//! Long polling for sandbox status.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_ops::{OpError, SandboxReference, SandboxView, regional as ops};
use axum::Json;
use axum::extract::State;
use futures_util::future::try_join_all;
use tokio::sync::broadcast;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

use super::model::SandboxList;
use super::present;
use crate::RestState;
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::QueryParams;
use crate::events::socket_io::Event;

const IDS_MAX: usize = 200;
const TIMEOUT_MS_DEFAULT: i64 = 30_000;
/// Clients may request up to a minute, and retry if the response comes earlier without a change.
const TIMEOUT_MS_MAX: i64 = 60_000;
const MAX_LONG_POLL: Duration = Duration::from_secs(35);
/// Polling is needed because events cover only this region and may be lost.
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Scales the interval with the batch size, which bounds the lookup rate.
const POLL_INTERVAL_PER_SANDBOX: Duration = Duration::from_millis(25);
const STATUSES: [&str; 11] = [
    "pending", "booting", "running", "pausing", "paused", "stopping", "stopped", "deleting", "deleted",
    "failed", "lost",
];
/// A sandbox does not recover from these statuses by itself, so they end a wait for any other status.
const TERMINAL_STATUSES: [&str; 6] = ["stopping", "stopped", "deleting", "deleted", "failed", "lost"];
const FAILED_STATUSES: [&str; 2] = ["failed", "lost"];

/// Returns the sandboxes as soon as one of them reaches the status or can no longer reach it.
#[utoipa::path(
    get, path = "/sandboxes/batch-wait", operation_id = "waitForSandboxes", tag = "sandboxes", security(("bearer" = [])),
    params(
        ("ids" = String, Query, description = "at most 200, separated by commas"),
        ("wait" = Option<String>, Query), ("wait_exact" = Option<String>, Query), ("timeout_ms" = Option<u32>, Query),
    ),
    responses((status = 200, body = SandboxList), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn batch(
    State(state): State<RestState>,
    requester: Requester,
    queries: QueryParams,
) -> Result<Json<SandboxList>, ApiError> {
    let ids = queries.long_text("ids").unwrap_or_default();
    let ids: BTreeSet<&str> = ids.split(',').filter(|id| !id.is_empty()).collect();
    if !(1..=IDS_MAX).contains(&ids.len()) {
        return Err(ApiError::Invalid(format!("ids must be 1 to {IDS_MAX}, separated by commas")));
    }
    let sandboxes = ids.into_iter().map(SandboxReference::parse).collect();
    let found = wait_for_status(&state, &requester, sandboxes, &queries).await?;
    let sandboxes = found.into_iter().map(|view| present::sandbox(&state, &requester, view)).collect();
    Ok(Json(SandboxList { sandboxes }))
}

enum WaitCondition<'a> {
    /// Do not wait.
    Immediate,
    Status(&'a str),
    Exactly(&'a str),
}

impl<'a> WaitCondition<'a> {
    fn from_query(queries: &'a QueryParams) -> Result<WaitCondition<'a>, ApiError> {
        let status = |name| match queries.text(name)? {
            Some(status) if !STATUSES.contains(&status) => {
                Err(ApiError::Invalid(format!("{name} must be one of {}", STATUSES.join(", "))))
            }
            status => Ok(status),
        };
        Ok(match (status("wait_exact")?, status("wait")?) {
            (Some(status), _) => WaitCondition::Exactly(status),
            (None, Some(status)) => WaitCondition::Status(status),
            (None, None) => WaitCondition::Immediate,
        })
    }

    fn is_met(&self, status: &str) -> bool {
        match self {
            WaitCondition::Immediate => true,
            WaitCondition::Status(target) => status == *target || TERMINAL_STATUSES.contains(&status),
            WaitCondition::Exactly(target) => status == *target || FAILED_STATUSES.contains(&status),
        }
    }
}

/// Waits for the condition in the query and returns the sandboxes. A missing sandbox is omitted and ends the
/// wait.
pub(super) async fn wait_for_status(
    state: &RestState,
    requester: &Requester,
    sandboxes: Vec<SandboxReference>,
    queries: &QueryParams,
) -> Result<Vec<SandboxView>, ApiError> {
    let condition = WaitCondition::from_query(queries)?;
    let timeout_ms =
        queries.number("timeout_ms", 0..=TIMEOUT_MS_MAX)?.unwrap_or(TIMEOUT_MS_DEFAULT).unsigned_abs();
    let deadline = Instant::now() + Duration::from_millis(timeout_ms).min(MAX_LONG_POLL);
    let mut events = state.events.subscribe();
    loop {
        let found = try_join_all(sandboxes.iter().map(|sandbox| lookup(requester, sandbox))).await?;
        let found: Vec<SandboxView> = found.into_iter().flatten().collect();
        let is_met =
            found.len() < sandboxes.len() || found.iter().any(|view| condition.is_met(present::status(view)));
        if is_met || Instant::now() >= deadline {
            return Ok(found);
        }
        let next_poll = deadline.min(Instant::now() + poll_interval(found.len()));
        tokio::select! {
            () = changed(&mut events, &found) => {}
            () = tokio::time::sleep_until(next_poll) => {}
            () = state.shutdown.cancelled() => return Ok(found),
        }
    }
}

/// Returns the polling interval for `count` sandboxes.
pub(super) fn poll_interval(count: usize) -> Duration {
    MIN_POLL_INTERVAL.max(POLL_INTERVAL_PER_SANDBOX * u32::try_from(count).unwrap_or(u32::MAX))
}

async fn lookup(requester: &Requester, sandbox: &SandboxReference) -> Result<Option<SandboxView>, ApiError> {
    match requester.perform(ops::Get { sandbox: sandbox.clone() }).await {
        Ok(view) => Ok(Some(view)),
        Err(ApiError::Op(OpError::NotFound(_))) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn changed(events: &mut broadcast::Receiver<Event>, sandboxes: &[SandboxView]) {
    loop {
        match events.recv().await {
            Ok(event) => {
                let sandbox_id = event.sandbox_id();
                if sandboxes.iter().any(|view| Some(view.sandbox_id) == sandbox_id) {
                    return;
                }
            }
            Err(RecvError::Lagged(_)) => return,
            Err(RecvError::Closed) => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wait_ends_when_status_is_reached_or_unreachable() {
        for (condition, status, is_met) in [
            (WaitCondition::Immediate, "booting", true),
            (WaitCondition::Status("running"), "booting", false),
            (WaitCondition::Status("running"), "running", true),
            (WaitCondition::Status("running"), "stopped", true),
            (WaitCondition::Status("paused"), "running", false),
            (WaitCondition::Exactly("stopped"), "stopping", false),
            (WaitCondition::Exactly("stopped"), "failed", true),
            (WaitCondition::Exactly("deleted"), "deleting", false),
        ] {
            assert_eq!(condition.is_met(status), is_met, "{status}");
        }
    }
}
