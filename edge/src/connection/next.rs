//! The head of an HTTP/1 client's next request, read only as far as needed to know who serves it and where it ends. Whatever is unusual is
//! Pingora's, which then keeps the connection.

use httparse::{EMPTY_HEADER, Header, Status};
use pingora::http::RequestHeader;

use crate::connection::client::Share;
use crate::target::split_toolbox;

/// More are unusual.
const HEADERS_MAX: usize = 64;
pub const HEAD_BYTES_MAX: usize = 64 * 1024;

pub enum Next {
    /// For a preview or the API, and all of it has come. One for a preview may open a WebSocket.
    Simple {
        request: Box<RequestHeader>,
        head_bytes: usize,
        body_bytes: usize,
    },
    Other(Share),
}

/// What stands at the beginning of `bytes`. `None`: its head is not complete.
pub fn next(bytes: &[u8], preview_domain: &str) -> Option<Next> {
    let mut headers = [EMPTY_HEADER; HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let head_bytes = match request.parse(bytes) {
        Ok(Status::Complete(head_bytes)) => head_bytes,
        Ok(Status::Partial) if bytes.len() < HEAD_BYTES_MAX => return None,
        Ok(Status::Partial) | Err(_) => return Some(Next::Other(Share::Everything)),
    };
    let Some(framing) = Framing::of(&request) else { return Some(Next::Other(Share::Everything)) };
    if framing.is_simple
        && let Some(body_bytes) =
            usize::try_from(framing.body_bytes).ok().filter(|body| *body <= bytes.len() - head_bytes)
        && let Some(header) = simple(&request, &framing, preview_domain)
    {
        return Some(Next::Simple { request: Box::new(header), head_bytes, body_bytes });
    }
    let whole = framing.body_bytes.checked_add(head_bytes as u64).filter(|_| !framing.upgrades);
    Some(Next::Other(whole.map_or(Share::Everything, Share::Bytes)))
}

struct Framing {
    body_bytes: u64,
    /// It asks for nothing but an answer, or a WebSocket.
    is_simple: bool,
    upgrades: bool,
}

impl Framing {
    /// `None` if only whoever reads the body finds its end, or could find another one than we do.
    fn of(request: &httparse::Request<'_, '_>) -> Option<Framing> {
        if request.version != Some(1) {
            return None;
        }
        let mut is_simple =
            matches!(request.method, Some("GET" | "HEAD" | "POST" | "PUT" | "PATCH" | "DELETE"));
        let mut length = None;
        let (mut upgrades, mut says_so) = (false, false);
        for Header { name, value } in request.headers.iter() {
            if name.eq_ignore_ascii_case("content-length") {
                let digits = !value.is_empty() && value.iter().all(u8::is_ascii_digit);
                let parsed = digits.then(|| std::str::from_utf8(value).ok()?.parse().ok()).flatten()?;
                if length.replace(parsed).is_some() {
                    return None;
                }
            } else if name.eq_ignore_ascii_case("transfer-encoding") {
                return None;
            } else if name.eq_ignore_ascii_case("upgrade") {
                is_simple &=
                    !upgrades && request.method == Some("GET") && value.eq_ignore_ascii_case(b"websocket");
                upgrades = true;
            } else if name.eq_ignore_ascii_case("connection") {
                let is = |text: &[u8]| value.eq_ignore_ascii_case(text);
                // The second is Firefox's.
                let is_upgrade = is(b"upgrade") || is(b"keep-alive, upgrade");
                is_simple &= is_upgrade || is(b"keep-alive") || is(b"close");
                says_so |= is_upgrade;
            } else if ["expect", "te", "proxy-connection", "keep-alive"]
                .iter()
                .any(|unusual| name.eq_ignore_ascii_case(unusual))
            {
                is_simple = false;
            }
        }
        let body_bytes = length.unwrap_or(0);
        is_simple &= upgrades == says_so && !(upgrades && body_bytes > 0);
        Some(Framing { body_bytes, is_simple, upgrades })
    }
}

fn simple(
    request: &httparse::Request<'_, '_>,
    framing: &Framing,
    preview_domain: &str,
) -> Option<RequestHeader> {
    let path = request.path.filter(|path| path.starts_with('/'))?;
    let mut hosts = request.headers.iter().filter(|header| header.name.eq_ignore_ascii_case("host"));
    let is_for_api =
        path.starts_with("/api/") && split_toolbox(path.as_bytes()).is_none() && !framing.upgrades;
    if !(is_below(hosts.next()?.value, preview_domain.as_bytes()) || is_for_api) || hosts.next().is_some() {
        return None;
    }
    let mut header =
        RequestHeader::build(request.method?, path.as_bytes(), Some(request.headers.len() + 6)).ok()?;
    for Header { name, value } in request.headers.iter() {
        header.append_header((*name).to_owned(), *value).ok()?;
    }
    Some(header)
}

/// Whether it could be a preview's. The route is found later.
fn is_below(host: &[u8], domain: &[u8]) -> bool {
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

    fn judged(method: &str, fields: &str) -> Next {
        next(format!("{method} /a%2Fb?c HTTP/1.1\r\n{fields}\r\nrest").as_bytes(), "p.example").unwrap()
    }

    #[test]
    fn a_request_without_a_body_for_a_preview_is_simple() {
        for (method, fields) in [
            ("GET", ""),
            ("HEAD", ""),
            ("GET", "Connection: Keep-Alive\r\n"),
            ("GET", "connection: close\r\ncontent-length: 0\r\n"),
            ("GET", "Upgrade: websocket\r\nConnection: Upgrade\r\n"),
            ("GET", "Connection: keep-alive, Upgrade\r\nUpgrade: WebSocket\r\n"),
        ] {
            let fields = format!("{HOST}X-Mine: a\r\nx-mine: b\r\n{fields}");
            let Next::Simple { request, head_bytes, body_bytes: 0 } = judged(method, &fields) else {
                panic!("{method} {fields}")
            };

            assert_eq!((request.method.as_str(), request.raw_path()), (method, &b"/a%2Fb?c"[..]));
            assert_eq!(request.headers.get_all("x-mine").iter().collect::<Vec<_>>(), ["a", "b"]);
            assert_eq!(head_bytes, format!("{method} /a%2Fb?c HTTP/1.1\r\n{fields}\r\n").len());
        }
    }

    #[test]
    fn a_request_to_the_api_is_simple_if_its_body_has_come() {
        let is_simple = |path: &str, fields: &str| {
            let bytes = format!("PUT {path} HTTP/1.1\r\nHost: node\r\n{fields}\r\nbody and more");
            matches!(next(bytes.as_bytes(), "p.example"), Some(Next::Simple { body_bytes: 4, .. }))
        };
        assert!(is_simple("/api/sandbox", "Content-Length: 4\r\n"));
        assert!(!is_simple("/api/sandbox", "Content-Length: 40\r\n"));
        for toolbox in ["/api/toolbox/x/toolbox/files", "/api/v2/toolbox/x/files"] {
            assert!(!is_simple(toolbox, "Content-Length: 4\r\n"), "{toolbox}");
        }
    }

    #[test]
    fn pingora_gets_what_is_not_simple_to_its_end() {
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
            let Next::Other(share) = judged(method, fields) else { panic!("{method} {fields}") };
            assert_eq!(share, Share::Bytes(head_bytes + body_bytes), "{method} {fields}");
        }
    }

    #[test]
    fn pingora_keeps_a_connection_whose_request_could_end_elsewhere() {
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
            let judged = judged("GET", &format!("{HOST}{fields}"));
            assert!(matches!(judged, Next::Other(Share::Everything)), "{fields}");
        }
        for bytes in ["GET / HTTP/1.0\r\n\r\n", "PRI * HTTP/2.0\r\n\r\n", "nonsense\r\n\r\n", "\0"] {
            assert!(
                matches!(next(bytes.as_bytes(), "p.example"), Some(Next::Other(Share::Everything))),
                "{bytes}"
            );
        }
        let endless = format!("GET / HTTP/1.1\r\nX: {}", "y".repeat(HEAD_BYTES_MAX));
        assert!(matches!(next(endless.as_bytes(), "p.example"), Some(Next::Other(Share::Everything))));
    }

    #[test]
    fn a_head_is_judged_when_it_is_whole() {
        let whole = format!("GET / HTTP/1.1\r\n{HOST}\r\n");
        for end in 0..whole.len() {
            assert!(next(&whole.as_bytes()[..end], "p.example").is_none(), "{end}");
        }
        assert!(matches!(next(whole.as_bytes(), "p.example"), Some(Next::Simple { .. })));
    }
}
