//! Rewrites the headers of requests to this node's API and of its responses.

use http::Method;

use crate::gateway::Gateway;
use crate::message::fields::{Fields, Name};
use crate::policy::headers::{self, Audience, Forwarded};
use crate::telemetry::request_info::RequestInfo;
use crate::telemetry::span;

impl Gateway {
    pub(crate) fn rewrite_api_request(&self, request: &mut Fields, info: &RequestInfo) {
        headers::rewrite(request, Audience::Api, &Forwarded::new(info, false));
        if let Some(parent) = self.traces.parent(&info.span) {
            request.set(Name::TraceParent, parent.to_string());
        }
    }

    pub(crate) fn rewrite_api_response(&self, response: &mut Fields, method: &Method, info: &RequestInfo) {
        // The API also serves user content, such as images and uploads. Only the dashboard sets its own
        // policy.
        if !response.has(Name::ContentSecurityPolicy) {
            response.append(Name::ContentSecurityPolicy, "sandbox");
        }
        if let Some(route) = response.text(Name::Route) {
            span::record_route(&*self.traces, &info.span, method, route);
        }
        response.remove(Name::Route);
    }
}
