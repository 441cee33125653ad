//! Converts between paths and `file://` URIs.

use std::ffi::OsStr;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};

use atoll_api::percent;

use crate::http::errors::ApiError;

const PATH_BYTES_MAX: usize = 4096;

/// Parses a URI leniently, because clients prepend `file://` to a path without encoding it. `#`, `?` and a
/// `%` that starts no escape are literal. A relative path is resolved against `base`.
pub fn parse(uri: &str, base: &Path) -> Result<PathBuf, ApiError> {
    let rest =
        uri.get(..7).filter(|scheme| scheme.eq_ignore_ascii_case("file://")).map(|_| &uri[7..]).ok_or_else(
            || ApiError::bad_request(format!("uri must begin with file://, but is {:?}", truncate(uri))),
        )?;
    let rest = match rest.strip_prefix("localhost") {
        Some(path) if path.starts_with('/') => path,
        _ => rest,
    };
    let bytes = percent::decode_lenient(rest.as_bytes());
    if bytes.is_empty() || bytes.contains(&0) || bytes.len() > PATH_BYTES_MAX {
        return Err(ApiError::invalid_path(format!("uri has no valid file path: {:?}", truncate(uri))));
    }
    Ok(normalize(&base.join(std::ffi::OsString::from_vec(bytes))))
}

pub fn from_path(path: &Path) -> String {
    format!("file://{}", percent::encode_except(path.as_os_str().as_bytes(), b"/"))
}

/// Resolves `.` and `..` lexically, as servers do when they compare URIs.
pub fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::from("/");
    for component in path.components() {
        match component {
            Component::Normal(name) => normalized.push::<&OsStr>(name),
            Component::ParentDir => drop(normalized.pop()),
            Component::RootDir | Component::CurDir | Component::Prefix(_) => {}
        }
    }
    normalized
}

fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoded_and_unencoded_uris_are_parsed() {
        for (uri, path) in [
            ("file:///a/b.py", "/a/b.py"),
            ("FILE://localhost/a%20b.py", "/a b.py"),
            ("file:///a b#c?.py", "/a b#c?.py"),
            ("file:///100%.py", "/100%.py"),
            ("file:///%C3%A9/é", "/é/é"),
            ("file://src/b.py", "/project/src/b.py"),
            ("file:///a/./c/../b.py", "/a/b.py"),
            ("file:///../../etc/passwd", "/etc/passwd"),
        ] {
            assert_eq!(parse(uri, Path::new("/project")).unwrap(), Path::new(path), "{uri}");
        }
        for bad in ["", "a.py", "/a.py", "http://a/b.py", "file:/a", "file://", "file:///%00", "é"] {
            assert!(parse(bad, Path::new("/project")).is_err(), "{bad}");
        }
        assert!(parse(&format!("file:///{}", "x".repeat(5000)), Path::new("/")).is_err());
    }

    #[test]
    fn path_round_trips_through_a_uri() {
        for path in ["/a/b.py", "/a b/é#?%41.py", "/x~(1)@[2]"] {
            let uri = from_path(Path::new(path));
            assert!(uri.is_ascii() && !uri.contains(' '), "{uri}");
            assert_eq!(parse(&uri, Path::new("/")).unwrap(), Path::new(path));
        }
    }
}
