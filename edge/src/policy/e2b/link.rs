//! Parses the file links that E2B's clients sign.
//!
//! This module does no I/O. The `e2b_link` fuzz target includes it by path.

use atoll_api::e2b::SignedLink;
use atoll_api::file_link::FileOperation;
use http::Method;

use crate::message::target::split_query;

fn parameter(target: &[u8], key: &str) -> Option<String> {
    let (_, value) = form_urlencoded::parse(split_query(target).1?).find(|(name, _)| name == key)?;
    Some(value.into_owned())
}

pub fn is_link(target: &[u8]) -> bool {
    target.starts_with(b"/files?") && parameter(target, "signature").is_some()
}

pub fn parse_link(method: &Method, target: &[u8]) -> Option<SignedLink> {
    let operations = [FileOperation::Download, FileOperation::Upload];
    Some(SignedLink {
        operation: operations.into_iter().find(|operation| method == operation.method())?,
        path: parameter(target, "path").unwrap_or_default(),
        user: parameter(target, "username").unwrap_or_default(),
        expires_at_s: parameter(target, "signature_expiration").map(|text| text.parse()).transpose().ok()?,
        signature: parameter(target, "signature")?,
    })
}

/// Returns the daemon's target for a link, with only the signed parameters.
pub fn link_target(link: &SignedLink) -> Vec<u8> {
    let signed = [("path", &link.path), ("username", &link.user)];
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(signed.into_iter().filter(|(_, value)| !value.is_empty()));
    format!("/e2b/envd/files?{}", query.finish()).into_bytes()
}
