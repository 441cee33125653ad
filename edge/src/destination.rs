//! Where in a sandbox a request goes that was admitted, and what is changed on the way there and back.

use atoll_api::access::{AuthorizedSandbox, Target};
use atoll_mesh::dial::IdleTimer;
use http::header;
use pingora::http::{RequestHeader, ResponseHeader};

use crate::cors::Cors;
use crate::headers::{self, Audience, Forwarded};
use crate::redirect;
use crate::shares::Seat;
use crate::visit::Visit;

/// What a sandbox says below a path has the origin of the dashboard and its keys. As a page it gets an origin of its own.
const GUEST_POLICY: &str = "sandbox allow-scripts allow-forms allow-popups allow-modals allow-downloads";

/// They would count for all of that origin.
const OF_THE_ORIGIN: [&str; 12] = [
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
const X_FORWARDED_PREFIX: &str = "x-forwarded-prefix";

pub struct Destination {
    pub sandbox: AuthorizedSandbox,
    pub _seat: Seat,
    /// As the directory said when the request was admitted.
    pub is_running: bool,
    pub audience: Audience,
    /// The request target for the sandbox.
    pub target: Vec<u8>,
    pub idle_timer: IdleTimer,
    /// The path below which the client sees this place, if it used one.
    pub prefix: Option<String>,
    pub cors: Cors,
    pub set_cookie: Option<String>,
}

impl Destination {
    /// Makes the client's request the one that the sandbox gets.
    pub fn address(&self, request: &mut RequestHeader, visit: &Visit) -> pingora::Result<()> {
        let has = |name: &[u8]| self.target.windows(name.len()).any(|part| part.eq_ignore_ascii_case(name));
        let authorization = request.headers.get(header::AUTHORIZATION);
        let is_signed = has(b"x-amz-signature=")
            || authorization.is_some_and(|value| value.as_bytes().starts_with(b"AWS4-"));
        headers::change(request, self.audience, &Forwarded::of(visit, is_signed))?;
        if let (Some(prefix), Audience::UserCode { .. }) = (&self.prefix, self.audience) {
            request.insert_header(X_FORWARDED_PREFIX, prefix)?;
            // What browsers add by themselves for the dashboard's origin, and for programs on other ports of its host.
            request.remove_header(&header::COOKIE);
            let authorization = request.headers.get(header::AUTHORIZATION).map(|value| value.as_bytes());
            if authorization.is_some_and(|value| !value.to_ascii_lowercase().starts_with(b"bearer ")) {
                request.remove_header(&header::AUTHORIZATION);
            }
            // The path may have a token.
            let page = request.headers.get(header::REFERER).and_then(|page| page.to_str().ok());
            if let Some(page) = page.filter(|page| page.contains(prefix.as_str())) {
                let page = page.replacen(prefix.as_str(), "", 1);
                request.insert_header(header::REFERER, page)?;
            }
        }
        request.set_raw_path(&self.target)
    }

    /// Makes the sandbox's answer the one that the client gets.
    pub fn dress(&mut self, response: &mut ResponseHeader, visit: &Visit) -> pingora::Result<()> {
        self.cors.add_to(response)?;
        if let Some(moved) = self.moved(response, visit) {
            response.insert_header(header::LOCATION, moved)?;
        }
        self.tame(response);
        if self.prefix.is_some() {
            response.append_header(header::CONTENT_SECURITY_POLICY, GUEST_POLICY)?;
        }
        if let Some(set_cookie) = self.set_cookie.take() {
            response.append_header(header::SET_COOKIE, set_cookie)?;
        }
        Ok(())
    }

    /// Also what is said before the answer itself.
    pub fn tame(&self, response: &mut ResponseHeader) {
        if self.prefix.is_some() {
            for name in OF_THE_ORIGIN {
                response.remove_header(name);
            }
        }
    }

    /// Where a redirect leads, as the client must be told.
    fn moved(&self, response: &ResponseHeader, visit: &Visit) -> Option<Vec<u8>> {
        let location = response.headers.get(header::LOCATION)?.as_bytes();
        let (scheme, host) = (visit.approach.transport.scheme(), visit.public_host());
        match (&self.prefix, self.sandbox.target()) {
            (Some(prefix), target) => {
                let asked = format!("{scheme}://{host}{}", String::from_utf8_lossy(&self.target));
                let home = match target {
                    Target::Port(port) => redirect::of_preview(location, port, scheme, host),
                    Target::Daemon => None,
                };
                redirect::below(home.as_deref().unwrap_or(location), prefix, &asked)
            }
            (None, Target::Port(port)) => redirect::of_preview(location, port, scheme, host),
            (None, Target::Daemon) => None,
        }
    }
}
