//! Rewrites the `Location` header of a sandbox's redirect to a URL that the client can reach.

use url::{Position, Url};

use crate::policy::headers::local_host;

/// Rewrites a redirect to localhost so that it points at the preview host `public`. Returns `None` if no
/// change is needed.
pub fn to_public_host(location: &[u8], port: u16, scheme: &str, public: &str) -> Option<Vec<u8>> {
    // Some servers redirect to HTTPS because the client used it.
    let (rest, default_port) = match location.strip_prefix(b"http://") {
        Some(rest) => (rest, 80),
        None => (location.strip_prefix(b"https://")?, 443),
    };
    let strip_host = |host: &str| {
        let rest = rest.strip_prefix(host.as_bytes())?;
        matches!(rest.first(), None | Some(b'/' | b'?' | b'#')).then_some(rest)
    };
    let rest =
        strip_host(&local_host(port)).or_else(|| strip_host("localhost").filter(|_| port == default_port))?;
    Some([scheme.as_bytes(), b"://", public.as_bytes(), rest].concat())
}

/// Confines a same-host redirect to `prefix`, because the client's key may grant access to other paths on
/// that host. `request_url` is the request's URL without the prefix. Returns `None` for a redirect to another
/// host.
pub fn confine_to_prefix(location: &[u8], prefix: &str, request_url: &str) -> Option<Vec<u8>> {
    let location = String::from_utf8_lossy(location);
    // Parse leniently, as clients do.
    let parsed =
        Url::parse(request_url).and_then(|request_url| Ok((request_url.join(&location)?, request_url)));
    let Ok((resolved, request_url)) = parsed else { return Some(format!("{prefix}/").into_bytes()) };
    let is_same_host = (resolved.host_str(), resolved.port()) == (request_url.host_str(), request_url.port())
        && matches!(resolved.scheme(), "http" | "https");
    let origin = match Url::parse(&location) {
        Ok(_) => format!("{}://{}", resolved.scheme(), &resolved[Position::BeforeHost..Position::AfterPort]),
        Err(_) => String::new(),
    };
    // Some servers already add the prefix from `X-Forwarded-Prefix`.
    let path = &resolved[Position::BeforePath..];
    let has_prefix =
        path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?', '#']));
    is_same_host.then(|| [&*origin, if has_prefix { "" } else { prefix }, path].concat().into_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn localhost_redirect_is_rewritten_to_preview_host() {
        for (port, location, expected) in [
            (3000, "http://localhost:3000/a?b", Some("https://p.example:8443/a?b")),
            (3000, "http://localhost:3000", Some("https://p.example:8443")),
            (3000, "https://localhost:3000/a/", Some("https://p.example:8443/a/")),
            (3000, "http://localhost:3000#x", Some("https://p.example:8443#x")),
            (80, "http://localhost/a/", Some("https://p.example:8443/a/")),
            (443, "https://localhost/a/", Some("https://p.example:8443/a/")),
            (80, "http://localhost:8080/", None),
            (80, "https://localhost/", None),
            (3000, "http://localhost:30001/", None),
            (3000, "http://localhost:3000.evil/", None),
            (3000, "http://localhost/", None),
            (3000, "/a", None),
            (3000, "", None),
        ] {
            let got = to_public_host(location.as_bytes(), port, "https", "p.example:8443");
            assert_eq!(got.as_deref(), expected.map(str::as_bytes), "{port} {location}");
        }
    }

    #[test]
    fn redirect_cannot_escape_toolbox_prefix() {
        for (location, expected) in [
            ("/a?b#c", "/toolbox/i/a?b#c"),
            ("a", "/toolbox/i/files/a"),
            ("/toolbox/i/a", "/toolbox/i/a"),
            ("/toolbox/ii/a", "/toolbox/i/toolbox/ii/a"),
            ("http://h:1/a", "http://h:1/toolbox/i/a"),
            ("https://h:1/a", "https://h:1/toolbox/i/a"),
            ("HTTP://H:1/a", "http://h:1/toolbox/i/a"),
            ("//h:1/api/sandbox/x", "/toolbox/i/api/sandbox/x"),
            ("//u@h:1/api", "/toolbox/i/api"),
            ("///h:1/api", "/toolbox/i/"),
            ("/\t/h:1/api", "/toolbox/i/api"),
            ("\\\\h:1/api", "/toolbox/i/api"),
            ("/../../api", "/toolbox/i/api"),
            ("../../../api", "/toolbox/i/api"),
            ("x/%2E%2e/%2e./%2e%2e/api", "/toolbox/i/api"),
            ("http://h:1", "http://h:1/toolbox/i/"),
            ("http://[", "/toolbox/i/"),
        ] {
            let got = confine_to_prefix(location.as_bytes(), "/toolbox/i", "http://h:1/files/x").unwrap();
            assert_eq!(String::from_utf8(got).unwrap(), expected, "{location}");
        }
        for external in ["http://h:12/a", "//evil/a", "mailto:a@h"] {
            assert_eq!(
                confine_to_prefix(external.as_bytes(), "/toolbox/i", "http://h:1/files/x"),
                None,
                "{external}"
            );
        }
        let default_port = confine_to_prefix(b"https://h:443/api", "/toolbox/i", "http://h/").unwrap();
        assert_eq!(default_port, b"https://h/toolbox/i/api");
    }
}
