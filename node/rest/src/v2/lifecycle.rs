//! Lifecycle policies: automatic stop, pause and deletion. Seconds are rounded up to whole minutes.

use atoll_api::durability::WAKE_ON_REQUEST;
use atoll_api::labels::LabelUpdate;
use atoll_consensus::state::region::{IdleAction, IdleChange, IdlePolicy};
use atoll_ops::{IntervalChange, regional as ops};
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

/// Stores `wake_on_request` in the label that API v1 uses.
pub(super) fn wake_update(wake: Option<bool>) -> LabelUpdate {
    let Some(wake) = wake else { return LabelUpdate::default() };
    LabelUpdate {
        set: [(WAKE_ON_REQUEST.to_owned(), wake.to_string())].into(),
        pins: true,
        ..LabelUpdate::default()
    }
}

pub(super) fn ttl_minutes(request: &LifecycleRequest) -> Result<Option<u32>, ApiError> {
    match (request.timeout_seconds, request.on_timeout.as_deref()) {
        (None, None) => Ok(None),
        (Some(seconds), None | Some("delete")) => minutes("timeout_seconds", seconds).map(Some),
        (None, Some(_)) => Err(ApiError::Invalid("on_timeout needs timeout_seconds".to_owned())),
        (Some(_), Some(_)) => {
            Err(ApiError::Unsupported("an on_timeout other than delete: use on_idle_timeout".to_owned()))
        }
    }
}

/// Returns the idle policy of a new sandbox, or `None` for the default.
pub(super) fn idle_policy(request: &LifecycleRequest) -> Result<Option<IdlePolicy>, ApiError> {
    idle_change(request)?.map(|change| complete(change, None)).transpose()
}

fn idle_change(request: &LifecycleRequest) -> Result<Option<IdleChange>, ApiError> {
    let action = match (request.idle_expiry_seconds, request.on_idle_timeout.as_deref()) {
        (None, None) => return Ok(None),
        (Some(NEVER), _) => return Ok(Some(IdleChange::DISABLE)),
        (_, None) => None,
        (_, Some("stop")) => Some(IdleAction::Stop),
        (_, Some("pause")) => Some(IdleAction::Pause),
        (_, Some("delete")) => Some(IdleAction::Delete),
        _ => return Err(ApiError::Invalid("on_idle_timeout must be stop, pause or delete".to_owned())),
    };
    let timeout = request.idle_expiry_seconds.map(|seconds| minutes("idle_expiry_seconds", seconds));
    Ok(Some(IdleChange { minutes: timeout.transpose()?, action }))
}

/// A request may omit the idle timeout or its action only if the sandbox already has a policy.
fn complete(change: IdleChange, current: Option<IdlePolicy>) -> Result<IdlePolicy, ApiError> {
    let message = match change.action {
        None => "idle_expiry_seconds needs on_idle_timeout",
        Some(_) => "on_idle_timeout needs idle_expiry_seconds",
    };
    change.apply_to(current).ok_or_else(|| ApiError::Invalid(message.to_owned()))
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
    let mut view = requester.perform(ops::Get { sandbox: sandbox.clone() }).await?;
    let ttl_minutes = ttl_minutes(&request)?;
    if let Some(change) = idle_change(&request)? {
        complete(change, view.record.idle_policy())?;
        let change = IntervalChange::Idle(change);
        view = requester.perform(ops::SetIntervals { sandbox: sandbox.clone(), change }).await?;
    }
    if let Some(minutes) = ttl_minutes {
        view = requester.perform(ops::SetTtl { sandbox: sandbox.clone(), minutes }).await?;
    }
    if wake.is_some() {
        view = requester.perform(ops::UpdateLabels { sandbox, update: wake_update(wake) }).await?;
    }
    Ok(Json(LifecycleOf { id: view.sandbox_id, lifecycle_policy: present::lifecycle(&view) }))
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

    fn convert(
        timeout: Option<(i64, &str)>,
        idle: Option<(i64, &str)>,
    ) -> Result<(Option<u32>, Option<IdlePolicy>), ApiError> {
        let request = LifecycleRequest {
            timeout_seconds: timeout.map(|(seconds, _)| seconds),
            on_timeout: timeout.map(|(_, action)| action.to_owned()),
            idle_expiry_seconds: idle.map(|(seconds, _)| seconds),
            on_idle_timeout: idle.map(|(_, action)| action.to_owned()).filter(|action| !action.is_empty()),
            wake_on_request: None,
        };
        Ok((ttl_minutes(&request)?, idle_policy(&request)?))
    }

    #[test]
    fn seconds_round_up_to_minutes() {
        let idle = |seconds, action| convert(None, Some((seconds, action))).unwrap().1.unwrap();
        assert_eq!(idle(61, "stop"), IdlePolicy { minutes: 2, action: IdleAction::Stop });
        assert_eq!(idle(60, "pause"), IdlePolicy { minutes: 1, action: IdleAction::Pause });
        assert_eq!(idle(1, "delete"), IdlePolicy { minutes: 1, action: IdleAction::Delete });
        assert_eq!(idle(-1, "").minutes, 0);
        assert_eq!(convert(Some((3601, "delete")), None).unwrap(), (Some(61), None));
        assert_eq!(convert(None, None).unwrap(), (None, None));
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
