//! The `Idempotency-Key` header. A retried create request returns the sandbox from the first attempt.

use std::collections::BTreeMap;

use atoll_api::tokens::TokenHash;
use atoll_consensus::state::region::IdempotencyKey;
use atoll_ops::SandboxView;
use http::{HeaderMap, StatusCode};
use serde_json::Value;

use super::errors::ApiError;

const IDEMPOTENCY_KEY: &str = "idempotency-key";
const KEY_BYTES_MAX: usize = 512;
/// These fields only control how long the client waits, so they are excluded from the fingerprint.
const TIMEOUT_FIELDS: [&str; 2] = ["wait_seconds", "create_timeout_seconds"];

/// Returns the fingerprint that identifies retries of a create request, or `None` if the client sent no key.
pub fn fingerprint(headers: &HeaderMap, body: &Value) -> Result<Option<IdempotencyKey>, ApiError> {
    let Some(key) = headers.get(IDEMPOTENCY_KEY) else { return Ok(None) };
    let key = key.to_str().ok().filter(|key| (1..=KEY_BYTES_MAX).contains(&key.len()));
    let key = key.ok_or_else(|| {
        ApiError::Invalid(format!("Idempotency-Key must be 1 to {KEY_BYTES_MAX} visible ASCII characters"))
    })?;
    let mut body = body.clone();
    if let Some(fields) = body.as_object_mut() {
        fields.retain(|name, value| !TIMEOUT_FIELDS.contains(&name.as_str()) && !value.is_null());
    }
    Ok(Some(IdempotencyKey {
        key: TokenHash::of(key),
        content: TokenHash::of(&canonicalize(&body).to_string()),
    }))
}

/// Sorts object fields recursively, because clients serialize them in any order.
fn canonicalize(value: &Value) -> Value {
    match value {
        Value::Object(fields) => {
            let fields: BTreeMap<&String, Value> =
                fields.iter().map(|(name, value)| (name, canonicalize(value))).collect();
            Value::Array(
                fields
                    .into_iter()
                    .map(|(name, value)| Value::Array(vec![name.clone().into(), value]))
                    .collect(),
            )
        }
        Value::Array(items) => Value::Array(items.iter().map(canonicalize).collect()),
        other => other.clone(),
    }
}

/// Fails if the idempotency key was first used with a different request body.
pub fn check_key_reuse(view: &SandboxView, request: Option<IdempotencyKey>) -> Result<(), ApiError> {
    let content = |request: Option<IdempotencyKey>| request.map(|request| request.content);
    if request.is_none() || content(view.record.origin.request) == content(request) {
        return Ok(());
    }
    Err(ApiError::Coded {
        status: StatusCode::CONFLICT,
        code: "IDEMPOTENCY_KEY_REUSED",
        message: format!("sandbox {} was created with this key and other options", view.sandbox_id),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn fingerprint_ignores_field_order_nulls_and_timeouts() {
        let headers = HeaderMap::from_iter([(IDEMPOTENCY_KEY.parse().unwrap(), "name:a".parse().unwrap())]);
        let hash = |text: &str| fingerprint(&headers, &serde_json::from_str(text).unwrap()).unwrap().unwrap();

        let first = hash(r#"{"image": "a", "labels": {"x": "1", "y": "2"}, "wait_seconds": 60}"#);
        assert_eq!(
            first,
            hash(r#"{"labels": {"y": "2", "x": "1"}, "image": "a", "wait_seconds": 5, "user": null}"#)
        );
        assert_ne!(first, hash(r#"{"image": "a", "labels": {"x": "1"}}"#));
        assert_eq!(fingerprint(&HeaderMap::new(), &json!({})).unwrap(), None);
    }
}
