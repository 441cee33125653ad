//! Middleware for every request: request ID, base URL, timeout, rate limits, audit logging, CORS and error
//! bodies.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use atoll_api::ids::RequestId;
use atoll_ops::{OP_TIMEOUT_MS, RESTORE_POINT_TIMEOUT_MS};
use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt;
use http::header::{
    ACCESS_CONTROL_ALLOW_HEADERS, ACCESS_CONTROL_ALLOW_METHODS, ACCESS_CONTROL_ALLOW_ORIGIN,
    ACCESS_CONTROL_EXPOSE_HEADERS, ACCESS_CONTROL_MAX_AGE, ACCESS_CONTROL_REQUEST_HEADERS, AUTHORIZATION,
};
use http::{HeaderMap, HeaderValue, Method, StatusCode};
use tracing::Instrument;

use super::base_url::BaseUrl;
use super::errors::{self, ApiError};
use super::present;
use super::throttle::{self, Kind, LimitStatus, Throttle};
use super::warnings::Warnings;
use crate::RestState;
use crate::adapter::RequestTimeout;
use crate::v1::service;
use crate::v1::tenancy::audit::{AuditGuard, AuditSlot};

/// The time to read the body, which a request has in addition to its operation's timeout.
const BODY_TIMEOUT_MS: u64 = 10_000;

/// Per-request data that the middleware passes to handlers.
#[derive(Debug, Clone)]
pub(crate) struct RequestContext {
    pub(crate) request_id: RequestId,
    pub(crate) base_url: BaseUrl,
    pub(crate) audit_slot: Arc<AuditSlot>,
    /// The organization's rate limit status, set after authentication.
    pub(crate) rate_limits: Arc<OnceLock<Vec<LimitStatus>>>,
    pub(crate) warnings: Arc<Warnings>,
}

pub(crate) async fn handle_request(
    State(state): State<RestState>,
    mut request: Request,
    next: Next,
) -> Response {
    let incoming_id = request.headers().get(RequestId::HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
    let request_id = incoming_id.unwrap_or_else(|| RequestId::from_random(rand::random()));
    let base_url = BaseUrl::from_headers(request.headers(), &state.settings.http_base)
        .with_domain(state.facts.multi_region_domain());
    let path = errors::truncated_path(request.uri());
    let span = tracing::info_span!("request", %request_id, method = %request.method(), path);
    let warnings = Arc::<Warnings>::default();
    let response = if let Some(preflight_response) = preflight(&request) {
        preflight_response
    } else {
        let audit_slot = Arc::new(AuditSlot::new());
        let audit_guard = AuditGuard {
            slot: audit_slot.clone(),
            headers: request.headers().clone(),
            record: state.record_audit.clone(),
            status: None,
            created_id: None,
        };
        let rate_limits = Arc::<OnceLock<_>>::default();
        let context = RequestContext {
            request_id: request_id.clone(),
            base_url,
            audit_slot,
            rate_limits: rate_limits.clone(),
            warnings: warnings.clone(),
        };
        request.extensions_mut().insert(context);
        let mut response =
            run_with_rate_limits(&state.throttle, &audit_guard.headers, &rate_limits, request, next)
                .instrument(span.clone())
                .await;
        if let Some(rate_limits) = rate_limits.get() {
            throttle::add_headers(rate_limits, response.headers_mut());
        }
        audit_guard.complete(response).await
    };
    let mut response = span.in_scope(|| errors::finish(response, &path, &request_id));
    let headers = response.headers_mut();
    warnings.add_headers(headers);
    // A parsed ID contains only valid header characters.
    if let Ok(value) = HeaderValue::from_str(request_id.as_str()) {
        headers.insert(RequestId::HEADER, value);
    }
    headers.insert(ACCESS_CONTROL_ALLOW_ORIGIN, HeaderValue::from_static("*"));
    headers.insert(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(present::EXPOSED_HEADERS));
    response
}

/// Runs the request under the rate limits for unauthenticated clients. Organization limits are applied during
/// authentication.
async fn run_with_rate_limits(
    throttle: &Throttle,
    headers: &HeaderMap,
    organization_limits: &OnceLock<Vec<LimitStatus>>,
    request: Request,
    next: Next,
) -> Response {
    let count = |kind| throttle.count_unauthenticated(kind, headers, Instant::now());
    let is_anonymous = !headers.contains_key(AUTHORIZATION);
    let is_probe = request.uri().path().starts_with("/api/health");
    let mut rate_limits = if is_anonymous && !is_probe { count(Kind::Anonymous) } else { Vec::new() };
    let result = async {
        throttle::check(&rate_limits)?;
        let response = run_with_timeout(request, next).await;
        if !is_anonymous && response.status() == StatusCode::UNAUTHORIZED {
            rate_limits = count(Kind::FailedAuth);
        } else if !is_anonymous
            && !is_probe
            && organization_limits.get().is_none()
            && response.status() != StatusCode::FORBIDDEN
            && !response.status().is_server_error()
        {
            // The route never checked the credential, so count the request as anonymous.
            rate_limits = count(Kind::Anonymous);
        }
        throttle::check(&rate_limits).map(|()| response)
    };
    let mut response = result.await.into_response();
    throttle::add_headers(&rate_limits, response.headers_mut());
    response
}

/// Returns a response even after a panic or timeout. If the connection just closed, SDKs would retry the
/// request, even a create.
async fn run_with_timeout(request: Request, next: Next) -> Response {
    let deadline = match request.extensions().get() {
        Some(RequestTimeout(timeout)) => *timeout,
        None => request_timeout(request.method(), request.uri().path()),
    };
    match tokio::time::timeout(deadline, AssertUnwindSafe(next.run(request)).catch_unwind()).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => ApiError::Bug("a handler panicked".to_owned()).into_response(),
        Err(_) => ApiError::TimedOut(deadline.as_secs()).into_response(),
    }
}

fn request_timeout(method: &Method, path: &str) -> Duration {
    let is_restore_point =
        *method == Method::POST && path.starts_with("/api/sandbox/") && path.ends_with("/backup");
    let operation_ms = if is_restore_point { RESTORE_POINT_TIMEOUT_MS } else { OP_TIMEOUT_MS };
    Duration::from_millis(operation_ms + BODY_TIMEOUT_MS)
}

/// Allows every origin, as SDKs run in browsers. That is safe because keys are sent in a header and never in a cookie.
fn preflight(request: &Request) -> Option<Response> {
    let request_headers = request.headers();
    // No route serves OPTIONS, so every such request is a preflight.
    if request.method() != Method::OPTIONS {
        return None;
    }
    let mut response = service::no_content();
    let headers = response.headers_mut();
    headers.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE"),
    );
    // `*` does not cover Authorization, so the requested list is returned.
    let requested = request_headers.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let default_headers = HeaderValue::from_static("Authorization, Content-Type");
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, requested.unwrap_or(default_headers));
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("86400"));
    Some(response)
}

#[cfg(test)]
mod tests {
    use atoll_ops::{Op, SandboxReference, regional};

    use super::*;

    #[test]
    fn only_a_request_for_a_restore_point_outlasts_the_usual_timeout() {
        let sandbox = SandboxReference::Name("db".into());
        let save: Op = regional::TakeRestorePoint { sandbox }.into();
        let timeout = Duration::from_millis(save.timeout_ms());

        assert!(request_timeout(&Method::POST, "/api/sandbox/db/backup") > timeout);
        assert!(request_timeout(&Method::POST, "/api/sandbox/db/fork") < timeout);
        assert!(request_timeout(&Method::GET, "/api/sandbox/backup") < timeout);
    }
}
