//! Reads the head of an HTTP response.

use bytes::{Buf, BytesMut};
use tokio::io::AsyncReadExt;

use crate::{Connection, DaemonError};

const HEAD_BYTES_MAX: usize = 8 * 1024;
const FIELDS_MAX: usize = 32;

pub(crate) struct Head {
    pub(crate) status: u16,
    pub(crate) content_length: Option<usize>,
}

/// Reads a response head. Also returns the bytes that arrived after it.
pub(crate) async fn read(stream: &mut Box<dyn Connection>) -> Result<(Head, BytesMut), DaemonError> {
    let mut buffer = BytesMut::with_capacity(HEAD_BYTES_MAX);
    loop {
        if let Some((head, head_bytes)) = parse(&buffer)? {
            buffer.advance(head_bytes);
            return Ok((head, buffer));
        }
        if buffer.len() >= HEAD_BYTES_MAX {
            return Err(DaemonError::ResponseTooLarge { bytes_max: HEAD_BYTES_MAX });
        }
        if stream.read_buf(&mut buffer).await? == 0 {
            return Err(DaemonError::Closed);
        }
    }
}

/// Returns the head and its size, or `None` if it is incomplete.
fn parse(bytes: &[u8]) -> Result<Option<(Head, usize)>, DaemonError> {
    let mut fields = [httparse::EMPTY_HEADER; FIELDS_MAX];
    let mut response = httparse::Response::new(&mut fields);
    let parsed = response.parse(bytes).map_err(|error| DaemonError::Malformed(error.to_string()))?;
    let (httparse::Status::Complete(head_bytes), Some(status)) = (parsed, response.code) else {
        return Ok(None);
    };
    let field = response.headers.iter().find(|field| field.name.eq_ignore_ascii_case("content-length"));
    let content_length = field.map(|field| String::from_utf8_lossy(field.value).trim().parse::<usize>());
    let content_length =
        content_length.transpose().map_err(|_| DaemonError::Malformed("invalid Content-Length".into()))?;
    Ok(Some((Head { status, content_length }, head_bytes)))
}
