//! What is changed of a request on its way to this node's API, and of the answer on its way back.

use std::borrow::Cow;

use atoll_api::trace::TraceParent;
use http::{Method, header};
use pingora::http::{RequestHeader, ResponseHeader};

use crate::headers::{self, Audience, Forwarded};
use crate::proxy::Doors;
use crate::visit::Visit;
use crate::{span, target};

impl Doors {
    pub(crate) fn address_api(&self, request: &mut RequestHeader, visit: &Visit) -> pingora::Result<()> {
        headers::change(request, Audience::Api, &Forwarded::of(visit, false))?;
        if let Some(parent) = self.traces.parent(&visit.traced) {
            request.insert_header(TraceParent::HEADER, parent.to_string())?;
        }
        if request.raw_path().first() != Some(&b'/')
            && let Some(origin_form) = target::origin_form(request.raw_path()).map(Cow::into_owned)
        {
            request.set_raw_path(&origin_form)?;
        }
        Ok(())
    }

    pub(crate) fn dress_api(
        &self,
        response: &mut ResponseHeader,
        method: &Method,
        visit: &Visit,
    ) -> pingora::Result<()> {
        // Images and uploads are somebody's, too. Only the dashboard says that it is a page.
        if !response.headers.contains_key(header::CONTENT_SECURITY_POLICY) {
            response.insert_header(header::CONTENT_SECURITY_POLICY, "sandbox")?;
        }
        if let Some(route) = response.remove_header(span::ROUTE_HEADER) {
            span::routed(&*self.traces, &visit.traced, method, &String::from_utf8_lossy(route.as_bytes()));
        }
        Ok(())
    }
}
