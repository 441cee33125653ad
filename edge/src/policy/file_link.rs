//! Finds a signed link to a file in a toolbox request. Only the signed parts of the target are forwarded to the
//! sandbox.

use std::borrow::Cow;

use atoll_api::file_link::{FileLink, FileOperation};
use http::Method;

use crate::message::target;

/// The paths that v1 and v2 clients use for signed links.
const LINK_PATHS: [(&str, FileOperation); 4] = [
    ("/files/download", FileOperation::Download),
    ("/files/upload-v2", FileOperation::Upload),
    ("/v2/files/download", FileOperation::Download),
    ("/v2/files/upload", FileOperation::Upload),
];

/// Returns the signed link in `target`, which is relative to the toolbox. A link that repeats a parameter is
/// ignored, because two parsers could read different values.
pub fn find(method: &Method, target: &[u8]) -> Option<FileLink> {
    let (path, query) = target::split_query(target);
    let (_, operation) = LINK_PATHS
        .into_iter()
        .find(|(link_path, operation)| path == link_path.as_bytes() && method == operation.method())?;
    let single_value = |key: &str| {
        let mut values =
            form_urlencoded::parse(query?).filter(|(name, _)| name == key).map(|(_, value)| value);
        let value = values.next()?;
        values.next().is_none().then(|| Cow::into_owned(value))
    };
    Some(FileLink {
        operation,
        signature: single_value("signature")?,
        path: single_value("path").filter(|path| !path.is_empty())?,
        expires: single_value("expires")?,
    })
}

/// Returns the upstream target, which contains only the signed parts.
pub fn upstream_target(link: &FileLink) -> Vec<u8> {
    let query = form_urlencoded::Serializer::new(String::new()).append_pair("path", &link.path).finish();
    format!("{}?{query}", link.operation.path()).into_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sdk_links_are_recognized() {
        let target = b"/files/download?path=%2Ftmp%2Fa+b%26c&expires=12&signature=v1_x-_";

        let link = find(&Method::GET, target).unwrap();

        assert_eq!((link.operation, link.path.as_str()), (FileOperation::Download, "/tmp/a b&c"));
        assert_eq!((link.expires.as_str(), link.signature.as_str()), ("12", "v1_x-_"));
        assert_eq!(upstream_target(&link), b"/files/download?path=%2Ftmp%2Fa+b%26c");
        let upload = find(&Method::POST, b"/files/upload-v2?signature=s&path=x&expires=0").unwrap();
        assert_eq!(upstream_target(&upload), b"/files/upload-v2?path=x");
        assert_eq!(find(&Method::POST, b"/v2/files/upload?signature=s&path=x&expires=0"), Some(upload));
    }

    #[test]
    fn malformed_links_are_ignored() {
        let query = "path=x&expires=1&signature=s";
        for (method, target) in [
            (Method::POST, format!("/files/download?{query}")),
            (Method::HEAD, format!("/files/download?{query}")),
            (Method::GET, format!("/files/upload-v2?{query}")),
            (Method::POST, format!("/files/upload?{query}")),
            (Method::DELETE, format!("/files?{query}")),
            (Method::GET, format!("/files/download/?{query}")),
            (Method::GET, format!("/files/%64ownload?{query}")),
            (Method::GET, format!("/files/download?{query}&path=y")),
            (Method::GET, format!("/files/download?{query}&p%61th=y")),
            (Method::GET, format!("/files/download?{query}&signature=")),
            (Method::GET, "/files/download?path=&expires=1&signature=s".to_owned()),
            (Method::GET, "/files/download?path=x&expires=1".to_owned()),
            (Method::GET, "/files/download?path=x&signature=s".to_owned()),
            (Method::GET, "/files/download".to_owned()),
        ] {
            assert_eq!(find(&method, target.as_bytes()), None, "{method} {target}");
        }
    }
}
