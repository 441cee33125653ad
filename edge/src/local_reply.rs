//! Responses that the edge generates itself, as JSON or HTML. This is the only file that maps refusals to
//! status codes.

use atoll_api::ids::{RequestId, SandboxId};
use atoll_api::termination::ErrorCause;
use http::StatusCode;
use serde::Serialize;
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::message::Response;
use crate::message::fields::{Fields, Name};
use crate::refusal::Refusal;

/// A complete response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalReply {
    pub status: u16,
    pub headers: Vec<(&'static str, String)>,
    pub body: Vec<u8>,
}

impl LocalReply {
    pub fn without_body(mut self) -> LocalReply {
        self.headers.retain(|(name, _)| !name.starts_with("content-"));
        LocalReply { body: Vec::new(), ..self }
    }

    pub fn head(&self, request_id: &RequestId) -> Response {
        let mut fields = Fields::with_capacity(self.headers.len(), 0);
        for (name, value) in &self.headers {
            fields.set_named(name, value);
        }
        fields.set(Name::RequestId, request_id.as_str());
        let status = StatusCode::from_u16(self.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        Response::new(status, fields)
    }
}

/// The format of a response's body.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    Json,
    Html,
}

impl Format {
    /// Chooses HTML only for clients that accept it, as browsers do when they navigate.
    pub fn negotiate(fields: &Fields) -> Format {
        let accepts = fields.text(Name::Accept).unwrap_or_default();
        if accepts.to_ascii_lowercase().contains("text/html") { Format::Html } else { Format::Json }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Body<'a> {
    path: &'a str,
    timestamp: String,
    status_code: u16,
    error: &'static str,
    message: String,
    code: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    cause: Option<ErrorCause>,
    source: &'static str,
}

/// The response to a head that is too large to read completely.
pub const HEAD_TOO_LARGE_RESPONSE: &[u8] =
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n";
const RETRY_AFTER_S: &str = "1";

fn status(refusal: &Refusal) -> (u16, &'static str, &'static str) {
    match refusal {
        Refusal::BadRequest(_) => (400, "Bad Request", "BAD_REQUEST"),
        // Integrators match status 400 and the message's wording to start the sandbox again.
        Refusal::NotRunning { .. } => (400, "Bad Request", "SANDBOX_NOT_RUNNING"),
        Refusal::Unauthorized => (401, "Unauthorized", "UNAUTHORIZED"),
        Refusal::WrongSignature => (401, "Unauthorized", "WRONG_SIGNATURE"),
        Refusal::Expired => (401, "Unauthorized", "EXPIRED"),
        Refusal::Forbidden | Refusal::OutOfScope => (403, "Forbidden", "FORBIDDEN"),
        Refusal::NoSuchPreview | Refusal::SandboxNotFound | Refusal::NotFound => {
            (404, "Not Found", "NOT_FOUND")
        }
        Refusal::Stopped { .. } => (409, "Conflict", "SANDBOX_NOT_RUNNING"),
        Refusal::MethodNotAllowed => (405, "Method Not Allowed", "METHOD_NOT_ALLOWED"),
        Refusal::BodyTimedOut => (408, "Request Timeout", "REQUEST_TIMEOUT"),
        Refusal::TargetTooLong => (414, "URI Too Long", "URI_TOO_LONG"),
        Refusal::HeadTooLarge => (431, "Request Header Fields Too Large", "HEADERS_TOO_LARGE"),
        Refusal::Internal => (500, "Internal Server Error", "INTERNAL_SERVER_ERROR"),
        Refusal::PortClosed { .. } => (502, "Bad Gateway", "PORT_CLOSED"),
        Refusal::InvalidResponse
        | Refusal::NotPlainHttp { .. }
        | Refusal::TlsHandshakeFailed
        | Refusal::ApiBroken
        | Refusal::NodeLostInFlight => (502, "Bad Gateway", "BAD_GATEWAY"),
        Refusal::Unreachable | Refusal::ApiUnavailable | Refusal::NodeLost => {
            (503, "Service Unavailable", "SERVICE_UNAVAILABLE")
        }
        Refusal::NodeRemoved => (503, "Service Unavailable", "NODE_REMOVED"),
        Refusal::Starting => (503, "Service Unavailable", "SANDBOX_STARTING"),
        Refusal::Overloaded | Refusal::Full => (503, "Service Unavailable", "OVERLOADED"),
        Refusal::Unresponsive => (503, "Service Unavailable", "SANDBOX_UNRESPONSIVE"),
        Refusal::TimedOut => (504, "Gateway Timeout", "GATEWAY_TIMEOUT"),
    }
}

/// Returns whether a response with status 503 asks the client to retry.
fn is_retryable(refusal: &Refusal) -> bool {
    *refusal != Refusal::Unresponsive
}

/// Builds the error response. `path` must exclude the query, which may contain a secret.
pub fn refusal(refusal: &Refusal, path: &str, format: Format, now: OffsetDateTime) -> LocalReply {
    // Only API clients depend on status 400 for a sandbox that is not running.
    let refusal = &if format == Format::Html { refusal.for_v2() } else { refusal.clone() };
    let (status, error, code) = status(refusal);
    let (content_type, body) = match format {
        Format::Json => {
            let timestamp = now.format(&Rfc3339).unwrap_or_default();
            let message = refusal.to_string();
            let is_node_lost = matches!(refusal, Refusal::NodeLost | Refusal::NodeLostInFlight);
            let cause = is_node_lost.then_some(ErrorCause::NodeLost);
            let body = Body {
                path,
                timestamp,
                status_code: status,
                error,
                message,
                code,
                cause,
                source: "DAYTONA_PROXY",
            };
            ("application/json; charset=utf-8", serde_json::to_vec(&body).unwrap_or_default())
        }
        Format::Html => ("text/html; charset=utf-8", page(refusal, status, error).into_bytes()),
    };
    let mut headers = vec![
        ("content-type", content_type.to_owned()),
        ("content-length", body.len().to_string()),
        ("cache-control", "no-store".to_owned()),
        ("x-content-type-options", "nosniff".to_owned()),
    ];
    if format == Format::Html {
        headers.push(("content-security-policy", PAGE_CSP.to_owned()));
    }
    match status {
        401 => headers.push(("www-authenticate", "Bearer".to_owned())),
        405 => headers.push(("allow", "GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS".to_owned())),
        503 if is_retryable(refusal) => headers.push(("retry-after", RETRY_AFTER_S.to_owned())),
        _ => {}
    }
    LocalReply { status, headers, body }
}

/// Builds the error response for E2B's clients.
pub fn e2b_refusal(refusal: &Refusal) -> LocalReply {
    e2b_reply(refusal, e2b_error(refusal), json!({}))
}

/// Builds the error response for a host from E2B's `get_host()`.
pub fn e2b_preview_refusal(refusal: &Refusal, sandbox_id: SandboxId) -> LocalReply {
    let mut details = json!({ "sandboxId": sandbox_id });
    let error = match refusal {
        Refusal::PortClosed { port } => {
            details["port"] = (*port).into();
            (502, "The sandbox is running but port is not open".to_owned())
        }
        Refusal::Unauthorized => (
            403,
            "the sandbox's ports are private; send its traffic token in the header E2B-Traffic-Access-Token"
                .to_owned(),
        ),
        Refusal::Expired => (401, refusal.to_string()),
        _ => e2b_error(refusal),
    };
    e2b_reply(refusal, error, details)
}

fn e2b_error(refusal: &Refusal) -> (u16, String) {
    match refusal {
        // Clients match status 502 and the words "was not found".
        Refusal::SandboxNotFound => (502, "The sandbox was not found".to_owned()),
        Refusal::NotRunning { state } => (502, format!("a running sandbox was not found: it is {state}")),
        // Clients retry after a 502, which could create a second sandbox.
        Refusal::ApiBroken => (500, refusal.to_string()),
        // Only file links expire.
        Refusal::Expired => (401, "signature is already expired".to_owned()),
        _ => (status(refusal).0, refusal.to_string()),
    }
}

fn e2b_reply(refusal: &Refusal, (status, message): (u16, String), mut details: Value) -> LocalReply {
    details["code"] = status.into();
    details["message"] = message.into();
    let body = details.to_string().into_bytes();
    let mut headers = vec![
        ("content-type", "application/json".to_owned()),
        ("content-length", body.len().to_string()),
        ("cache-control", "no-store".to_owned()),
    ];
    headers
        .extend((status == 503 && is_retryable(refusal)).then(|| ("retry-after", RETRY_AFTER_S.to_owned())));
    LocalReply { status, headers, body }
}

/// Redirects to the same path with a trailing slash, keeping the query, so that relative links resolve below
/// it.
pub fn trailing_slash_redirect(prefix: &str, query: &[u8]) -> LocalReply {
    let query = std::str::from_utf8(query).unwrap_or_default();
    let location = format!("{prefix}/{query}");
    LocalReply {
        status: 308,
        headers: vec![("location", location), ("content-length", "0".to_owned())],
        body: Vec::new(),
    }
}

fn page(refusal: &Refusal, status: u16, error: &str) -> String {
    let help = match refusal {
        Refusal::Stopped { state } => return stopped_page(state),
        Refusal::Unauthorized => {
            "Ask the sandbox's owner for a signed preview link, or send its token in the header \
             <code>X-Daytona-Preview-Token</code>."
        }
        Refusal::Expired => "Ask the sandbox's owner for a new preview link.",
        Refusal::PortClosed { .. } => {
            "The sandbox is running, but nothing is listening on this port. Start your server and reload this page."
        }
        Refusal::NoSuchPreview | Refusal::SandboxNotFound => {
            "Check the address: the sandbox may have been deleted."
        }
        Refusal::Starting
        | Refusal::Unreachable
        | Refusal::NodeLost
        | Refusal::NodeLostInFlight
        | Refusal::Overloaded
        | Refusal::Full
        | Refusal::ApiUnavailable
        | Refusal::TimedOut => "Wait a moment and load this page again.",
        _ => "",
    };
    let message = escape_html(&refusal.to_string());
    document(&format!("{status} {error}"), &format!("<p>{message}</p><p>{help}</p>"))
}

/// The page omits the sandbox's ID, which a signed link or a custom domain does not reveal.
fn stopped_page(state: &str) -> String {
    document(
        &format!("This sandbox is {}", escape_html(state)),
        "<p>Start the sandbox in the dashboard or with <code>atoll sandbox start SANDBOX</code>, and load this \
         page again.</p><p><code>atoll sandbox info SANDBOX</code> shows why it stopped. With the label \
         <code>atoll/wake-on-request=true</code>, a request to this address starts it again.</p>",
    )
}

/// Builds an HTML response. `body` is inserted without escaping.
pub fn html(status: u16, title: &str, body: &str) -> LocalReply {
    let page = document(title, body).into_bytes();
    let headers = vec![
        ("content-type", "text/html; charset=utf-8".to_owned()),
        ("content-length", page.len().to_string()),
        ("cache-control", "no-store".to_owned()),
        ("content-security-policy", format!("{PAGE_CSP}; form-action 'self'; frame-ancestors 'none'")),
    ];
    LocalReply { status, headers, body: page }
}

const PAGE_CSP: &str = "default-src 'none'; style-src 'unsafe-inline'";

fn document(title: &str, body: &str) -> String {
    format!(
        "<!doctype html><html lang=en><meta charset=utf-8><meta name=viewport content=\"width=device-width\">\
         <title>{title}</title><style>body{{font:16px/1.5 system-ui,sans-serif;max-width:34em;margin:15vh auto;\
         padding:0 1em}}h1{{font-size:1.3em}}</style><h1>{title}</h1>{body}</html>"
    )
}

pub fn escape_html(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use atoll_api::durability::WAKE_ON_REQUEST;

    use super::*;

    fn reply_for(reason: Refusal, format: Format) -> LocalReply {
        refusal(&reason, "/p", format, OffsetDateTime::UNIX_EPOCH)
    }

    fn field<'a>(reply: &'a LocalReply, name: &str) -> Option<&'a str> {
        reply.headers.iter().find(|(found, _)| *found == name).map(|(_, value)| value.as_str())
    }

    #[test]
    fn refusals_map_to_status_codes() {
        for (reason, status) in [
            (Refusal::BadRequest("x"), 400),
            (Refusal::NotRunning { state: "stopped".into() }, 400),
            (Refusal::NotRunning { state: "stopped".into() }.for_v2(), 409),
            (Refusal::OutOfScope, 403),
            (Refusal::Unauthorized, 401),
            (Refusal::WrongSignature, 401),
            (Refusal::Expired, 401),
            (Refusal::SandboxNotFound, 404),
            (Refusal::NoSuchPreview, 404),
            (Refusal::MethodNotAllowed, 405),
            (Refusal::TargetTooLong, 414),
            (Refusal::HeadTooLarge, 431),
            (Refusal::PortClosed { port: 1 }, 502),
            (Refusal::Unreachable, 503),
            (Refusal::NodeLost, 503),
            (Refusal::Unresponsive, 503),
            (Refusal::NodeLostInFlight, 502),
            (Refusal::Overloaded, 503),
            (Refusal::TimedOut, 504),
            (Refusal::Internal, 500),
        ] {
            assert_eq!(reply_for(reason.clone(), Format::Json).status, status, "{reason}");
        }
    }

    #[test]
    fn json_body_matches_sdk_format() {
        let reply = reply_for(Refusal::NotRunning { state: "stopped".into() }, Format::Json);

        let body: serde_json::Value = serde_json::from_slice(&reply.body).unwrap();
        assert_eq!(body["path"], "/p");
        assert_eq!(body["timestamp"], "1970-01-01T00:00:00Z");
        assert_eq!(body["statusCode"], 400);
        assert_eq!(body["error"], "Bad Request");
        assert_eq!(body["source"], "DAYTONA_PROXY");
        let message = body["message"].as_str().unwrap();
        assert!(message.starts_with("sandbox is stopped. Is the Sandbox started?"), "{message}");
        assert!(message.contains("atoll sandbox start") && message.contains(WAKE_ON_REQUEST), "{message}");
    }

    #[test]
    fn node_loss_has_a_cause() {
        let cause = |reason| {
            let body: Value = serde_json::from_slice(&reply_for(reason, Format::Json).body).unwrap();
            body.get("cause").cloned()
        };

        assert_eq!(cause(Refusal::NodeLost), Some("node_lost".into()));
        assert_eq!(cause(Refusal::NodeLostInFlight), Some("node_lost".into()));
        assert_eq!(cause(Refusal::Unreachable), None);
    }

    #[test]
    fn retry_after_and_www_authenticate_are_set() {
        assert_eq!(field(&reply_for(Refusal::Unreachable, Format::Json), "retry-after"), Some("1"));
        assert_eq!(field(&reply_for(Refusal::Unresponsive, Format::Json), "retry-after"), None);
        assert_eq!(
            field(&reply_for(Refusal::Unauthorized, Format::Json), "www-authenticate"),
            Some("Bearer")
        );
    }

    #[test]
    fn html_page_has_hint_and_escapes_input() {
        let reply = reply_for(Refusal::NotRunning { state: "<script>".into() }, Format::Html);

        let page = String::from_utf8(reply.body.clone()).unwrap();
        assert!(page.contains("&lt;script&gt;") && !page.contains("<script"), "{page}");
        assert!(page.contains("atoll sandbox start") && page.contains(WAKE_ON_REQUEST), "{page}");
        assert!(reply.status == 409 && !page.contains("Bad Request"), "{page}");
        assert!(field(&reply, "content-security-policy").is_some());
    }

    #[test]
    fn html_is_used_only_if_accepted() {
        let accepting = |value: &str| Fields::from_pairs(&[("accept", value)]);
        assert_eq!(Format::negotiate(&accepting("text/html,*/*;q=0.8")), Format::Html);
        assert_eq!(Format::negotiate(&accepting("application/json")), Format::Json);
        assert_eq!(Format::negotiate(&Fields::default()), Format::Json);
    }
}
