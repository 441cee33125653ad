//! API middleware used when tracing is enabled. It runs handlers in the edge's span and reports the matched
//! route to the edge.

use atoll_api::trace::TraceParent;
use atoll_common::traces::{context_of, continue_from, parent_of};
use atoll_edge::ROUTE_HEADER;
use axum::extract::{MatchedPath, Request};
use axum::middleware::Next;
use axum::response::Response;
use http::HeaderValue;
use opentelemetry::context::FutureExt;
use opentelemetry::trace::TraceContextExt;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

pub async fn traced(request: Request, next: Next) -> Response {
    let parent = request.headers().get(TraceParent::HEADER).and_then(|text| text.to_str().ok()?.parse().ok());
    let Some(parent) = parent else { return next.run(request).await };
    let route = request.extensions().get::<MatchedPath>().cloned();
    let mut response = next.run(request).with_context(context_of(parent)).await;
    if let Some(route) = route.and_then(|route| HeaderValue::from_str(route.as_str()).ok()) {
        response.headers_mut().insert(ROUTE_HEADER, route);
    }
    response
}

/// Implements tracing for the edge, which does not depend on OpenTelemetry.
#[derive(Debug)]
pub struct EdgeTracer;

impl atoll_edge::Traces for EdgeTracer {
    fn continue_from(&self, span: &Span, parent: TraceParent) {
        continue_from(span, parent);
    }

    fn parent(&self, span: &Span) -> Option<TraceParent> {
        if span.is_disabled() { None } else { parent_of(&span.context()) }
    }

    fn rename(&self, span: &Span, name: String) {
        span.context().span().update_name(name);
    }
}
