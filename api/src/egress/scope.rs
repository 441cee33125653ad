//! Matches HTTP requests by method and normalized path.
//!
//! Servers disagree about paths: some decode `%2F`, treat `\` as `/`, strip `;parameters` or ignore case. A request
//! is therefore allowed only if it matches under every reading, and denied if it matches under any.

use std::fmt;

use crate::percent;
use crate::secrets::PLACEHOLDER_PREFIX;

const PATTERN_BYTES_MAX: usize = 256;
const METHODS: [&str; 8] = ["GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS", "TRACE"];

/// A set of HTTP requests. The default contains all requests.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Scope {
    /// Empty for any method.
    methods: Vec<&'static str>,
    /// The segments of the path pattern, or `None` for any path.
    path: Option<Vec<String>>,
}

impl Scope {
    /// Splits `[METHOD|METHOD ]host[/path]` into the host and the scope. The error is a hint for the user.
    pub(crate) fn split(text: &str) -> Result<(&str, Scope), &'static str> {
        let (methods, location) = match text.split_once(' ') {
            Some((methods, location)) => (parse_methods(methods)?, location.trim_start()),
            None => (Vec::new(), text),
        };
        Ok(match location.split_once('/') {
            Some((host, path)) => (host, Scope { methods, path: Some(parse_pattern(path)?) }),
            None => (location, Scope { methods, path: None }),
        })
    }

    /// The inverse of [`Scope::split`].
    pub(crate) fn write(&self, f: &mut fmt::Formatter<'_>, host: impl fmt::Display) -> fmt::Result {
        if !self.methods.is_empty() {
            write!(f, "{} ", self.methods.join("|"))?;
        }
        write!(f, "{host}")?;
        self.path.as_ref().map_or(Ok(()), |path| write!(f, "/{}", path.join("/")))
    }

    pub fn is_unlimited(&self) -> bool {
        self.methods.is_empty() && self.path.is_none()
    }

    /// Returns whether the request is in scope under every reading.
    pub fn contains(&self, request: &HttpRequest) -> bool {
        let has_method = |method: &String| self.methods.contains(&method.as_str());
        let has_path = |pattern: &Vec<String>| {
            let readings = request.readings.as_ref();
            readings.is_some_and(|readings| readings.iter().all(|path| matches(pattern, path, str::eq)))
        };
        (self.methods.is_empty() || request.method.as_ref().is_some_and(has_method))
            && self.path.as_ref().is_none_or(has_path)
    }

    /// Returns whether the request is in scope under any reading.
    pub fn may_contain(&self, request: &HttpRequest) -> bool {
        let has_method = |method: &String| self.methods.iter().any(|it| it.eq_ignore_ascii_case(method));
        let has_path = |pattern: &Vec<String>| {
            let is_match = |path: &Vec<String>| matches(pattern, path, str::eq_ignore_ascii_case);
            request.readings.as_ref().is_none_or(|readings| readings.iter().any(is_match))
        };
        (self.methods.is_empty() || request.method.as_ref().is_none_or(has_method))
            && self.path.as_ref().is_none_or(has_path)
    }
}

fn parse_methods(text: &str) -> Result<Vec<&'static str>, &'static str> {
    if !text.split('|').all(|method| METHODS.contains(&method)) {
        return Err("write methods in uppercase and separate them with |, as in GET|HEAD");
    }
    Ok(METHODS.into_iter().filter(|known| text.split('|').any(|method| method == *known)).collect())
}

fn parse_pattern(text: &str) -> Result<Vec<String>, &'static str> {
    if text.len() >= PATTERN_BYTES_MAX {
        return Err("the path must be at most 256 bytes");
    }
    if !text.bytes().all(|byte| byte.is_ascii_graphic() && !b"?#%;\\".contains(&byte)) {
        return Err("the path must be ASCII, without spaces or any of ? # % ; \\");
    }
    let segments: Vec<&str> = text.split_terminator('/').collect();
    for (index, segment) in segments.iter().enumerate() {
        match *segment {
            "" | "." | ".." => return Err("omit the scheme, and empty, . and .. path segments"),
            "*" => {}
            "**" if index + 1 == segments.len() => {}
            _ if segment.contains('*') => return Err("* must be a whole path segment, and ** the last one"),
            _ => {}
        }
    }
    Ok(segments.into_iter().map(str::to_owned).collect())
}

fn matches(pattern: &[String], path: &[String], equal: fn(&str, &str) -> bool) -> bool {
    let (prefix, has_length) = match pattern.split_last() {
        Some((last, prefix)) if last == "**" => (prefix, path.len() >= prefix.len()),
        _ => (pattern, path.len() == pattern.len()),
    };
    has_length && prefix.iter().zip(path).all(|(expected, actual)| expected == "*" || equal(expected, actual))
}

/// The parts of a request that rules match.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HttpRequest {
    /// `None` if the method is ambiguous.
    method: Option<String>,
    path: String,
    /// The decoded segments as a strict and a lenient server read them, or `None` if the path is ambiguous.
    readings: Option<[Vec<String>; 2]>,
}

impl HttpRequest {
    /// `path` excludes the query.
    pub fn new(method: &str, path: &str) -> HttpRequest {
        let path = if path.starts_with('/') { normalize(path) } else { path.to_owned() };
        HttpRequest { method: Some(method.to_owned()), readings: readings(&path), path }
    }

    /// Marks the method and path as unknown, for a request whose headers may override them.
    pub fn into_ambiguous(self) -> HttpRequest {
        HttpRequest { method: None, readings: None, ..self }
    }

    /// The path without dot segments and repeated slashes. The server must receive this path.
    pub fn path(&self) -> &str {
        &self.path
    }
}

fn normalize(path: &str) -> String {
    let (mut segments, mut is_directory) = (Vec::new(), false);
    for segment in path.split('/') {
        let decoded = percent::decode(segment);
        is_directory = matches!(decoded.as_deref(), Some("" | "." | ".."));
        if decoded.as_deref() == Some("..") {
            segments.pop();
        } else if !is_directory {
            segments.push(segment);
        }
    }
    segments.extend(is_directory.then_some(""));
    format!("/{}", segments.join("/"))
}

fn readings(path: &str) -> Option<[Vec<String>; 2]> {
    let segments = path.strip_prefix('/')?.split_terminator('/');
    let strict: Vec<String> = segments.map(percent::decode).collect::<Option<_>>()?;
    let mut lenient = Vec::new();
    for part in strict.iter().flat_map(|segment| segment.split(['/', '\\'])) {
        let name = part.split([';', '?', '#']).next().unwrap_or_default().trim_end_matches([' ', '.']);
        let is_encoded_twice = percent::contains_escape(part);
        // A placeholder is replaced after the rules are checked.
        if name.is_empty()
            || is_encoded_twice
            || part.contains(char::is_control)
            || part.contains(PLACEHOLDER_PREFIX)
        {
            return None;
        }
        lenient.push(name.to_owned());
    }
    Some([strict, lenient])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_normalized() {
        for (path, normal) in [
            ("/", "/"),
            ("//a///b/", "/a/b/"),
            ("/a/./b/../c", "/a/c"),
            ("/a/%2e%2E/../b", "/b"),
            ("/a/b/..", "/a/"),
            ("/%61%2Fb", "/%61%2Fb"),
        ] {
            assert_eq!(HttpRequest::new("GET", path).path(), normal);
        }
    }

    #[test]
    fn ambiguous_requests_match_deny_rules_but_not_allow_rules() {
        let (_, scope) = Scope::split("GET|HEAD a.org/repos/*/app/**").unwrap();
        let (inside, outside, ambiguous) = ((true, true), (false, false), (false, true));
        for (method, path, expected) in [
            ("GET", "/repos/x/app", inside),
            ("HEAD", "//repos/x/%61pp/a/b/", inside),
            ("GET", "/repos/x/app/@scope%2Fname", inside),
            ("GET", "/repos/x/app/100%25", inside),
            ("POST", "/repos/x/app", outside),
            ("GET", "/repos/x/apple", outside),
            ("GET", "/repos/x/app/%2e%2e/other", outside),
            ("get", "/repos/x/app", ambiguous),
            ("GET", "/REPOS/x/app", ambiguous),
            ("GET", "/repos/x%2Fy/app", ambiguous),
            ("GET", "/repos;v=1/x/app", ambiguous),
            ("GET", "/repos/x/app/..%2Fother", ambiguous),
            ("GET", "/repos/x/app/..\\other", ambiguous),
            ("GET", "/repos/x/app/..;/other", ambiguous),
            ("GET", "/repos/x/app/%252e%252e/other", ambiguous),
            ("GET", "/repos/x/app/%c0%ae", ambiguous),
            ("GET", "/repos/x/app/%00", ambiguous),
            ("GET", "/repos/x/app/dtn_secret_00", ambiguous),
            ("GET", "*", ambiguous),
        ] {
            let request = HttpRequest::new(method, path);
            assert_eq!((scope.contains(&request), scope.may_contain(&request)), expected, "{method} {path}");
        }
    }
}
