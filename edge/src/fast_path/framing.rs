//! HTTP/1 message framing for the fast path: where a head ends and where a body ends (RFC 9112).
//!
//! This module does no I/O. The fuzz targets compile it together with `message` and `refusal`, so it must
//! not import any other module of this crate.

use bytes::{Buf, BytesMut};
use http::Method;

use crate::fast_path::framing::request::Dispatch;
use crate::fast_path::framing::response::{Malformed, ResponseHead};
use crate::message::validation::may_be_complete;

pub mod body;
pub mod request;
pub mod response;

/// How many bytes a reader may take from a client connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadLimit {
    Bytes(u64),
    /// Everything up to the end of the connection.
    Unlimited,
}

/// Finds a head in a buffer that is still filling, without parsing a long head again after every read.
///
/// Both methods drop empty lines before the head, which some peers send after their previous message. They
/// leave the head itself in the buffer, and return `None` while it is incomplete.
#[derive(Debug, Default)]
pub struct HeadScanner {
    /// The length of the buffer when it was last found to be incomplete.
    seen: usize,
}

impl HeadScanner {
    pub fn request(&mut self, buffer: &mut BytesMut, preview_domain: &str) -> Option<Dispatch> {
        skip_empty_lines(buffer);
        let should_parse = buffer.len() >= request::HEAD_BYTES_MAX || self.may_be_complete(buffer);
        let dispatch = if should_parse { request::classify(buffer, preview_domain) } else { None };
        self.seen = if dispatch.is_some() { 0 } else { buffer.len() };
        dispatch
    }

    /// `method` is the method of the request.
    pub fn response(
        &mut self,
        buffer: &mut BytesMut,
        method: &Method,
    ) -> Result<Option<ResponseHead>, Malformed> {
        skip_empty_lines(buffer);
        let should_parse = buffer.len() > response::HEAD_BYTES_MAX || self.may_be_complete(buffer);
        let head = if should_parse { ResponseHead::parse(buffer, method)? } else { None };
        self.seen = if head.is_some() { 0 } else { buffer.len() };
        Ok(head)
    }

    fn may_be_complete(&self, buffer: &[u8]) -> bool {
        !buffer.is_empty() && may_be_complete(buffer, self.seen)
    }
}

fn skip_empty_lines(buffer: &mut BytesMut) {
    let blank = buffer.iter().take_while(|b| matches!(b, b'\r' | b'\n')).count();
    if blank > 0 {
        buffer.advance(blank);
    }
}
