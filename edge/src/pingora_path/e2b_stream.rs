//! Ends an E2B client's stream with an error when its sandbox is killed, paused or lost. The daemon is gone by then.

use std::time::Duration;

use atoll_api::ids::SandboxId;
use atoll_api::sandbox::Phase;
use atoll_mesh::dial::{Directory, DirectoryError};
use bytes::{Bytes, BytesMut};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use pingora::http::ResponseHeader;
use pingora::proxy::Session;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::message::target::is_e2b_stream;
use crate::policy::destination::Destination;
use crate::policy::headers::Audience;

/// A Connect envelope starts with one byte of flags and a big-endian `u32` length.
const HEADER_BYTES: usize = 5;
const END_STREAM: u8 = 2;
/// Exceeds the daemon's messages. The sandbox could send anything, so a larger envelope is not buffered.
const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// How long the sandbox's record may take to show why the connection broke.
const DIAGNOSIS_TIMEOUT: Duration = Duration::from_secs(3);
const DIAGNOSIS_INTERVAL: Duration = Duration::from_millis(250);
const UNKNOWN_CAUSE: &str = "the connection to the sandbox ended before the stream completed";

pub struct E2bStream {
    pub sandbox_id: SandboxId,
    /// The incomplete envelope that is held back. `None` unless an error can be appended to the response.
    partial: Option<BytesMut>,
}

impl E2bStream {
    pub fn of(destination: &Destination) -> Option<E2bStream> {
        (destination.audience == Audience::Envd && is_e2b_stream(&destination.target))
            .then(|| E2bStream { sandbox_id: destination.sandbox.sandbox_id(), partial: None })
    }

    pub fn begin(&mut self, response: &ResponseHeader) {
        let is_connect =
            response.headers.get(CONTENT_TYPE).is_some_and(|value| value == "application/connect+json");
        self.partial = (is_connect && !response.headers.contains_key(CONTENT_LENGTH)).then(BytesMut::new);
    }

    /// Replaces a chunk of the response with the envelopes that it completes.
    pub fn filter(&mut self, chunk: &mut Bytes) {
        let Some(mut buffer) = self.partial.take() else { return };
        buffer.extend_from_slice(chunk);
        self.partial = complete_bytes(&buffer).map(|length| buffer.split_off(length));
        *chunk = buffer.freeze();
    }

    /// Ends a response whose upstream has failed. The interpreter's protocol has no final error. Its clients ask for
    /// the sandbox's health once the connection closes, so that also has to wait for the diagnosis.
    pub async fn abort(self, session: &mut Session, directory: &dyn Directory) {
        let message =
            timeout(DIAGNOSIS_TIMEOUT, diagnose(directory, self.sandbox_id)).await.unwrap_or(UNKNOWN_CAUSE);
        if self.partial.is_none() {
            return;
        }
        let body = json!({ "error": { "code": "unavailable", "message": message } }).to_string();
        let envelope = [&[END_STREAM][..], &(body.len() as u32).to_be_bytes(), body.as_bytes()].concat();
        if session.write_response_body(Some(Bytes::from(envelope)), false).await.is_ok() {
            let _ = session.as_downstream_mut().finish_body().await;
        }
    }
}

/// Returns the length of the complete envelopes in `bytes`, or `None` once the stream ends or has an oversized one.
fn complete_bytes(bytes: &[u8]) -> Option<usize> {
    let mut complete = 0;
    while let Some(&[flags, ref length @ ..]) = bytes[complete..].first_chunk::<HEADER_BYTES>() {
        let length = u32::from_be_bytes(*length) as usize;
        if length > MESSAGE_BYTES_MAX {
            return None;
        }
        if bytes.len() < complete + HEADER_BYTES + length {
            break;
        }
        if flags == END_STREAM {
            return None;
        }
        complete += HEADER_BYTES + length;
    }
    Some(complete)
}

/// Waits until the sandbox no longer runs. Clients match the words "was not found".
async fn diagnose(directory: &dyn Directory, sandbox_id: SandboxId) -> &'static str {
    loop {
        match directory.sandbox_consistent(sandbox_id).await.map(|facts| facts.phase) {
            Err(DirectoryError::NotFound) => return "The sandbox was not found",
            Ok(Phase::Running) | Err(_) => sleep(DIAGNOSIS_INTERVAL).await,
            Ok(Phase::Lost) => return "the sandbox's node was lost; connect again after the failover",
            Ok(Phase::Pending | Phase::Starting | Phase::Resuming) => return UNKNOWN_CAUSE,
            Ok(_) => return "a running sandbox was not found: it was paused or has stopped",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_can_follow_only_complete_envelopes_of_an_open_stream() {
        let stream = b"\0\0\0\0\x02{}\0\0\0\0\x02{}\x02\0\0\0\x02{}";
        for length in 0..stream.len() {
            assert_eq!(complete_bytes(&stream[..length]), Some(length / 7 * 7));
        }
        assert_eq!(complete_bytes(stream), None);
        assert_eq!(complete_bytes(b"\0\x01\0\0\0"), None);
    }
}
