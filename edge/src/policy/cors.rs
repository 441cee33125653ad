//! CORS for previews and the toolbox: replies to preflight requests, which carry no credentials, and adds the
//! response headers.

use http::{Method, StatusCode};

use crate::local_reply::LocalReply;
use crate::message::fields::{Fields, Name};
use crate::message::{Request, Response};
use crate::policy::initiator::Initiator;

const METHODS: &str = "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS";
const PREFLIGHT_MAX_AGE_S: &str = "86400";

/// Wildcard CORS headers for the toolbox and error responses. These accept no cookies, so a page needs an
/// explicit credential.
pub const OPEN: [(&str, &str); 2] = [
    ("access-control-allow-origin", "*"),
    ("access-control-expose-headers", "X-Request-Id, Content-Disposition, Location"),
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Cors {
    /// Leaves CORS to the upstream.
    Passthrough,
    Open,
    /// The request has no `Origin`. Adds `Vary` so that caches do not reuse the response for cross-origin
    /// requests.
    Closed,
    /// Allows the requesting origin, unless the upstream sets its own policy.
    Reflected {
        origin: Vec<u8>,
        allow_credentials: bool,
    },
    /// Like `Reflected`, for a preflight request.
    Preflight(Vec<(&'static str, String)>),
}

impl Cors {
    pub fn for_preview(request: &Request, initiator: Initiator) -> Cors {
        let fields = &request.fields;
        if is_disabled(fields) {
            return Cors::Passthrough;
        }
        let allow_credentials = initiator.may_send_cookies();
        match fields.get(Name::Origin) {
            Some(_) if is_preflight(request) => Cors::Preflight(preflight(fields, allow_credentials)),
            Some(origin) => Cors::Reflected { origin: origin.to_vec(), allow_credentials },
            None => Cors::Closed,
        }
    }

    pub fn add_to(&self, response: &mut Response) {
        let fields = &mut response.fields;
        match self {
            Cors::Passthrough => {}
            Cors::Open => {
                for (name, value) in OPEN {
                    fields.set_named(name, value);
                }
            }
            _ if fields.has(Name::AccessControlAllowOrigin) => {}
            Cors::Closed => fields.append(Name::Vary, "Origin"),
            Cors::Reflected { origin, allow_credentials } => {
                fields.set(Name::AccessControlAllowOrigin, origin);
                if *allow_credentials {
                    fields.set(Name::AccessControlAllowCredentials, "true");
                }
                fields.append(Name::Vary, "Origin");
            }
            Cors::Preflight(headers) => {
                // Browsers require a successful preflight status, even if the upstream does not support
                // OPTIONS.
                response.status = StatusCode::OK;
                for (name, value) in headers {
                    fields.set_named(name, value);
                }
            }
        }
    }
}

/// Returns whether the client asked the edge to leave CORS to the upstream.
pub fn is_disabled(fields: &Fields) -> bool {
    fields.get(Name::DisableCors) == Some(b"true")
}

pub fn should_handle_preflight(request: &Request) -> bool {
    is_preflight(request) && !is_disabled(&request.fields)
}

fn is_preflight(request: &Request) -> bool {
    request.method == Method::OPTIONS
        && request.fields.has(Name::Origin)
        && request.fields.has(Name::AccessControlRequestMethod)
}

/// Builds a local preflight response for the toolbox or a private preview, since browsers send preflights
/// without credentials.
pub fn preflight_reply(fields: &Fields, allow_credentials: bool) -> LocalReply {
    LocalReply { status: 204, headers: preflight(fields, allow_credentials), body: Vec::new() }
}

/// Returns the preflight response headers. Without `allow_credentials`, the page cannot send cookies and
/// needs an explicit credential.
fn preflight(fields: &Fields, allow_credentials: bool) -> Vec<(&'static str, String)> {
    let origin = fields.text(Name::Origin).filter(|_| allow_credentials).unwrap_or("*");
    let requested = fields.text(Name::AccessControlRequestHeaders).unwrap_or("Authorization, Content-Type");
    let mut headers = vec![
        ("access-control-allow-origin", origin.to_owned()),
        ("access-control-allow-methods", METHODS.to_owned()),
        ("access-control-allow-headers", requested.to_owned()),
        ("access-control-max-age", PREFLIGHT_MAX_AGE_S.to_owned()),
        ("vary", "Origin, Access-Control-Request-Headers".to_owned()),
    ];
    if allow_credentials {
        headers.push(("access-control-allow-credentials", "true".to_owned()));
    }
    headers
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_allowed_except_from_other_sandboxes() {
        assert_eq!(Cors::for_preview(&Request::for_test("GET", &[]), Initiator::User), Cors::Closed);
        let request = Request::for_test("GET", &[("origin", "https://page")]);
        let origin = b"https://page".to_vec();
        for (initiator, allow_credentials) in [
            (Initiator::SameOrigin, true),
            (Initiator::SameSandbox, true),
            (Initiator::External, true),
            (Initiator::Foreign, false),
        ] {
            let expected = Cors::Reflected { origin: origin.clone(), allow_credentials };
            assert_eq!(Cors::for_preview(&request, initiator), expected, "{initiator:?}");
        }
    }

    #[test]
    fn upstream_cors_header_takes_precedence() {
        let upstream_fields = Fields::from_pairs(&[("access-control-allow-origin", "https://one")]);
        let mut response = Response::new(StatusCode::OK, upstream_fields);

        Cors::Reflected { origin: b"https://two".to_vec(), allow_credentials: true }.add_to(&mut response);

        assert_eq!(response.fields.as_lines(), ["access-control-allow-origin: https://one"]);
    }
}
