//! Streaming calls of the Connect protocol, with the JSON codec. Unary calls are ordinary JSON requests.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::{Body, BodyDataStream};
use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use axum::http::{HeaderMap, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::Reply;
use super::envelope::{self, Decoder, Kind};
use super::errors::connect_error;
use crate::http::errors::ApiError;

const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(30);
/// The default and longest interval between messages, in seconds.
const KEEPALIVE_SECONDS_MAX: u64 = 50;
/// The protocol allows ten digits.
const TIMEOUT_MS_MAX: u64 = 9_999_999_999;

/// The messages of a streaming request.
pub struct Messages {
    chunks: BodyDataStream,
    decoder: Decoder,
}

impl Messages {
    pub fn new(body: Body) -> Messages {
        Messages { chunks: body.into_data_stream(), decoder: Decoder::default() }
    }

    /// Reads the request of a server-streaming call. This consumes the whole body, so that the connection can
    /// be reused.
    pub async fn single<T: DeserializeOwned>(body: Body) -> Reply<T> {
        let mut messages = Messages::new(body);
        let read = async { Ok::<_, ApiError>((messages.next_bytes().await?, messages.next_bytes().await?)) };
        let read = timeout(FIRST_MESSAGE_TIMEOUT, read).await;
        match read.map_err(|_| ApiError::request_timeout("timed out waiting for the request message"))?? {
            (Some(message), None) => parse(&message),
            _ => Err(ApiError::invalid_body("this method takes exactly one message")),
        }
    }

    pub async fn next<T: DeserializeOwned>(&mut self) -> Reply<Option<T>> {
        self.next_bytes().await?.as_deref().map(parse).transpose()
    }

    async fn next_bytes(&mut self) -> Reply<Option<Bytes>> {
        loop {
            if let Some(message) = self.decoder.pop()? {
                return Ok(Some(message));
            }
            let Some(chunk) = self.chunks.next().await else {
                self.decoder.finish()?;
                return Ok(None);
            };
            self.decoder.push(&chunk.map_err(|_| envelope::DecodeError::Truncated)?);
        }
    }
}

fn parse<T: DeserializeOwned>(message: &[u8]) -> Reply<T> {
    serde_json::from_slice(message)
        .map_err(|error| ApiError::invalid_body(format!("invalid JSON message: {error}")))
}

/// The end of a call's `Connect-Timeout-Ms`, if it has one.
#[derive(Clone, Copy)]
pub struct Deadline(Option<Instant>);

impl Deadline {
    pub async fn expired(self) {
        match self.0 {
            Some(at) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}

/// The timing that a client requests for a response stream.
#[derive(Clone, Copy)]
pub struct StreamOptions {
    pub deadline: Deadline,
    keepalive_interval: Duration,
}

impl<S: Sync> FromRequestParts<S> for StreamOptions {
    type Rejection = ApiError;

    async fn from_request_parts(parts: &mut Parts, _: &S) -> Reply<StreamOptions> {
        let timeout = positive_header(&parts.headers, "connect-timeout-ms")?;
        let seconds = positive_header(&parts.headers, "keepalive-ping-interval")?.unwrap_or(u64::MAX);
        Ok(StreamOptions {
            deadline: Deadline(
                timeout.map(|ms| Instant::now() + Duration::from_millis(ms.min(TIMEOUT_MS_MAX))),
            ),
            keepalive_interval: Duration::from_secs(seconds.min(KEEPALIVE_SECONDS_MAX)),
        })
    }
}

/// Parses a numeric header, in which 0 means "not set".
fn positive_header(headers: &HeaderMap, name: &str) -> Reply<Option<u64>> {
    let Some(value) = headers.get(name) else { return Ok(None) };
    let number = value.to_str().ok().and_then(|text| text.parse::<u64>().ok());
    let number =
        number.ok_or_else(|| ApiError::bad_request(format!("{name} must be a non-negative integer")))?;
    Ok((number > 0).then_some(number))
}

impl StreamOptions {
    /// Sends `start`, and then `messages` until they end or fail or the deadline expires.
    pub fn respond(
        self,
        start: Bytes,
        keepalive: Bytes,
        messages: BoxStream<'static, Reply<Bytes>>,
    ) -> Response {
        let rest = stream::unfold(Some((messages, keepalive)), move |state| async move {
            let (mut messages, keepalive) = state?;
            let next = tokio::select! {
                biased;
                () = self.deadline.expired() => Some(Err(ApiError::request_timeout("the call's timeout expired"))),
                next = messages.next() => next,
                () = sleep(self.keepalive_interval) => Some(Ok(keepalive.clone())),
            };
            Some(match next {
                Some(Ok(message)) => (message, Some((messages, keepalive))),
                Some(Err(error)) => (end_stream(Some(&error)), None),
                None => (end_stream(None), None),
            })
        });
        response(Body::from_stream(stream::iter([start]).chain(rest).map(Ok::<_, Infallible>)))
    }
}

pub fn message(value: &Value) -> Bytes {
    envelope::encode(Kind::Message, value.to_string().as_bytes())
}

pub fn end_stream(error: Option<&ApiError>) -> Bytes {
    let end = error.map_or_else(|| json!({}), |error| json!({ "error": connect_error(error) }));
    envelope::encode(Kind::EndStream, end.to_string().as_bytes())
}

pub fn response(envelopes: Body) -> Response {
    ([(header::CONTENT_TYPE, "application/connect+json")], envelopes).into_response()
}
