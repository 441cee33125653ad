//! Parses a request head far enough to decide which path serves the request and where the request ends. If
//! the end is not certain, Pingora takes over the connection.

use std::mem::MaybeUninit;

use http::{Method, Version};
use httparse::Status;

use crate::fast_path::framing::ReadLimit;
use crate::message::Request;
use crate::message::fields::{self, Fields, Name};
use crate::message::target::{is_e2b_stream, split_toolbox};

/// Requests with more headers are rare and go to Pingora.
const HEADERS_MAX: usize = 64;
pub const HEAD_BYTES_MAX: usize = 64 * 1024;

pub enum Dispatch {
    /// A fully buffered preview or API request. A preview request may be a WebSocket upgrade.
    FastPath {
        request: Request,
        head_bytes: usize,
        body_bytes: usize,
    },
    Pingora(ReadLimit),
}

/// Classifies the request at the start of `bytes`. Returns `None` if its head is incomplete.
pub fn classify(bytes: &[u8], preview_domain: &str) -> Option<Dispatch> {
    let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
    let mut parsed = httparse::Request::new(&mut []);
    let head_bytes = match parsed.parse_with_uninit_headers(bytes, &mut headers) {
        Ok(Status::Complete(head_bytes)) => head_bytes,
        Ok(Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return None,
        Ok(Status::Partial) | Err(_) => return Some(Dispatch::Pingora(ReadLimit::Unlimited)),
    };
    let fields = Fields::from_parsed(parsed.headers, head_bytes);
    let Some(length) = body_length(&fields).filter(|_| parsed.version == Some(1)) else {
        return Some(Dispatch::Pingora(ReadLimit::Unlimited));
    };
    let upgrades = fields.has(Name::Upgrade);
    if let Some(body_bytes) = usize::try_from(length).ok().filter(|body| *body <= bytes.len() - head_bytes)
        && !(upgrades && body_bytes > 0)
        && let Some(request) = fast_path_request(&parsed, fields, preview_domain)
    {
        return Some(Dispatch::FastPath { request, head_bytes, body_bytes });
    }
    let total_bytes = length.checked_add(head_bytes as u64).filter(|_| !upgrades);
    Some(Dispatch::Pingora(total_bytes.map_or(ReadLimit::Unlimited, ReadLimit::Bytes)))
}

/// Returns the body length, or `None` if the body has a transfer coding or an ambiguous length.
fn body_length(fields: &Fields) -> Option<u64> {
    let mut lengths = fields.all(Name::ContentLength);
    let length = lengths.next().map_or(Some(0), fields::parse_decimal)?;
    (lengths.next().is_none() && !fields.has(Name::TransferEncoding)).then_some(length)
}

fn fast_path_request(
    parsed: &httparse::Request<'_, '_>,
    fields: Fields,
    preview_domain: &str,
) -> Option<Request> {
    let method = match parsed.method? {
        "GET" => Method::GET,
        "HEAD" => Method::HEAD,
        "POST" => Method::POST,
        "PUT" => Method::PUT,
        "PATCH" => Method::PATCH,
        "DELETE" => Method::DELETE,
        _ => return None,
    };
    let target = parsed.path.map(str::as_bytes).filter(|target| is_plain(target))?;
    let is_for_api =
        target.starts_with(b"/api/") && split_toolbox(target).is_none() && !fields.has(Name::Upgrade);
    let is_eligible = (is_subdomain(fields.get(Name::Host)?, preview_domain.as_bytes()) || is_for_api)
        && fields.all(Name::Host).count() == 1
        // Only the Pingora path can end these streams with an error.
        && !(fields.has(Name::E2bAccessToken) && is_e2b_stream(target))
        && has_only_supported_options(&method, &fields);
    is_eligible.then(|| Request {
        method,
        version: Version::HTTP_11,
        target: target.to_vec(),
        authority: None,
        fields,
    })
}

/// Returns whether `target` is a path that Pingora would neither reject nor truncate.
fn is_plain(target: &[u8]) -> bool {
    let is_allowed = |byte: &u8| byte.is_ascii_graphic() && !matches!(byte, b'#' | b'"' | b'<' | b'>' | b'`');
    target.starts_with(b"/") && target.iter().all(is_allowed)
}

/// Returns whether the connection options ask only for a plain response or a WebSocket upgrade.
fn has_only_supported_options(method: &Method, fields: &Fields) -> bool {
    let mut requests_upgrade = false;
    for option in fields.all(Name::Connection) {
        let is = |text: &[u8]| option.eq_ignore_ascii_case(text);
        // Firefox sends the second form.
        if is(b"upgrade") || is(b"keep-alive, upgrade") {
            requests_upgrade = true;
        } else if !is(b"keep-alive") && !is(b"close") {
            return false;
        }
    }
    let is_upgrade_consistent = match fields.all(Name::Upgrade).count() {
        0 => !requests_upgrade,
        1 => requests_upgrade && method == Method::GET && fields.has_value(Name::Upgrade, "websocket"),
        _ => false,
    };
    let unsupported = [Name::Expect, Name::Te, Name::ProxyConnection, Name::KeepAlive];
    is_upgrade_consistent && !unsupported.into_iter().any(|name| fields.has(name))
}

/// Returns whether `host` is a subdomain of `domain`. Routing happens later.
fn is_subdomain(host: &[u8], domain: &[u8]) -> bool {
    let name = match host.iter().rposition(|b| *b == b':') {
        Some(at) => &host[..at],
        None => host,
    };
    let name = name.strip_suffix(b".").unwrap_or(name);
    let Some(label_bytes) = name.len().checked_sub(domain.len() + 1) else { return false };
    name[label_bytes] == b'.' && name[label_bytes + 1..].eq_ignore_ascii_case(domain)
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: &str = "Host: 3000-x.P.example:80\r\n";

    fn classified(method: &str, fields: &str) -> Dispatch {
        classify(format!("{method} /a%2Fb?c HTTP/1.1\r\n{fields}\r\nrest").as_bytes(), "p.example").unwrap()
    }

    #[test]
    fn bodyless_preview_request_takes_fast_path() {
        for (method, fields) in [
            ("GET", ""),
            ("HEAD", ""),
            ("GET", "Connection: Keep-Alive\r\n"),
            ("GET", "connection: close\r\ncontent-length: 0\r\n"),
            ("GET", "Upgrade: websocket\r\nConnection: Upgrade\r\n"),
            ("GET", "Connection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n"),
        ] {
            let fields = format!("{HOST}X-Mine: a\r\nx-mine: b\r\n{fields}");
            let Dispatch::FastPath { request, head_bytes, body_bytes: 0 } = classified(method, &fields)
            else {
                panic!("{method} {fields}")
            };

            assert_eq!((request.method.as_str(), &request.target[..]), (method, &b"/a%2Fb?c"[..]));
            assert_eq!(request.fields.as_lines()[1..3], ["X-Mine: a", "x-mine: b"]);
            assert_eq!(head_bytes, format!("{method} /a%2Fb?c HTTP/1.1\r\n{fields}\r\n").len());
        }
    }

    #[test]
    fn api_request_takes_fast_path_if_body_is_buffered() {
        let is_eligible = |path: &str, fields: &str| {
            let bytes = format!("PUT {path} HTTP/1.1\r\nHost: node\r\n{fields}\r\nbody and more");
            matches!(classify(bytes.as_bytes(), "p.example"), Some(Dispatch::FastPath { body_bytes: 4, .. }))
        };
        assert!(is_eligible("/api/sandbox", "Content-Length: 4\r\n"));
        assert!(!is_eligible("/api/sandbox", "Content-Length: 40\r\n"));
        for toolbox in ["/api/toolbox/x/toolbox/files", "/api/v2/toolbox/x/files"] {
            assert!(!is_eligible(toolbox, "Content-Length: 4\r\n"), "{toolbox}");
        }
    }

    #[test]
    fn fast_path_accepts_only_targets_pingora_preserves() {
        for byte in 0..=u8::MAX {
            for target in [[b'/', byte, b'a'].as_slice(), &[b'/', b'?', byte, b'a']] {
                let header = pingora::http::RequestHeader::build("GET", target, None);
                assert!(
                    !is_plain(target) || header.is_ok_and(|header| header.raw_path() == target),
                    "{target:?}"
                );
            }
        }
    }

    #[test]
    fn ineligible_request_goes_to_pingora_with_read_limit() {
        for (method, fields, body_bytes) in [
            ("GET", "Host: localhost\r\n", 0),
            ("GET", "Host: p.example\r\n", 0),
            ("GET", "Host: xp.example\r\n", 0),
            ("GET", "", 0),
            ("GET", "Host: 1-x.p.example\r\nHost: 1-x.p.example\r\n", 0),
            ("GET", "Host: 1-x.p.example\r\nConnection: x-mine\r\n", 0),
            ("GET", "Host: 1-x.p.example\r\nExpect: 100-continue\r\nContent-Length: 4\r\n", 4),
            ("POST", "Host: 1-x.p.example\r\nContent-Length: 5\r\n", 5),
            ("OPTIONS", "Host: 1-x.p.example\r\n", 0),
        ] {
            let head_bytes = format!("{method} /a%2Fb?c HTTP/1.1\r\n{fields}\r\n").len() as u64;
            let Dispatch::Pingora(limit) = classified(method, fields) else { panic!("{method} {fields}") };
            assert_eq!(limit, ReadLimit::Bytes(head_bytes + body_bytes), "{method} {fields}");
        }
    }

    #[test]
    fn uncertain_framing_hands_connection_to_pingora() {
        for fields in [
            "Transfer-Encoding: chunked\r\n",
            "Upgrade: h2c\r\nConnection: Upgrade\r\n",
            "Upgrade: websocket\r\n",
            "Upgrade: websocket\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n",
            "Upgrade: websocket\r\nConnection: Upgrade, x-mine\r\n",
            "Upgrade: websocket\r\nConnection: Upgrade\r\nContent-Length: 4\r\n",
            "Content-Length: 1\r\nContent-Length: 1\r\n",
            "Content-Length: +1\r\n",
            "Content-Length: 99999999999999999999999\r\n",
            "Content-Length: 18446744073709551615\r\n",
            "Content-Length: \r\n",
            "Bad Header: 1\r\n",
            " Folded: 1\r\n",
        ] {
            let classified = classified("GET", &format!("{HOST}{fields}"));
            assert!(matches!(classified, Dispatch::Pingora(ReadLimit::Unlimited)), "{fields}");
        }
        for bytes in ["GET / HTTP/1.0\r\n\r\n", "PRI * HTTP/2.0\r\n\r\n", "nonsense\r\n\r\n", "\0"] {
            assert!(
                matches!(
                    classify(bytes.as_bytes(), "p.example"),
                    Some(Dispatch::Pingora(ReadLimit::Unlimited))
                ),
                "{bytes}"
            );
        }
        let oversized = format!("GET / HTTP/1.1\r\nX: {}", "y".repeat(HEAD_BYTES_MAX));
        assert!(matches!(
            classify(oversized.as_bytes(), "p.example"),
            Some(Dispatch::Pingora(ReadLimit::Unlimited))
        ));
    }

    #[test]
    fn incomplete_head_is_not_classified() {
        let total_bytes = format!("GET / HTTP/1.1\r\n{HOST}\r\n");
        for end in 0..total_bytes.len() {
            assert!(classify(&total_bytes.as_bytes()[..end], "p.example").is_none(), "{end}");
        }
        assert!(matches!(classify(total_bytes.as_bytes(), "p.example"), Some(Dispatch::FastPath { .. })));
    }
}
