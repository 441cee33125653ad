//! Validates a request head to prevent request smuggling. A head that two parsers could interpret differently
//! is rejected, not repaired.

use http::{Method, Version};

use crate::message::Request;
use crate::message::fields::{self, Fields, Name};
use crate::message::target;
use crate::refusal::Refusal;

pub const TARGET_BYTES_MAX: usize = 16 * 1024;
pub const HEAD_BYTES_MAX: usize = 64 * 1024;
pub const HEADERS_MAX: usize = 128;
pub const HOST_BYTES_MAX: usize = 255;

/// The requested host.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Host {
    /// The host as the client sent it, including the port.
    pub text: String,
    /// Lower case, without port and trailing dot. Routing uses this.
    pub name: String,
}

/// Validates the request and returns its host. `raw_head` is the original HTTP/1 head if Pingora parsed it,
/// because Pingora repairs some heads that must be rejected.
pub fn check(request: &Request, raw_head: Option<&[u8]>) -> Result<Host, Refusal> {
    if request.method == Method::CONNECT || request.method == Method::TRACE {
        return Err(Refusal::MethodNotAllowed);
    }
    if request.target.len() > TARGET_BYTES_MAX {
        return Err(Refusal::TargetTooLong);
    }
    if request.fields.count() > HEADERS_MAX || request.fields.bytes() > HEAD_BYTES_MAX {
        return Err(Refusal::HeadTooLarge);
    }
    if target::origin_form(&request.target).is_none() {
        return Err(Refusal::BadRequest("the request target must be a path"));
    }
    check_framing(request, raw_head)?;
    host(request)
}

/// Refuses a request that states the length of its body in more than one way.
fn check_framing(request: &Request, raw_head: Option<&[u8]>) -> Result<(), Refusal> {
    let raw_lengths = || raw_head.map_or(0, |raw| count_header(raw, b"content-length"));
    let mut codings = request.fields.all(Name::TransferEncoding);
    if let Some(coding) = codings.next() {
        if request.version != Version::HTTP_11 {
            return Err(Refusal::BadRequest("Transfer-Encoding needs HTTP/1.1"));
        }
        if codings.next().is_some() || !coding.eq_ignore_ascii_case(b"chunked") {
            return Err(Refusal::BadRequest("the only supported Transfer-Encoding is chunked"));
        }
        if request.fields.has(Name::ContentLength) || raw_lengths() > 0 {
            return Err(Refusal::BadRequest("both Content-Length and Transfer-Encoding"));
        }
        return Ok(());
    }
    let mut lengths = request.fields.all(Name::ContentLength);
    if let Some(length) = lengths.next()
        && (lengths.next().is_some() || raw_lengths() > 1 || fields::parse_decimal(length).is_none())
    {
        return Err(Refusal::BadRequest("Content-Length must be one number"));
    }
    Ok(())
}

/// Whether a response has a transfer coding other than `chunked`. Some servers repeat the field although they
/// apply the coding once, so repetition is allowed.
pub fn has_unsupported_coding(response: &Fields) -> bool {
    response.all(Name::TransferEncoding).any(|coding| !coding.eq_ignore_ascii_case(b"chunked"))
}

/// Returns whether `bytes` may now hold a complete head, given that the first `seen` bytes did not. This
/// avoids reparsing a long head after every small read.
pub fn may_be_complete(bytes: &[u8], seen: usize) -> bool {
    const ALWAYS_PARSE_BYTES: usize = 4 * 1024;
    let mut ends = (seen..bytes.len()).filter(|at| bytes[*at] == b'\n');
    bytes.len() <= ALWAYS_PARSE_BYTES
        || ends.any(|at| bytes[..at].ends_with(b"\n") || bytes[..at].ends_with(b"\n\r"))
}

fn count_header(raw_head: &[u8], name: &[u8]) -> usize {
    raw_head
        .split(|b| *b == b'\n')
        .skip(1)
        .filter_map(|line| line.split(|b| *b == b':').next())
        .filter(|field| field.trim_ascii().eq_ignore_ascii_case(name))
        .count()
}

fn host(request: &Request) -> Result<Host, Refusal> {
    let mut hosts = request.fields.all(Name::Host);
    let text = match (request.authority.as_deref(), hosts.next()) {
        (None, None) => return Err(Refusal::BadRequest("no Host header")),
        (Some(authority), None) => authority,
        (None, Some(host)) => fields::ascii(host).ok_or(BAD_HOST)?,
        (Some(authority), Some(host)) if host == authority.as_bytes() => authority,
        (Some(_), Some(_)) => return Err(Refusal::BadRequest("Host differs from the authority")),
    };
    if hosts.next().is_some() {
        return Err(Refusal::BadRequest("more than one Host header"));
    }
    parse_host(text).ok_or(BAD_HOST)
}

const BAD_HOST: Refusal = Refusal::BadRequest("malformed Host header");

/// Parses a host name or IP address with an optional port.
pub fn parse_host(text: &str) -> Option<Host> {
    if text.is_empty() || text.len() > HOST_BYTES_MAX {
        return None;
    }
    let (name, port) = match text.strip_prefix('[') {
        Some(rest) => {
            let (address, after) = rest.split_once(']')?;
            address.parse::<std::net::Ipv6Addr>().ok()?;
            (&text[..address.len() + 2], after.strip_prefix(':').or((after.is_empty()).then_some("0"))?)
        }
        None => text.split_once(':').unwrap_or((text, "0")),
    };
    let port_ok = !port.is_empty() && port.bytes().all(|b| b.is_ascii_digit()) && port.parse::<u16>().is_ok();
    if !port_ok {
        return None;
    }
    let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
    (name.starts_with('[') || is_valid_hostname(name.as_bytes()))
        .then(|| Host { text: text.to_owned(), name })
}

fn is_valid_hostname(name: &[u8]) -> bool {
    let is_allowed = |b: &u8| b.is_ascii_alphanumeric() | matches!(b, b'-' | b'_' | b'.');
    // Avoid short-circuiting so that the loop can be vectorized.
    name.iter().fold(true, |all, b| all & is_allowed(b))
        && name.split(|b| *b == b'.').all(|label| (1..=63).contains(&label.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_head_is_parsed_only_after_empty_line() {
        let long = "x".repeat(5_000);
        for (end, expected) in
            [("\r\n\r\n", true), ("\n\n", true), ("\r\n", false), ("\n\r", false), ("", false)]
        {
            let head = format!("{long}{end}");
            for seen in [0, long.len()] {
                assert_eq!(may_be_complete(head.as_bytes(), seen), expected, "{end:?} {seen}");
            }
            assert!(!may_be_complete(head.as_bytes(), head.len()));
        }
        assert!(may_be_complete(b"nonsense", 7));
    }

    struct TestRequest {
        head: String,
        method: Method,
        version: Version,
    }

    fn request(fields: &str) -> TestRequest {
        TestRequest {
            head: format!("GET /x HTTP/1.1\r\n{fields}\r\n"),
            method: Method::GET,
            version: Version::HTTP_11,
        }
    }

    impl TestRequest {
        fn check(&self) -> Result<Host, Refusal> {
            let mut fields = Fields::default();
            for line in self.head.split("\r\n").skip(1).filter(|line| !line.is_empty()) {
                let (name, value) = line.split_once(':').unwrap();
                fields.append_named(name.as_bytes(), value.trim().as_bytes());
            }
            // Pingora drops the length when both are there; the raw head still has it.
            if fields.has(Name::TransferEncoding) {
                fields.remove(Name::ContentLength);
            }
            let (method, version) = (self.method.clone(), self.version);
            let request = Request { method, version, target: b"/x".to_vec(), authority: None, fields };
            check(&request, Some(self.head.as_bytes()))
        }
    }

    fn assert_rejected(fields: &str) {
        assert!(matches!(request(fields).check(), Err(Refusal::BadRequest(_))), "{fields}");
    }

    #[test]
    fn valid_request_is_accepted() {
        for fields in
            ["Host: a\r\n", "Host: a\r\nContent-Length: 5\r\n", "Host: a\r\nTransfer-Encoding: Chunked\r\n"]
        {
            assert_eq!(request(fields).check().unwrap().name, "a", "{fields}");
        }
    }

    #[test]
    fn ambiguous_body_length_is_rejected() {
        assert_rejected("Host: a\r\nContent-Length: 5\r\nTransfer-Encoding: chunked\r\n");
        assert_rejected("Host: a\r\nTransfer-Encoding: chunked\r\nCONTENT-length: 5\r\n");
        assert_rejected("Host: a\r\nContent-Length: 5\r\nContent-Length: 5\r\n");
        assert_rejected("Host: a\r\nContent-Length: 5, 5\r\n");
        assert_rejected("Host: a\r\nContent-Length: +5\r\n");
        assert_rejected("Host: a\r\nTransfer-Encoding: gzip, chunked\r\n");
        assert_rejected("Host: a\r\nTransfer-Encoding: xchunked\r\n");
        assert_rejected("Host: a\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n");
    }

    #[test]
    fn exactly_one_host_is_required() {
        assert_rejected("");
        assert_rejected("Host: a\r\nHost: a\r\n");
        assert_rejected("Host: \r\n");
    }

    #[test]
    fn connect_and_trace_are_rejected() {
        for method in [Method::CONNECT, Method::TRACE] {
            let mut request = request("Host: a\r\n");
            request.method = method;
            assert_eq!(request.check(), Err(Refusal::MethodNotAllowed));
        }
    }

    #[test]
    fn heads_are_bounded() {
        let many = "X: y\r\n".repeat(HEADERS_MAX);
        assert_eq!(request(&format!("Host: a\r\n{many}")).check(), Err(Refusal::HeadTooLarge));
        let long = format!("Host: a\r\nX: {}\r\n", "y".repeat(HEAD_BYTES_MAX));
        assert_eq!(request(&long).check(), Err(Refusal::HeadTooLarge));
    }

    #[test]
    fn host_parsing_is_strict_and_case_insensitive() {
        for (text, name) in [
            ("Localhost:9100", Some("localhost")),
            ("3000-x.Preview.Example.", Some("3000-x.preview.example")),
            ("127.0.0.1", Some("127.0.0.1")),
            ("[::1]:80", Some("[::1]")),
            ("[::1]", Some("[::1]")),
            ("a:", None),
            ("a:b", None),
            ("a:70000", None),
            ("a:1:2", None),
            (".a", None),
            ("a..b", None),
            ("a/b", None),
            ("a b", None),
            ("user@a", None),
            ("é.example", None),
            ("[::1", None),
            ("[x]", None),
            ("[::1]x", None),
            ("", None),
        ] {
            assert_eq!(parse_host(text).map(|host| host.name).as_deref(), name, "{text}");
        }
        assert_eq!(parse_host(&"a.".repeat(200)), None);
    }
}
