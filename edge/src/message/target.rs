//! Parses and edits the request target as bytes. Apart from the parameters removed here, the target must
//! reach the sandbox exactly as the client sent it.

use std::borrow::Cow;

use atoll_api::percent;

/// Returns the path and query of a target in origin or absolute form. Returns `None` for `*`, an authority or
/// an empty target.
pub fn origin_form(raw_target: &[u8]) -> Option<Cow<'_, [u8]>> {
    if raw_target.first() == Some(&b'/') {
        return Some(Cow::Borrowed(raw_target));
    }
    let after_scheme = ["http://", "https://"].iter().find_map(|scheme| {
        let (head, rest) = raw_target.split_at_checked(scheme.len())?;
        head.eq_ignore_ascii_case(scheme.as_bytes()).then_some(rest)
    })?;
    let path_at = after_scheme.iter().position(|b| matches!(b, b'/' | b'?')).unwrap_or(after_scheme.len());
    match after_scheme.get(path_at) {
        Some(b'/') => Some(Cow::Borrowed(&after_scheme[path_at..])),
        _ => Some(Cow::Owned([b"/", &after_scheme[path_at..]].concat())),
    }
}

/// Splits at the first `?`, which is not included in either part.
pub fn split_query(target: &[u8]) -> (&[u8], Option<&[u8]>) {
    match target.iter().position(|b| *b == b'?') {
        Some(at) => (&target[..at], Some(&target[at + 1..])),
        None => (target, None),
    }
}

/// Removes every query parameter called `name`. Returns the otherwise unchanged target and the first decoded
/// value.
pub fn take_query_parameter<'a>(target: &'a [u8], name: &str) -> (Cow<'a, [u8]>, Option<String>) {
    take_query_parameter_if(target, name, |_| true)
}

/// Like [`take_query_parameter`], but only for parameters whose decoded value matches `predicate`.
pub fn take_query_parameter_if<'a>(
    target: &'a [u8],
    name: &str,
    predicate: impl Fn(&str) -> bool,
) -> (Cow<'a, [u8]>, Option<String>) {
    let (path, Some(query)) = split_query(target) else {
        return (Cow::Borrowed(target), None);
    };
    let value_of = |parameter: &[u8]| {
        let end = parameter.iter().position(|b| *b == b'=').unwrap_or(parameter.len());
        let value = parameter.get(end + 1..).unwrap_or_default();
        let is_named = percent::decode_lenient(&parameter[..end]) == name.as_bytes();
        is_named
            .then(|| String::from_utf8_lossy(&percent::decode_lenient(value)).into_owned())
            .filter(|value| predicate(value))
    };
    let is_match = |parameter: &&[u8]| value_of(parameter).is_some();
    let Some(value) = query.split(|b| *b == b'&').find_map(value_of) else {
        return (Cow::Borrowed(target), None);
    };

    let retained: Vec<&[u8]> = query.split(|b| *b == b'&').filter(|parameter| !is_match(parameter)).collect();
    let mut rest = path.to_vec();
    if !retained.is_empty() {
        rest.push(b'?');
        rest.extend_from_slice(&retained.join(&b'&'));
    }
    (Cow::Owned(rest), Some(value))
}

/// The path by which a client reached a toolbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ToolboxPath {
    /// `/toolbox/{id}/…`
    Direct,
    /// `/api/toolbox/{id}/toolbox/…`, which SDKs up to 0.110 use.
    Legacy,
    /// `/api/v2/toolbox/{id}/…`, which maps to the daemon's `/v2` routes.
    V2,
}

impl ToolboxPath {
    /// The prefix that must be added to the sandbox's redirects.
    pub fn prefix(self, sandbox_id: &str) -> String {
        match self {
            ToolboxPath::Direct => format!("/toolbox/{sandbox_id}"),
            ToolboxPath::Legacy => format!("/api/toolbox/{sandbox_id}/toolbox"),
            ToolboxPath::V2 => format!("/api/v2/toolbox/{sandbox_id}"),
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct ToolboxTarget<'a> {
    pub path: ToolboxPath,
    /// The sandbox's id, not parsed yet.
    pub segment: &'a [u8],
    /// The target to forward, always beginning with `/`.
    pub rest: Cow<'a, [u8]>,
}

pub fn split_toolbox(target: &[u8]) -> Option<ToolboxTarget<'_>> {
    let (path, tail) = [
        (ToolboxPath::Direct, "/toolbox/"),
        (ToolboxPath::V2, "/api/v2/toolbox/"),
        (ToolboxPath::Legacy, "/api/toolbox/"),
    ]
    .into_iter()
    .find_map(|(path, prefix)| Some((path, target.strip_prefix(prefix.as_bytes())?)))?;
    let (segment, rest) = tail.split_at(end_of_segment(tail));
    let rest = match path {
        ToolboxPath::Direct | ToolboxPath::V2 => rest,
        ToolboxPath::Legacy => {
            let rest = rest.strip_prefix(b"/toolbox")?;
            // The segment must end here: `/toolboxes` is another path.
            (end_of_segment(rest) == 0).then_some(rest)?
        }
    };
    let rest = match (path, rest.first()) {
        (ToolboxPath::V2, Some(b'/')) => Cow::Owned([b"/v2", rest].concat()),
        (ToolboxPath::V2, _) => Cow::Owned([b"/v2/", rest].concat()),
        (_, Some(b'/')) => Cow::Borrowed(rest),
        _ => Cow::Owned([b"/", rest].concat()),
    };
    Some(ToolboxTarget { path, segment, rest })
}

/// A path-based preview, for clients that cannot resolve the preview domain: `/preview/{sandbox id or
/// token}/{port}/…`
#[derive(Debug, PartialEq, Eq)]
pub struct PreviewPath<'a> {
    pub subject: &'a [u8],
    pub port: &'a [u8],
    /// The rest of the target. If it does not begin with `/`, the client must be redirected so that relative
    /// links work.
    pub rest: &'a [u8],
}

pub fn split_preview(target: &[u8]) -> Option<PreviewPath<'_>> {
    let tail = target.strip_prefix(b"/preview/")?;
    let (subject, tail) = tail.split_at(end_of_segment(tail));
    let tail = tail.strip_prefix(b"/")?;
    let (port, rest) = tail.split_at(end_of_segment(tail));
    Some(PreviewPath { subject, port, rest })
}

/// Returns whether an E2B client would read the response to this target as a stream.
pub fn is_e2b_stream(target: &[u8]) -> bool {
    ["/process.Process/Start", "/process.Process/Connect", "/filesystem.Filesystem/WatchDir", "/execute"]
        .iter()
        .any(|path| target.ends_with(path.as_bytes()))
}

fn end_of_segment(tail: &[u8]) -> usize {
    tail.iter().position(|b| matches!(b, b'/' | b'?')).unwrap_or(tail.len())
}

/// Whether any server, however lenient, could read the path as one below `/atoll/`: the daemon's internal channel,
/// which only a node may open.
pub fn is_internal_path(target: &[u8]) -> bool {
    let (path, _) = split_query(target);
    let decoded = percent::decode_lenient(&percent::decode_lenient(path));
    let mut segments: Vec<&[u8]> = Vec::new();
    for segment in decoded.split(|b| matches!(b, b'/' | b'\\')) {
        match segment {
            b"" | b"." => {}
            b".." => {
                segments.pop();
            }
            other => segments.push(other),
        }
    }
    segments.first().is_some_and(|first| first.eq_ignore_ascii_case(b"atoll"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KEY: &str = "DAYTONA_SANDBOX_AUTH_KEY";

    #[test]
    fn absolute_form_is_converted_to_origin_form() {
        for (raw, expected) in [
            ("/a?b", Some("/a?b")),
            ("http://h/a//b?c", Some("/a//b?c")),
            ("HTTPS://h", Some("/")),
            ("http://h?q", Some("/?q")),
            ("*", None),
            ("h:80", None),
            ("", None),
            ("ftp://h/", None),
        ] {
            assert_eq!(origin_form(raw.as_bytes()).as_deref(), expected.map(str::as_bytes), "{raw}");
        }
    }

    #[test]
    fn removing_parameter_preserves_rest_of_target() {
        for (target, rest, value) in [
            ("/a?DAYTONA_SANDBOX_AUTH_KEY=x", "/a", Some("x")),
            ("/a?b=%2F+&DAYTONA_SANDBOX_AUTH_KEY=x%2Dy&c", "/a?b=%2F+&c", Some("x-y")),
            ("/a?DAYTONA%5FSANDBOX_AUTH_KEY=1&DAYTONA_SANDBOX_AUTH_KEY=2", "/a", Some("1")),
            ("/a?DAYTONA_SANDBOX_AUTH_KEY", "/a", Some("")),
            ("/DAYTONA_SANDBOX_AUTH_KEY=x?", "/DAYTONA_SANDBOX_AUTH_KEY=x?", None),
            ("/a?&&xDAYTONA_SANDBOX_AUTH_KEY=x&", "/a?&&xDAYTONA_SANDBOX_AUTH_KEY=x&", None),
            ("/%zz?a=%", "/%zz?a=%", None),
        ] {
            let (got, found) = take_query_parameter(target.as_bytes(), KEY);
            assert_eq!((&*got, found.as_deref()), (rest.as_bytes(), value), "{target}");
        }
    }

    #[test]
    fn split_toolbox_preserves_rest_of_target() {
        use ToolboxPath::{Direct, Legacy, V2};
        for (target, path, id, rest) in [
            ("/toolbox/x/files/a%2Fb//c?p=/t", Direct, "x", "/files/a%2Fb//c?p=/t"),
            ("/toolbox/x", Direct, "x", "/"),
            ("/toolbox/x?q", Direct, "x", "/?q"),
            ("/toolbox/", Direct, "", "/"),
            ("/toolbox/x/toolbox/y", Direct, "x", "/toolbox/y"),
            ("/api/toolbox/x/toolbox/files/a%2Fb//c?p=/t", Legacy, "x", "/files/a%2Fb//c?p=/t"),
            ("/api/toolbox/x/toolbox", Legacy, "x", "/"),
            ("/api/toolbox/x/toolbox?q", Legacy, "x", "/?q"),
            ("/api/v2/toolbox/x/files?path=/t", V2, "x", "/v2/files?path=/t"),
            ("/api/v2/toolbox/x?q", V2, "x", "/v2/?q"),
        ] {
            let (segment, rest) = (id.as_bytes(), rest.as_bytes().into());
            let expected = ToolboxTarget { path, segment, rest };
            assert_eq!(split_toolbox(target.as_bytes()), Some(expected), "{target}");
        }
        for target in
            ["/toolboxes/x", "/toolbox", "/api/toolbox/x", "/api/toolbox/x/toolboxes", "/api/toolbox/x/y"]
        {
            assert_eq!(split_toolbox(target.as_bytes()), None, "{target}");
        }
    }

    #[test]
    fn split_preview_preserves_rest_of_target() {
        for (target, subject, port, rest) in [
            ("/preview/x/3000/a%2Fb//c?p=/t", "x", "3000", "/a%2Fb//c?p=/t"),
            ("/preview/x/3000", "x", "3000", ""),
            ("/preview/x/3000?q", "x", "3000", "?q"),
            ("/preview//", "", "", ""),
        ] {
            let (subject, port, rest) = (subject.as_bytes(), port.as_bytes(), rest.as_bytes());
            assert_eq!(
                split_preview(target.as_bytes()),
                Some(PreviewPath { subject, port, rest }),
                "{target}"
            );
        }
        for target in
            ["/preview", "/preview/x", "/preview/x?/3000", "/previews/x/3000", "/api/preview/x/3000"]
        {
            assert_eq!(split_preview(target.as_bytes()), None, "{target}");
        }
    }

    #[test]
    fn internal_path_is_detected_in_any_encoding() {
        for path in [
            "/atoll/channel",
            "/atoll",
            "//atoll/channel",
            "/./atoll",
            "/x/../atoll/channel?y",
            "/%61toll/channel",
            "/%2561toll",
            "/x/%2e%2e/ATOLL/",
            "/..%2fatoll",
            "\\atoll",
        ] {
            assert!(is_internal_path(path.as_bytes()), "{path}");
        }
        for path in ["/files?path=/atoll", "/atollx", "/files/atoll", "/", "/%", "/x%2"] {
            assert!(!is_internal_path(path.as_bytes()), "{path}");
        }
    }
}
