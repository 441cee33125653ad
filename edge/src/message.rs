//! The request and response heads that `policy` works on, independent of the parser. `pingora_path::convert`
//! converts from and to the types of Pingora.

use std::borrow::Cow;

use http::{Method, StatusCode, Version};

use crate::message::fields::{Fields, Name};

pub mod fields;
pub mod target;
pub mod validation;

#[derive(Debug, Default)]
pub struct Request {
    pub method: Method,
    pub version: Version,
    /// The raw request target.
    pub target: Vec<u8>,
    /// The `:authority` of HTTP/2.
    pub authority: Option<String>,
    pub fields: Fields,
}

impl Request {
    /// Returns the path without the query.
    pub fn path(&self) -> String {
        let target = target::origin_form(&self.target).unwrap_or(Cow::Borrowed(&self.target));
        String::from_utf8_lossy(target::split_query(&target).0).into_owned()
    }

    /// Returns whether this is a WebSocket upgrade. Any other upgrade is forwarded as a plain request.
    pub fn is_web_socket_upgrade(&self) -> bool {
        self.fields.has_value(Name::Upgrade, "websocket") && self.version == Version::HTTP_11
    }

    /// Encodes the head as HTTP/1.1, with `target` in place of the original target.
    pub fn write(&self, target: &[u8], dst: &mut Vec<u8>) {
        dst.extend_from_slice(self.method.as_str().as_bytes());
        dst.push(b' ');
        dst.extend_from_slice(target);
        dst.extend_from_slice(b" HTTP/1.1\r\n");
        self.fields.write(dst);
    }
}

#[derive(Debug)]
pub struct Response {
    pub status: StatusCode,
    pub reason: Cow<'static, str>,
    pub fields: Fields,
}

impl Response {
    pub fn new(status: StatusCode, fields: Fields) -> Response {
        Response { status, reason: status.canonical_reason().unwrap_or_default().into(), fields }
    }

    /// Encodes the head as HTTP/1.1.
    pub fn write(&self, dst: &mut Vec<u8>) {
        dst.extend_from_slice(b"HTTP/1.1 ");
        dst.extend_from_slice(self.status.as_str().as_bytes());
        dst.push(b' ');
        dst.extend_from_slice(self.reason.as_bytes());
        dst.extend_from_slice(b"\r\n");
        self.fields.write(dst);
    }
}

#[cfg(test)]
impl Request {
    /// Builds a request for `/`. If a header is repeated, the last value wins.
    pub fn for_test(method: &str, pairs: &[(&'static str, &str)]) -> Request {
        let mut fields = Fields::default();
        for (name, value) in pairs {
            fields.set_named(name, value);
        }
        Request { method: method.parse().unwrap(), target: b"/".to_vec(), fields, ..Request::default() }
    }
}
