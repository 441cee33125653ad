//! Long polling for sandbox status.

use std::collections::BTreeSet;
use std::time::Duration;

use atoll_ops::{OpError, SandboxReference, SandboxView, regional as ask};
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
use crate::common::input::Queries;
use crate::events::socket_io::Event;

const IDS_MAX: usize = 200;
const TIMEOUT_MS_DEFAULT: i64 = 30_000;
/// Clients may request up to a minute, and retry if the response comes earlier without a change.
const TIMEOUT_MS_MAX: i64 = 60_000;
const HELD_AT_MOST: Duration = Duration::from_secs(35);
/// Polling is needed because events cover only this region and may be lost.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(500);
/// Scales the interval with the batch size, which bounds the lookup rate.
const LOOK_AGAIN_AFTER_EACH: Duration = Duration::from_millis(25);
const STATUSES: [&str; 11] = [
    "pending", "booting", "running", "pausing", "paused", "stopping", "stopped", "deleting", "deleted",
    "failed", "lost",
];
/// A sandbox does not recover from these statuses by itself, so they end a wait for any other status.
const OVER: [&str; 6] = ["stopping", "stopped", "deleting", "deleted", "failed", "lost"];
const BROKEN: [&str; 2] = ["failed", "lost"];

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
    queries: Queries,
) -> Result<Json<SandboxList>, ApiError> {
    let ids = queries.long_text("ids").unwrap_or_default();
    let ids: BTreeSet<&str> = ids.split(',').filter(|id| !id.is_empty()).collect();
    if !(1..=IDS_MAX).contains(&ids.len()) {
        return Err(ApiError::Invalid(format!("ids must be 1 to {IDS_MAX}, separated by commas")));
    }
    let sandboxes = ids.into_iter().map(SandboxReference::parse).collect();
    let found = until(&state, &requester, sandboxes, &queries).await?;
    let sandboxes = found.into_iter().map(|view| present::sandbox(&state, &requester, view)).collect();
    Ok(Json(SandboxList { sandboxes }))
}

enum Wanted<'a> {
    /// Do not wait.
    Now,
    Status(&'a str),
    Exactly(&'a str),
}

impl<'a> Wanted<'a> {
    fn of(queries: &'a Queries) -> Result<Wanted<'a>, ApiError> {
        let status = |name| match queries.text(name)? {
            Some(status) if !STATUSES.contains(&status) => {
                Err(ApiError::Invalid(format!("{name} must be one of {}", STATUSES.join(", "))))
            }
            status => Ok(status),
        };
        Ok(match (status("wait_exact")?, status("wait")?) {
            (Some(status), _) => Wanted::Exactly(status),
            (None, Some(status)) => Wanted::Status(status),
            (None, None) => Wanted::Now,
        })
    }

    fn is_met(&self, status: &str) -> bool {
        match self {
            Wanted::Now => true,
            Wanted::Status(wanted) => status == *wanted || OVER.contains(&status),
            Wanted::Exactly(wanted) => status == *wanted || BROKEN.contains(&status),
        }
    }
}

/// Waits for the condition in the query and returns the sandboxes. A missing sandbox is omitted and ends the
/// wait.
pub(super) async fn until(
    state: &RestState,
    requester: &Requester,
    sandboxes: Vec<SandboxReference>,
    queries: &Queries,
) -> Result<Vec<SandboxView>, ApiError> {
    let wanted = Wanted::of(queries)?;
    let timeout_ms =
        queries.number("timeout_ms", 0..=TIMEOUT_MS_MAX)?.unwrap_or(TIMEOUT_MS_DEFAULT).unsigned_abs();
    let until = Instant::now() + Duration::from_millis(timeout_ms).min(HELD_AT_MOST);
    let mut events = state.events.subscribe();
    loop {
        let found = try_join_all(sandboxes.iter().map(|sandbox| look(requester, sandbox))).await?;
        let found: Vec<SandboxView> = found.into_iter().flatten().collect();
        let is_met =
            found.len() < sandboxes.len() || found.iter().any(|view| wanted.is_met(present::status(view)));
        if is_met || Instant::now() >= until {
            return Ok(found);
        }
        let look_again = until.min(Instant::now() + pause_of(found.len()));
        tokio::select! {
            () = changed(&mut events, &found) => {}
            () = tokio::time::sleep_until(look_again) => {}
            () = state.closing.cancelled() => return Ok(found),
        }
    }
}

/// Returns the polling interval for `count` sandboxes.
pub(super) fn pause_of(count: usize) -> Duration {
    LOOK_AGAIN_AFTER.max(LOOK_AGAIN_AFTER_EACH * u32::try_from(count).unwrap_or(u32::MAX))
}

async fn look(requester: &Requester, sandbox: &SandboxReference) -> Result<Option<SandboxView>, ApiError> {
    match requester.ask(ask::Get { sandbox: sandbox.clone() }).await {
        Ok(view) => Ok(Some(view)),
        Err(ApiError::Op(OpError::NotFound(_))) => Ok(None),
        Err(error) => Err(error),
    }
}

async fn changed(events: &mut broadcast::Receiver<Event>, of: &[SandboxView]) {
    loop {
        match events.recv().await {
            Ok(event) => {
                let sandbox_id = event.sandbox_id();
                if of.iter().any(|view| Some(view.sandbox_id) == sandbox_id) {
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
    fn a_wait_ends_when_the_status_is_there_or_can_no_longer_be() {
        for (wanted, status, is_met) in [
            (Wanted::Now, "booting", true),
            (Wanted::Status("running"), "booting", false),
            (Wanted::Status("running"), "running", true),
            (Wanted::Status("running"), "stopped", true),
            (Wanted::Status("paused"), "running", false),
            (Wanted::Exactly("stopped"), "stopping", false),
            (Wanted::Exactly("stopped"), "failed", true),
            (Wanted::Exactly("deleted"), "deleting", false),
        ] {
            assert_eq!(wanted.is_met(status), is_met, "{status}");
        }
    }
}
