//! Middleware for every request: request ID, base URL, timeout, rate limits, audit logging, CORS and error
//! bodies.

use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use atoll_api::ids::RequestId;
use atoll_ops::OP_DEADLINE_MS;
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
use super::throttle::{self, Kind, Standing, Throttle};
use crate::RestState;
use crate::v1::audit::{DeedSlot, Noting};
use crate::v1::service;

/// The operation timeout plus time to read the body.
const REQUEST_DEADLINE_MS: u64 = OP_DEADLINE_MS + 10_000;

/// Per-request data that the middleware passes to handlers.
#[derive(Debug, Clone)]
pub(crate) struct Framed {
    pub(crate) request_id: RequestId,
    pub(crate) base_url: BaseUrl,
    pub(crate) deed: Arc<DeedSlot>,
    /// The organization's rate limit status, set after authentication.
    pub(crate) standings: Arc<OnceLock<Vec<Standing>>>,
}

pub(crate) async fn frame(State(state): State<RestState>, mut request: Request, next: Next) -> Response {
    let given = request.headers().get(RequestId::HEADER).and_then(|id| id.to_str().ok()?.parse().ok());
    let request_id = given.unwrap_or_else(|| RequestId::from_random(rand::random()));
    let base_url = BaseUrl::of(request.headers(), &state.settings.http_base);
    let path = errors::path_of(request.uri());
    let span = tracing::info_span!("request", %request_id, method = %request.method(), path);
    let response = if let Some(answer) = preflight(&request) {
        answer
    } else {
        let deed = Arc::new(DeedSlot::new());
        let mut noting = Noting {
            deed: deed.clone(),
            headers: request.headers().clone(),
            note: state.note_change.clone(),
            status: None,
        };
        let standings = Arc::<OnceLock<_>>::default();
        let framed = Framed { request_id: request_id.clone(), base_url, deed, standings: standings.clone() };
        request.extensions_mut().insert(framed);
        let mut response = answer_within_limits(&state.throttle, &noting.headers, &standings, request, next)
            .instrument(span.clone())
            .await;
        if let Some(standings) = standings.get() {
            throttle::tell(standings, response.headers_mut());
        }
        noting.status = Some(response.status().as_u16());
        drop(noting);
        response
    };
    let mut response = span.in_scope(|| errors::finish(response, &path, &request_id));
    let headers = response.headers_mut();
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
async fn answer_within_limits(
    throttle: &Throttle,
    headers: &HeaderMap,
    of_organization: &OnceLock<Vec<Standing>>,
    request: Request,
    next: Next,
) -> Response {
    let count = |kind| throttle.count_stranger(kind, headers, Instant::now());
    let is_anonymous = !headers.contains_key(AUTHORIZATION);
    let is_probe = request.uri().path().starts_with("/api/health");
    let mut standings = if is_anonymous && !is_probe { count(Kind::Anonymous) } else { Vec::new() };
    let answer = async {
        throttle::judge(&standings)?;
        let response = answer_in_time(request, next).await;
        if !is_anonymous && response.status() == StatusCode::UNAUTHORIZED {
            standings = count(Kind::FailedAuth);
        } else if !is_anonymous
            && !is_probe
            && of_organization.get().is_none()
            && response.status() != StatusCode::FORBIDDEN
            && !response.status().is_server_error()
        {
            // The route never checked the credential, so count the request as anonymous.
            standings = count(Kind::Anonymous);
        }
        throttle::judge(&standings).map(|()| response)
    };
    let mut response = answer.await.into_response();
    throttle::tell(&standings, response.headers_mut());
    response
}

/// Returns a response even after a panic or timeout. If the connection just closed, SDKs would retry the
/// request, even a create.
async fn answer_in_time(request: Request, next: Next) -> Response {
    let deadline = Duration::from_millis(REQUEST_DEADLINE_MS);
    match tokio::time::timeout(deadline, AssertUnwindSafe(next.run(request)).catch_unwind()).await {
        Ok(Ok(response)) => response,
        Ok(Err(_)) => ApiError::Bug("a handler panicked".to_owned()).into_response(),
        Err(_) => ApiError::TimedOut(deadline.as_secs()).into_response(),
    }
}

/// Allows every origin, as SDKs run in browsers. That is safe because keys are sent in a header and never in a cookie.
fn preflight(request: &Request) -> Option<Response> {
    let asked = request.headers();
    // No route serves OPTIONS, so every such request is a preflight.
    if request.method() != Method::OPTIONS {
        return None;
    }
    let mut response = service::nothing();
    let headers = response.headers_mut();
    headers.insert(
        ACCESS_CONTROL_ALLOW_METHODS,
        HeaderValue::from_static("GET, HEAD, POST, PUT, PATCH, DELETE"),
    );
    // `*` does not cover Authorization, so the requested list is returned.
    let asked_for = asked.get(ACCESS_CONTROL_REQUEST_HEADERS).cloned();
    let usual = HeaderValue::from_static("Authorization, Content-Type");
    headers.insert(ACCESS_CONTROL_ALLOW_HEADERS, asked_for.unwrap_or(usual));
    headers.insert(ACCESS_CONTROL_MAX_AGE, HeaderValue::from_static("86400"));
    Some(response)
}
