//! Sends one webhook request and classifies the response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use atoll_api::webhooks::MessageId;
use atoll_common::clock::now_ms;
use atoll_consensus::state::outbox::Attempt;
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use reqwest::{Client, Response, StatusCode};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

use super::reach::Reach;
use super::signature::{SigningKey, signature};

/// Covers the whole request, including the response body.
const ANSWERED_WITHIN: Duration = Duration::from_secs(15);
const CONNECTED_WITHIN: Duration = Duration::from_secs(5);
/// A longer response body is not drained, so its connection cannot be reused.
const ANSWER_BYTES_MAX: usize = 4 * 1024;
/// Errors are truncated because they are stored in the replicated state.
const ERROR_CHARS_MAX: usize = 200;

pub struct Sender {
    reach: Arc<Reach>,
    http: Client,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Verdict {
    Accepted,
    /// The endpoint returned 410 and wants no further deliveries.
    Gone,
    /// The attempt failed. `retry_after_ms` comes from the `Retry-After` header, if present.
    Failed {
        wait_ms: Option<u64>,
    },
}

impl Sender {
    pub fn new(reach: Arc<Reach>) -> Result<Sender> {
        let http = reach
            .client()
            .connect_timeout(CONNECTED_WITHIN)
            .timeout(ANSWERED_WITHIN)
            .build()
            .context("set up TLS")?;
        Ok(Sender { reach, http })
    }

    pub async fn send(
        &self,
        url: &str,
        message_id: MessageId,
        body: &Value,
        keys: &[SigningKey],
    ) -> (Attempt, Verdict) {
        let (at_ms, begun) = (now_ms(), Instant::now());
        let answer = self.post(url, message_id, body, keys, at_ms / 1_000).await;
        let (status, verdict, error) = match answer {
            Ok(response) => {
                let (status, wait_ms) = (response.status(), asked_wait(&response, at_ms));
                read(response).await;
                let verdict = match status {
                    status if status.is_success() => Verdict::Accepted,
                    StatusCode::GONE => Verdict::Gone,
                    _ => Verdict::Failed { wait_ms },
                };
                let error = (verdict != Verdict::Accepted).then(|| format!("the endpoint returned {status}"));
                (Some(status.as_u16()), verdict, error)
            }
            Err(error) => (None, Verdict::Failed { wait_ms: None }, Some(error)),
        };
        let took_ms = begun.elapsed().as_millis() as u64;
        let error = error.map(|error| error.chars().take(ERROR_CHARS_MAX).collect());
        (Attempt { at_ms, took_ms, status, error }, verdict)
    }

    async fn post(
        &self,
        url: &str,
        message_id: MessageId,
        body: &Value,
        keys: &[SigningKey],
        at_s: u64,
    ) -> Result<Response, String> {
        if keys.is_empty() {
            return Err("the signing secret cannot be read: rotate it".to_owned());
        }
        let (url, message_id, body) = (self.reach.url(url)?, message_id.to_string(), body.to_string());
        let request = self
            .http
            .post(url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, concat!("atoll/", env!("CARGO_PKG_VERSION")))
            .header("webhook-id", &message_id)
            .header("webhook-timestamp", at_s)
            .header("webhook-signature", signature(keys, &message_id, at_s, &body));
        request.body(body).send().await.map_err(|error| innermost(&error))
    }
}

/// Drains a small response body so that the connection can be reused.
async fn read(mut response: Response) {
    let mut bytes = 0;
    while let Ok(Some(part)) = response.chunk().await {
        bytes += part.len();
        if bytes > ANSWER_BYTES_MAX {
            return;
        }
    }
}

/// Parses `Retry-After`, which is a number of seconds or a date, into a delay in milliseconds.
fn asked_wait(response: &Response, now_ms: u64) -> Option<u64> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(seconds.saturating_mul(1_000));
    }
    let at = OffsetDateTime::parse(&text.replace("GMT", "+0000"), &Rfc2822).ok()?;
    let at_ms = u64::try_from(at.unix_timestamp()).ok()?.saturating_mul(1_000);
    Some(at_ms.saturating_sub(now_ms))
}

/// Returns the innermost error message. The outer errors only repeat the URL.
fn innermost(error: &reqwest::Error) -> String {
    if error.is_timeout() {
        return format!("no response within {} s", ANSWERED_WITHIN.as_secs());
    }
    let mut cause: &dyn std::error::Error = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

#[cfg(test)]
mod tests;
