//! Lifecycle policies: automatic stop, pause and deletion. Seconds are rounded up to whole minutes.

use std::collections::BTreeMap;

use atoll_api::durability::WAKE_ON_REQUEST;
use atoll_ops::{IntervalChange, SandboxView, regional as ops};
use axum::Json;

use super::model::{LifecycleOf, LifecycleRequest};
use super::{present, sandboxes};
use crate::common::auth::Requester;
use crate::common::errors::ApiError;
use crate::common::input::{Body, PathParams, check_range};
use crate::common::validate::INTERVAL_MINUTES_MAX;

const SECONDS_PER_MINUTE: i64 = 60;
/// The value of `idle_expiry_seconds` that disables the idle timeout.
const NEVER: i64 = -1;
const NO_AUTO_DELETE: i32 = -1;

/// `None` keeps the current value, or selects the default for a new sandbox.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Intervals {
    pub(super) stop_minutes: Option<u32>,
    pub(super) pause_minutes: Option<u32>,
    /// Counted from when the sandbox stops.
    pub(super) delete_minutes: Option<i32>,
    pub(super) ttl_minutes: Option<u32>,
}

/// Stores `wake_on_request` in the label that API v1 uses.
pub(super) fn set_wake(labels: &mut BTreeMap<String, String>, wake: Option<bool>) {
    match wake {
        None => {}
        Some(true) => drop(labels.insert(WAKE_ON_REQUEST.to_owned(), "true".to_owned())),
        Some(false) => drop(labels.remove(WAKE_ON_REQUEST)),
    }
}

pub(super) fn intervals(request: &LifecycleRequest) -> Result<Intervals, ApiError> {
    let LifecycleRequest { timeout_seconds, on_timeout, idle_expiry_seconds, on_idle_timeout, .. } = request;
    let mut intervals = Intervals::default();
    match (timeout_seconds, on_timeout.as_deref()) {
        (None, None) => {}
        (Some(seconds), None | Some("delete")) => {
            intervals.ttl_minutes = Some(minutes("timeout_seconds", *seconds)?)
        }
        (None, Some(_)) => return Err(ApiError::Invalid("on_timeout needs timeout_seconds".to_owned())),
        (Some(_), Some(_)) => {
            return Err(ApiError::Unsupported(
                "an on_timeout other than delete: use on_idle_timeout".to_owned(),
            ));
        }
    }
    match (idle_expiry_seconds, on_idle_timeout.as_deref()) {
        (None, None) => {}
        (Some(NEVER), _) => {
            intervals = Intervals {
                stop_minutes: Some(0),
                pause_minutes: Some(0),
                delete_minutes: Some(NO_AUTO_DELETE),
                ..intervals
            };
        }
        (Some(seconds), Some(action)) => {
            let after = Some(minutes("idle_expiry_seconds", *seconds)?);
            let (stop_minutes, pause_minutes, delete_minutes) = match action {
                "stop" => (after, Some(0), Some(NO_AUTO_DELETE)),
                "pause" => (Some(0), after, Some(NO_AUTO_DELETE)),
                "delete" => (after, Some(0), Some(0)),
                _ => {
                    return Err(ApiError::Invalid(
                        "on_idle_timeout must be stop, pause or delete".to_owned(),
                    ));
                }
            };
            intervals = Intervals { stop_minutes, pause_minutes, delete_minutes, ..intervals };
        }
        (Some(_), None) => {
            return Err(ApiError::Invalid("idle_expiry_seconds needs on_idle_timeout".to_owned()));
        }
        (None, Some(_)) => {
            return Err(ApiError::Invalid("on_idle_timeout needs idle_expiry_seconds".to_owned()));
        }
    }
    Ok(intervals)
}

fn minutes(field: &str, seconds: i64) -> Result<u32, ApiError> {
    let seconds = check_range(field, seconds, 1..=INTERVAL_MINUTES_MAX * SECONDS_PER_MINUTE)?;
    Ok(u32::try_from((seconds - 1) / SECONDS_PER_MINUTE + 1).expect("the range is below 2^32"))
}

/// Updates when a sandbox is automatically stopped, paused or deleted. Omitted fields stay unchanged.
#[utoipa::path(
    patch, path = "/sandboxes/{id}/lifecycle-policy", operation_id = "updateLifecyclePolicy", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)), request_body = LifecycleRequest,
    responses((status = 200, body = LifecycleOf), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn update(
    requester: Requester,
    path: PathParams,
    Body(request): Body<LifecycleRequest>,
) -> Result<Json<LifecycleOf>, ApiError> {
    let sandbox = sandboxes::id_param(&path)?;
    let wake = request.wake_on_request;
    // The request may omit the idle timeout or its action if the sandbox already has one.
    let before = requester.perform(ops::Get { sandbox: sandbox.clone() }).await?;
    let Intervals { stop_minutes, pause_minutes, delete_minutes, ttl_minutes } =
        intervals(&merge_with_current(request, &before))?;
    let mut view = before;
    let changes = [
        stop_minutes.map(IntervalChange::Stop),
        pause_minutes.map(IntervalChange::Pause),
        delete_minutes.map(IntervalChange::Delete),
    ];
    for change in changes.into_iter().flatten() {
        view = requester.perform(ops::SetIntervals { sandbox: sandbox.clone(), change }).await?;
    }
    if let Some(minutes) = ttl_minutes {
        view = requester.perform(ops::SetTtl { sandbox: sandbox.clone(), minutes }).await?;
    }
    let mut labels = view.record.labels.clone();
    set_wake(&mut labels, wake);
    if labels != view.record.labels {
        view = requester.perform(ops::SetLabels { sandbox, labels }).await?;
    }
    Ok(Json(LifecycleOf { id: view.sandbox_id, lifecycle_policy: present::lifecycle(&view) }))
}

fn merge_with_current(request: LifecycleRequest, before: &SandboxView) -> LifecycleRequest {
    let policy = present::lifecycle(before);
    let LifecycleRequest { idle_expiry_seconds, on_idle_timeout, .. } = &request;
    let (idle_expiry_seconds, on_idle_timeout) = match (idle_expiry_seconds, on_idle_timeout) {
        (Some(seconds), None) => (Some(*seconds), policy.on_idle_timeout.map(str::to_owned)),
        (None, Some(action)) => {
            (policy.idle_expiry_seconds.and_then(|seconds| i64::try_from(seconds).ok()), Some(action.clone()))
        }
        (seconds, action) => (*seconds, action.clone()),
    };
    LifecycleRequest { idle_expiry_seconds, on_idle_timeout, ..request }
}

/// Resets the sandbox's idle timer.
#[utoipa::path(
    post, path = "/sandboxes/{id}/reset-idle-timer", operation_id = "resetIdleTimer", tag = "sandboxes", security(("bearer" = [])),
    params(("id" = String, Path)),
    responses((status = 200, body = LifecycleOf), (status = "4XX"), (status = "5XX"))
)]
pub(crate) async fn reset_idle_timer(
    requester: Requester,
    path: PathParams,
) -> Result<Json<LifecycleOf>, ApiError> {
    let sandbox = sandboxes::id_param(&path)?;
    requester.perform(ops::Touch { sandbox: sandbox.clone() }).await?;
    let view = requester.perform(ops::Get { sandbox }).await?;
    Ok(Json(LifecycleOf { id: view.sandbox_id, lifecycle_policy: present::lifecycle(&view) }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn convert(timeout: Option<(i64, &str)>, idle: Option<(i64, &str)>) -> Result<Intervals, ApiError> {
        intervals(&LifecycleRequest {
            timeout_seconds: timeout.map(|(seconds, _)| seconds),
            on_timeout: timeout.map(|(_, action)| action.to_owned()),
            idle_expiry_seconds: idle.map(|(seconds, _)| seconds),
            on_idle_timeout: idle.map(|(_, action)| action.to_owned()).filter(|action| !action.is_empty()),
            wake_on_request: None,
        })
    }

    #[test]
    fn seconds_round_up_to_minutes() {
        let idle = |seconds, action| convert(None, Some((seconds, action))).unwrap();
        assert_eq!(idle(61, "stop").stop_minutes, Some(2));
        assert_eq!((idle(60, "pause").pause_minutes, idle(60, "pause").stop_minutes), (Some(1), Some(0)));
        assert_eq!(idle(1, "delete").delete_minutes, Some(0));
        assert_eq!((idle(-1, "").stop_minutes, idle(-1, "").pause_minutes), (Some(0), Some(0)));
        assert_eq!(convert(Some((3601, "delete")), None).unwrap().ttl_minutes, Some(61));
        assert_eq!(convert(None, None).unwrap(), Intervals::default());
    }

    #[test]
    fn incomplete_or_unsupported_policy_is_rejected() {
        for result in [
            convert(None, Some((60, ""))),
            convert(None, Some((60, "sleep"))),
            convert(None, Some((0, "stop"))),
            convert(Some((60, "stop")), None),
        ] {
            assert!(matches!(result, Err(ApiError::Invalid(_) | ApiError::Unsupported(_))), "{result:?}");
        }
    }
}
