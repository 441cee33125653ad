//! Streams a JSON object with very long strings, encoding them while they are sent so that they are not held
//! in memory twice.

use std::io;

use axum::body::Body;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use serde::Serialize;

use crate::utf8::Decoder;

/// Bodies up to this size are buffered and sent with a `Content-Length`.
const BUFFERED_BYTES_MAX: usize = 256 * 1024;

pub struct JsonStream {
    parts: Vec<BoxStream<'static, io::Result<Vec<u8>>>>,
}

impl JsonStream {
    /// Starts an empty object.
    pub fn new() -> JsonStream {
        JsonStream { parts: Vec::new() }
    }

    pub fn field(mut self, name: &str, value: &impl Serialize) -> JsonStream {
        let mut text = self.key(name);
        text += &serde_json::to_string(value).expect("the value is serializable");
        self.parts.push(stream::once(async { Ok(text.into_bytes()) }).boxed());
        self
    }

    /// Adds a streamed string field. Invalid UTF-8 becomes U+FFFD.
    pub fn text(
        mut self,
        name: &str,
        chunks: impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static,
    ) -> JsonStream {
        let prefix = self.key(name) + "\"";
        self.parts.push(stream::once(async { Ok(prefix.into_bytes()) }).boxed());
        self.parts.push(decoded(chunks).map(|text| Ok(escaped(&text?))).boxed());
        self.parts.push(stream::once(async { Ok(b"\"".to_vec()) }).boxed());
        self
    }

    fn key(&self, name: &str) -> String {
        let separator = if self.parts.is_empty() { '{' } else { ',' };
        format!("{separator}\"{name}\":")
    }

    pub async fn into_response(mut self) -> Response {
        let end = if self.parts.is_empty() { "{}" } else { "}" };
        self.parts.push(stream::once(async { Ok(end.as_bytes().to_vec()) }).boxed());
        let body = body(stream::iter(self.parts).flatten()).await;
        ([(CONTENT_TYPE, "application/json")], body).into_response()
    }
}

/// Streams a plain-text response in the same way.
pub async fn plain_text(chunks: impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static) -> Response {
    let body = body(decoded(chunks).map(|text| text.map(String::into_bytes))).await;
    ([(CONTENT_TYPE, "text/plain; charset=utf-8")], body).into_response()
}

async fn body(chunks: impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static) -> Body {
    let mut chunks = chunks.boxed();
    let mut buffered = Vec::new();
    while buffered.len() <= BUFFERED_BYTES_MAX {
        match chunks.next().await {
            None => return Body::from(buffered),
            Some(Ok(chunk)) => buffered.extend_from_slice(&chunk),
            // The error aborts the connection, which tells the client that the body is incomplete.
            Some(Err(error)) => {
                return Body::from_stream(stream::iter([Ok(buffered), Err(error)]).map(bytes));
            }
        }
    }
    Body::from_stream(stream::iter([Ok(buffered)]).chain(chunks).map(bytes))
}

fn bytes(chunk: io::Result<Vec<u8>>) -> io::Result<Bytes> {
    chunk.map(Bytes::from)
}

fn decoded(
    chunks: impl Stream<Item = io::Result<Vec<u8>>> + Send + 'static,
) -> impl Stream<Item = io::Result<String>> + Send + 'static {
    let eof = stream::once(async { None });
    chunks.map(Some).chain(eof).scan(Decoder::default(), |decoder, chunk| {
        let text = match chunk {
            Some(chunk) => chunk.map(|bytes| decoder.decode(&bytes)),
            None => Ok(decoder.finish()),
        };
        std::future::ready(Some(text))
    })
}

/// Escapes text for a JSON string, without the surrounding quotes.
fn escaped(text: &str) -> Vec<u8> {
    let mut quoted = serde_json::to_vec(text).expect("a string is serializable");
    quoted.pop();
    quoted.remove(0);
    quoted
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    async fn read(response: Response) -> Value {
        let bytes = axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap();
        serde_json::from_slice(&bytes).unwrap()
    }

    #[tokio::test]
    async fn streamed_object_is_valid_json() {
        for (length, has_length) in [(3, true), (1_000_000, false)] {
            let text = "a\"\n\u{1}ä€".repeat(length);
            let chunks: Vec<_> = text.as_bytes().chunks(1000).map(|chunk| Ok(chunk.to_vec())).collect();

            let json = JsonStream::new()
                .field("code", &7)
                .text("text", stream::iter(chunks))
                .text("none", stream::iter([]));
            let response = json.into_response().await;

            let size = http_body_size(&response);
            assert_eq!(size.is_some(), has_length);
            assert!(read(response).await == json!({ "code": 7, "text": text, "none": "" }));
        }
        assert_eq!(read(JsonStream::new().into_response().await).await, json!({}));
    }

    fn http_body_size(response: &Response) -> Option<u64> {
        hyper::body::Body::size_hint(response.body()).exact()
    }

    #[tokio::test]
    async fn stream_error_aborts_the_body() {
        let chunks = [Ok(b"begin".to_vec()), Err(io::Error::other("disk"))];

        let response = JsonStream::new().text("text", stream::iter(chunks)).into_response().await;

        assert!(axum::body::to_bytes(response.into_body(), usize::MAX).await.is_err());
    }
}
