//! The sandbox port that an authorized request goes to, and the header rewriting in both directions.

use atoll_api::access::{AuthorizedSandbox, Target};
use atoll_mesh::dial::IdleTimer;

use crate::message::Response;
use crate::message::fields::{Fields, Name};
use crate::policy::cors::Cors;
use crate::policy::fair_share::RequestPermit;
use crate::policy::headers::{self, Audience, Forwarded};
use crate::policy::redirect;
use crate::policy::revocation::Revocation;
use crate::refusal::Refusal;
use crate::telemetry::request_info::RequestInfo;

/// Sandbox content served under a path would share an origin with the dashboard and its keys. This policy
/// gives it an opaque origin.
const SANDBOX_CSP: &str = "sandbox allow-scripts allow-forms allow-popups allow-modals allow-downloads";

/// Response headers that would affect the whole shared origin.
const ORIGIN_WIDE_HEADERS: [&str; 12] = [
    "set-cookie",
    "clear-site-data",
    "strict-transport-security",
    "alt-svc",
    "nel",
    "report-to",
    "reporting-endpoints",
    "accept-ch",
    "critical-ch",
    "secure-session-registration",
    "use-as-dictionary",
    "www-authenticate",
];

pub struct Destination {
    pub sandbox: AuthorizedSandbox,
    pub _permit: RequestPermit,
    /// Taken by the code that forwards the request.
    pub revocation: Option<Revocation>,
    /// Whether the sandbox was running when the request was admitted.
    pub is_running: bool,
    pub audience: Audience,
    /// The request target for the sandbox.
    pub target: Vec<u8>,
    /// Replaces `localhost` as the host that a user's server receives.
    pub request_host: Option<String>,
    /// Whether the port is declared to speak HTTPS.
    pub is_https: bool,
    pub idle_timer: IdleTimer,
    /// The path prefix that the client used to reach the sandbox, if any.
    pub prefix: Option<String>,
    pub cors: Cors,
    pub set_cookie: Option<String>,
}

impl Destination {
    /// Returns the error for a server that did not send a valid response head.
    pub fn invalid_response(&self) -> Refusal {
        match self.audience {
            Audience::UserCode { port } if !self.is_https => Refusal::NotPlainHttp { port },
            _ => Refusal::InvalidResponse,
        }
    }

    /// Rewrites the request headers for the sandbox.
    pub fn rewrite_request(&self, request: &mut Fields, info: &RequestInfo) {
        let has = |name: &[u8]| self.target.windows(name.len()).any(|part| part.eq_ignore_ascii_case(name));
        let is_signed = has(b"x-amz-signature=")
            || request.get(Name::Authorization).is_some_and(|value| value.starts_with(b"AWS4-"));
        let forwarded =
            Forwarded { request_host: self.request_host.as_deref(), ..Forwarded::new(info, is_signed) };
        headers::rewrite(request, self.audience, &forwarded);
        if let (Some(prefix), Audience::UserCode { .. }) = (&self.prefix, self.audience) {
            request.set(Name::ForwardedPrefix, prefix);
            // Strip ambient credentials that browsers attach for the dashboard's origin and for other ports
            // on its host.
            request.remove(Name::Cookie);
            let authorization = request.get(Name::Authorization);
            if authorization.is_some_and(|value| !value.to_ascii_lowercase().starts_with(b"bearer ")) {
                request.remove(Name::Authorization);
            }
            // The prefix may contain a token.
            if let Some(referer) =
                request.text(Name::Referer).filter(|referer| referer.contains(prefix.as_str()))
            {
                request.set(Name::Referer, referer.replacen(prefix.as_str(), "", 1));
            }
        }
    }

    /// Rewrites the sandbox's response head for the client.
    pub fn rewrite_response(&mut self, response: &mut Response, info: &RequestInfo) {
        self.cors.add_to(response);
        let fields = &mut response.fields;
        if let Some(rewritten) =
            fields.get(Name::Location).and_then(|location| self.rewrite_location(location, info))
        {
            fields.set(Name::Location, rewritten);
        }
        self.strip_origin_headers(fields);
        if self.prefix.is_some() {
            fields.append(Name::ContentSecurityPolicy, SANDBOX_CSP);
        }
        if let Some(set_cookie) = self.set_cookie.take() {
            fields.append(Name::SetCookie, set_cookie);
        }
    }

    /// Removes origin-wide headers under a path prefix. Also applies to informational responses.
    pub fn strip_origin_headers(&self, response: &mut Fields) {
        if self.prefix.is_some() {
            response.remove_if(|name| {
                ORIGIN_WIDE_HEADERS.iter().any(|header| name.eq_ignore_ascii_case(header.as_bytes()))
            });
        }
    }

    /// Returns the client-facing `Location`, or `None` if it needs no rewriting.
    fn rewrite_location(&self, location: &[u8], info: &RequestInfo) -> Option<Vec<u8>> {
        let (scheme, host) = (info.client_info.transport.scheme(), info.public_host());
        match (&self.prefix, self.sandbox.target()) {
            (Some(prefix), target) => {
                let request_url = format!("{scheme}://{host}{}", String::from_utf8_lossy(&self.target));
                let public_url = match target {
                    Target::Port(port) => redirect::to_public_host(location, port, scheme, host),
                    Target::Daemon => None,
                };
                redirect::confine_to_prefix(public_url.as_deref().unwrap_or(location), prefix, &request_url)
            }
            (None, Target::Port(port)) => redirect::to_public_host(location, port, scheme, host),
            (None, Target::Daemon) => None,
        }
    }
}
