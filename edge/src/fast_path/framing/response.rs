//! Parses an upstream response head and determines the length of its body.

use std::mem::MaybeUninit;

use http::{Method, StatusCode};
use httparse::{ParserConfig, Status};

use crate::message::Response;
use crate::message::fields::{self, Fields, Name};
use crate::message::validation::has_unsupported_coding;

/// Matches Pingora's limit.
const HEADERS_MAX: usize = 256;
pub const HEAD_BYTES_MAX: usize = 1024 * 1024;
/// Headers that apply only to the upstream connection.
const HOP_BY_HOP: [Name; 4] =
    [Name::Connection, Name::KeepAlive, Name::ProxyConnection, Name::TransferEncoding];

#[derive(Debug)]
pub struct ResponseHead {
    /// The head without hop-by-hop headers.
    pub head: Response,
    pub head_bytes: usize,
    pub length: BodyLength,
    /// Whether the upstream allows the connection to be reused.
    pub keep_alive: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyLength {
    Bytes(u64),
    Chunked,
    UntilClose,
}

/// The response is not valid HTTP/1, or has conflicting body lengths.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Malformed;

impl ResponseHead {
    /// Parses a response head. Returns `None` if it is incomplete.
    pub fn parse(bytes: &[u8], method: &Method) -> Result<Option<ResponseHead>, Malformed> {
        let mut headers = [const { MaybeUninit::uninit() }; HEADERS_MAX];
        let mut parsed = httparse::Response::new(&mut []);
        let mut parser = ParserConfig::default();
        parser.allow_spaces_after_header_name_in_responses(true);
        parser.allow_obsolete_multiline_headers_in_responses(true);
        let head_bytes = match parser.parse_response_with_uninit_headers(&mut parsed, bytes, &mut headers) {
            Ok(Status::Complete(head_bytes)) if head_bytes <= HEAD_BYTES_MAX => head_bytes,
            Ok(Status::Partial) if bytes.len() <= HEAD_BYTES_MAX => return Ok(None),
            Ok(_) | Err(_) => return Err(Malformed),
        };
        let status = parsed.code.and_then(|code| StatusCode::from_u16(code).ok()).ok_or(Malformed)?;
        let mut fields = Fields::from_parsed(parsed.headers, head_bytes);
        let length = body_length(&fields, status.as_u16(), method)?;
        let closes = list_items(&fields, Name::Connection)
            .any(|option| option.eq_ignore_ascii_case(b"close") || option.eq_ignore_ascii_case(b"upgrade"));
        let keep_alive = parsed.version == Some(1) && length != BodyLength::UntilClose && !closes;
        for name in HOP_BY_HOP {
            fields.remove(name);
        }
        if length == BodyLength::Chunked {
            fields.remove(Name::ContentLength);
        }
        let mut head = Response::new(status, fields);
        if let Some(reason) = parsed.reason.filter(|reason| *reason != head.reason) {
            head.reason = reason.to_owned().into();
        }
        Ok(Some(ResponseHead { head, head_bytes, length, keep_alive }))
    }
}

/// Returns the items of a comma-separated header.
fn list_items(fields: &Fields, name: Name) -> impl Iterator<Item = &[u8]> {
    fields.all(name).flat_map(|value| value.split(|b| *b == b',')).map(<[u8]>::trim_ascii)
}

fn body_length(fields: &Fields, status: u16, method: &Method) -> Result<BodyLength, Malformed> {
    if has_unsupported_coding(fields) {
        return Err(Malformed);
    }
    let mut content_length = None;
    for value in list_items(fields, Name::ContentLength) {
        let bytes = fields::parse_decimal(value).ok_or(Malformed)?;
        if content_length.replace(bytes).is_some_and(|previous| previous != bytes) {
            return Err(Malformed);
        }
    }
    Ok(match (status, content_length) {
        _ if *method == Method::HEAD => BodyLength::Bytes(0),
        (100..200 | 204 | 304, _) => BodyLength::Bytes(0),
        _ if fields.has(Name::TransferEncoding) => BodyLength::Chunked,
        (_, Some(bytes)) => BodyLength::Bytes(bytes),
        (_, None) => BodyLength::UntilClose,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(head: &str) -> Result<Option<ResponseHead>, Malformed> {
        ResponseHead::parse(format!("{head}\r\nbody").as_bytes(), &Method::GET)
    }

    #[test]
    fn body_length_is_derived_from_head() {
        for (head, length, keep_alive) in [
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n", BodyLength::Bytes(4), true),
            ("HTTP/1.1 200 OK\r\nContent-Length: 4, 4\r\nContent-Length: 4\r\n", BodyLength::Bytes(4), true),
            (
                "HTTP/1.1 200\r\nTransfer-Encoding: Chunked\r\nContent-Length: 4\r\n",
                BodyLength::Chunked,
                true,
            ),
            ("HTTP/1.1 200 OK\r\n", BodyLength::UntilClose, false),
            ("HTTP/1.0 200 OK\r\nContent-Length: 4\r\n", BodyLength::Bytes(4), false),
            ("HTTP/1.1 200 OK\r\nContent-Length: 4\r\nConnection: x, Close\r\n", BodyLength::Bytes(4), false),
            ("HTTP/1.1 204 No Content\r\n", BodyLength::Bytes(0), true),
            ("HTTP/1.1 304 Not Modified\r\nContent-Length: 4\r\n", BodyLength::Bytes(0), true),
            ("HTTP/1.1 103 Early Hints\r\n", BodyLength::Bytes(0), true),
        ] {
            let response = parsed(head).unwrap().unwrap();
            assert_eq!((response.length, response.keep_alive), (length, keep_alive), "{head}");
            assert_eq!(response.head_bytes, head.len() + 2);
        }
        let head = ResponseHead::parse(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\n", &Method::HEAD);
        let head = head.unwrap().unwrap();
        assert_eq!(
            (head.length, head.head.fields.text(Name::ContentLength)),
            (BodyLength::Bytes(0), Some("4"))
        );
    }

    #[test]
    fn invalid_or_conflicting_length_is_malformed() {
        for head in [
            "HTTP/1.1 200 OK\r\nContent-Length: 4\r\nContent-Length: 5\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: 4, 5\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length: -4\r\n",
            "HTTP/1.1 200 OK\r\nContent-Length:\r\n",
            "HTTP/1.1 200 OK\r\nTransfer-Encoding: gzip, chunked\r\n",
            "HTTP/1.1 099 Too Early\r\n",
            "SSH-2.0-x\r\n",
        ] {
            assert_eq!(parsed(head).unwrap_err(), Malformed, "{head}");
        }
    }

    #[test]
    fn oversized_head_in_single_read_is_malformed() {
        let head = format!("HTTP/1.1 200 OK\r\nX: {}\r\n", "y".repeat(HEAD_BYTES_MAX));
        assert_eq!(parsed(&head).err(), Some(Malformed));
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let head = "HTTP/1.1 200 Fine\r\nConnection: keep-alive\r\nKeep-Alive: timeout=5\r\nTransfer-Encoding: chunked\r\n\
                    Set-Cookie: a=1\r\nSet-Cookie: b=2\r\nX-Folded: a\r\n b\r\nX-Bytes: \u{e9}\r\n";

        let mut wire = Vec::new();
        parsed(head).unwrap().unwrap().head.write(&mut wire);

        let expected = "HTTP/1.1 200 Fine\r\nSet-Cookie: a=1\r\nSet-Cookie: b=2\r\nX-Folded: a   b\r\nX-Bytes: \u{e9}\r\n\r\n";
        assert_eq!(String::from_utf8(wire).unwrap(), expected);
    }
}
