//! Sends one webhook request and classifies the response.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use atoll_api::webhooks::MessageId;
use atoll_common::clock::now_ms;
use atoll_consensus::state::outbox::Attempt;
use atoll_outbound::{GuardedClient, root_cause};
use reqwest::header::{CONTENT_TYPE, RETRY_AFTER, USER_AGENT};
use reqwest::{Response, StatusCode};
use serde_json::Value;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc2822;

use super::destination_policy::DestinationPolicy;
use super::signature::{SigningKey, signature};

/// Covers the whole request, including the response body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// A longer response body is not drained, so its connection cannot be reused.
const MAX_RESPONSE_BYTES: usize = 4 * 1024;
/// Errors are truncated because they are stored in the replicated state.
const MAX_ERROR_CHARS: usize = 200;

pub struct Sender {
    policy: Arc<DestinationPolicy>,
    http: GuardedClient,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SendOutcome {
    Accepted,
    /// The endpoint returned 410 and wants no further deliveries.
    Gone,
    /// The attempt failed. `retry_after_ms` comes from the `Retry-After` header, if present.
    Failed {
        retry_after_ms: Option<u64>,
    },
}

impl Sender {
    pub fn new(policy: Arc<DestinationPolicy>) -> Result<Sender> {
        let http = GuardedClient::new(policy.clone(), |http| {
            http.connect_timeout(CONNECT_TIMEOUT).timeout(REQUEST_TIMEOUT)
        })
        .context("set up TLS")?;
        Ok(Sender { policy, http })
    }

    pub async fn send(
        &self,
        url: &str,
        message_id: MessageId,
        body: &Value,
        keys: &[SigningKey],
    ) -> (Attempt, SendOutcome) {
        let (at_ms, started) = (now_ms(), Instant::now());
        let result = self.post(url, message_id, body, keys, at_ms / 1_000).await;
        let (status, outcome, error) = match result {
            Ok(response) => {
                let (status, retry_after_ms) = (response.status(), parse_retry_after(&response, at_ms));
                drain_body(response).await;
                let outcome = match status {
                    status if status.is_success() => SendOutcome::Accepted,
                    StatusCode::GONE => SendOutcome::Gone,
                    _ => SendOutcome::Failed { retry_after_ms },
                };
                let error =
                    (outcome != SendOutcome::Accepted).then(|| format!("the endpoint returned {status}"));
                (Some(status.as_u16()), outcome, error)
            }
            Err(error) => (None, SendOutcome::Failed { retry_after_ms: None }, Some(error)),
        };
        let took_ms = started.elapsed().as_millis() as u64;
        let error = error.map(|error| error.chars().take(MAX_ERROR_CHARS).collect());
        (Attempt { at_ms, took_ms, status, error }, outcome)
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
        let (url, message_id, body) =
            (self.policy.validate_url(url)?, message_id.to_string(), body.to_string());
        let request = self
            .http
            .client_for(&url)
            .await?
            .post(url)
            .header(CONTENT_TYPE, "application/json")
            .header(USER_AGENT, concat!("atoll/", env!("CARGO_PKG_VERSION")))
            .header("webhook-id", &message_id)
            .header("webhook-timestamp", at_s)
            .header("webhook-signature", signature(keys, &message_id, at_s, &body));
        request.body(body).send().await.map_err(|error| match error.is_timeout() {
            true => format!("no response within {} s", REQUEST_TIMEOUT.as_secs()),
            false => root_cause(&error),
        })
    }
}

/// Drains a small response body so that the connection can be reused.
async fn drain_body(mut response: Response) {
    let mut bytes = 0;
    while let Ok(Some(chunk)) = response.chunk().await {
        bytes += chunk.len();
        if bytes > MAX_RESPONSE_BYTES {
            return;
        }
    }
}

/// Parses `Retry-After`, which is a number of seconds or a date, into a delay in milliseconds.
fn parse_retry_after(response: &Response, now_ms: u64) -> Option<u64> {
    let text = response.headers().get(RETRY_AFTER)?.to_str().ok()?.trim();
    if let Ok(seconds) = text.parse::<u64>() {
        return Some(seconds.saturating_mul(1_000));
    }
    let at = OffsetDateTime::parse(&text.replace("GMT", "+0000"), &Rfc2822).ok()?;
    let at_ms = u64::try_from(at.unix_timestamp()).ok()?.saturating_mul(1_000);
    Some(at_ms.saturating_sub(now_ms))
}

#[cfg(test)]
mod tests;
