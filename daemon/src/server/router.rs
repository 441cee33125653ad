//! The toolbox's top-level router: both API versions, the channel endpoint and the shared middleware.

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request};
use axum::http::{HeaderName, HeaderValue};
use axum::middleware::{Next, from_fn, from_fn_with_state};
use axum::response::Response;
use axum::routing::get;
use tracing::Instrument;

use super::features::States;
use super::{v1, v2};
use crate::exec::jobs;
use crate::http::{errors, lazy, waiters};
use crate::{channel, e2b};

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const REQUEST_ID_BYTES_MAX: usize = 128;

pub fn router(states: &States) -> Router {
    let v1 = v1::service(states);
    let v2 = lazy::service({
        let (v1, states) = (v1.clone(), states.clone());
        // Routes that are the same in both versions are served by v1.
        move || v2::router(&states).fallback_service(v1)
    });
    Router::new()
        .nest_service("/v2", v2)
        .route(atoll_api::channel::CHANNEL_PATH, get(channel::open).with_state(states.channels()))
        .nest_service("/e2b", e2b::service(states.e2b()))
        .route(atoll_api::incidents::INCIDENTS_PATH, get(super::info::incidents))
        .route("/waiters", get(waiters::count).with_state(states.features.waiters.clone()))
        .route("/job-idle-seconds", get(jobs::idle::seconds).with_state(states.jobs()))
        .merge(crate::services::routes::router().with_state(states.services()))
        .fallback_service(v1)
        // JSON bodies have their own limit, and uploads are limited by disk space.
        .layer(DefaultBodyLimit::disable())
        .layer(from_fn(errors::render_errors))
        .layer(from_fn_with_state(states.features.waiters.clone(), waiters::track))
        .layer(from_fn(trace))
}

/// Adds the edge's request ID to the tracing span and to the response.
async fn trace(request: Request, next: Next) -> Response {
    let request_id = request.headers().get(REQUEST_ID).filter(|id| is_request_id(id)).cloned();
    let span = tracing::info_span!(
        "request",
        request_id = request_id.as_ref().and_then(|id| id.to_str().ok()),
        method = %request.method(),
        path = request.uri().path(),
    );
    let mut response = next.run(request).instrument(span.clone()).await;
    span.in_scope(|| tracing::debug!(status = response.status().as_u16(), "request completed"));
    if let Some(request_id) = request_id {
        response.headers_mut().insert(REQUEST_ID, request_id);
    }
    response
}

fn is_request_id(id: &HeaderValue) -> bool {
    id.len() <= REQUEST_ID_BYTES_MAX && id.to_str().is_ok()
}
