//! The trace span of a request, following OpenTelemetry's conventions for HTTP servers. Paths, hosts and
//! addresses are omitted because they may contain tokens or users' application data.

use std::fmt;

use atoll_api::ids::RequestId;
use atoll_api::trace::{SPANS, TraceParent};
use http::{Method, Version};
use tracing::field::{Empty, display};
use tracing::{Span, info_span};

use crate::message::Request;
use crate::message::fields::Name;
use crate::policy::cookie::Transport;

/// The response header in which the API reports the matched route, such as `/api/sandbox/{sandboxId}`.
pub const ROUTE_HEADER: &str = Name::Route.as_str();
/// The route name for all toolbox requests, since only the daemon knows its routes.
pub const TOOLBOX_ROUTE: &str = "/toolbox/{sandboxId}/{path}";

/// Propagates trace context between processes. Implemented by the node, which owns span export.
pub trait Traces: fmt::Debug + Send + Sync + 'static {
    /// Sets the remote parent of a span that has not been used yet.
    fn continue_from(&self, span: &Span, parent: TraceParent);
    /// Returns the context that another process needs to continue the span's trace.
    fn parent(&self, span: &Span) -> Option<TraceParent>;
    fn rename(&self, span: &Span, name: String);
}

/// Disables trace propagation.
impl Traces for () {
    fn continue_from(&self, _span: &Span, _parent: TraceParent) {}

    fn parent(&self, _span: &Span) -> Option<TraceParent> {
        None
    }

    fn rename(&self, _span: &Span, _name: String) {}
}

pub fn begin(traces: &dyn Traces, request: &Request, transport: Transport, request_id: &RequestId) -> Span {
    let span = info_span!(
        target: SPANS,
        "HTTP",
        "otel.name" = span_name(&request.method),
        "otel.kind" = "server",
        "otel.status_code" = Empty,
        "error.type" = Empty,
        "http.request.method" = method(&request.method),
        "http.response.status_code" = Empty,
        "http.route" = Empty,
        "url.scheme" = transport.scheme(),
        "network.protocol.version" = if request.version == Version::HTTP_2 { "2" } else { "1.1" },
        "atoll.door" = Empty,
        "atoll.request.id" = %request_id,
        "atoll.sandbox.id" = Empty,
    );
    if !span.is_disabled()
        && let Some(parent) = request.fields.text(Name::TraceParent).and_then(|text| text.parse().ok())
    {
        traces.continue_from(&span, parent);
    }
    span
}

/// Records the route, and names the span after it.
pub fn record_route(traces: &dyn Traces, span: &Span, request: &Method, route: &str) {
    if !span.is_disabled() {
        span.record("http.route", route);
        traces.rename(span, format!("{} {route}", span_name(request)));
    }
}

/// Ends the span. `status` is 0 if no response was sent.
pub fn end(span: &mut Span, status: u16) {
    if status > 0 {
        span.record("http.response.status_code", i64::from(status));
    }
    if status >= 500 {
        span.record("error.type", display(status));
        span.record("otel.status_code", "error");
    }
    // The span's end time is the time of its last exit.
    span.in_scope(|| ());
    *span = Span::none();
}

/// Maps unknown methods to `_OTHER`, so that clients cannot choose span names.
fn method(method: &Method) -> &'static str {
    const KNOWN: [&str; 9] = ["GET", "POST", "PUT", "PATCH", "DELETE", "HEAD", "OPTIONS", "CONNECT", "TRACE"];
    KNOWN.into_iter().find(|known| *known == method.as_str()).unwrap_or("_OTHER")
}

fn span_name(request_method: &Method) -> &'static str {
    match method(request_method) {
        "_OTHER" => "HTTP",
        known => known,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_method_is_not_used_in_span_name() {
        let unknown = Method::from_bytes(b"s3cret").unwrap();

        assert_eq!((method(&unknown), span_name(&unknown)), ("_OTHER", "HTTP"));
        assert_eq!((method(&Method::PATCH), span_name(&Method::PATCH)), ("PATCH", "PATCH"));
    }
}
