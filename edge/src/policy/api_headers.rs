//! What is changed of a request on its way to this node's API, and of the answer on its way back.

use http::Method;

use crate::message::fields::{Fields, Name};
use crate::pingora_path::Doors;
use crate::policy::headers::{self, Audience, Forwarded};
use crate::telemetry::request_info::Visit;
use crate::telemetry::span;

impl Doors {
    pub(crate) fn address_api(&self, request: &mut Fields, visit: &Visit) {
        headers::change(request, Audience::Api, &Forwarded::of(visit, false));
        if let Some(parent) = self.traces.parent(&visit.traced) {
            request.set(Name::TraceParent, parent.to_string());
        }
    }

    pub(crate) fn dress_api(&self, response: &mut Fields, method: &Method, visit: &Visit) {
        // Images and uploads are somebody's, too. Only the dashboard says that it is a page.
        if !response.has(Name::ContentSecurityPolicy) {
            response.append(Name::ContentSecurityPolicy, "sandbox");
        }
        if let Some(route) = response.text(Name::Route) {
            span::routed(&*self.traces, &visit.traced, method, route);
        }
        response.remove(Name::Route);
    }
}
