//! E2B's HTTP conventions: the API key header, error bodies and pagination.

use std::collections::BTreeMap;

use atoll_api::tokens::ApiKey;
use atoll_rest::adapter::{ApiError, ErrorMessage, QueryParams, RequestTimeout};
use axum::Json;
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use http::header::{ACCESS_CONTROL_EXPOSE_HEADERS, AUTHORIZATION, CONTENT_LENGTH};
use http::{HeaderMap, HeaderValue, Method, StatusCode, Uri};
use serde_json::{Value, json};

use crate::first_start;

const NEXT_TOKEN: &str = "x-next-token";
pub(crate) const PAGE_SIZE_MAX: u32 = 100;

/// Converts the request's credential to the form that the shared middleware reads, and its errors to E2B's format.
pub(crate) async fn translate(mut request: Request, next: Next) -> Response {
    match authorization(request.headers()) {
        Some(value) => request.headers_mut().insert(AUTHORIZATION, value),
        None => request.headers_mut().remove(AUTHORIZATION),
    };
    if request.method() == Method::POST && matches!(request.uri().path(), "/sandboxes" | "/v2/sandboxes") {
        request.extensions_mut().insert(RequestTimeout(first_start::REQUEST_TIMEOUT));
    }
    let (mut parts, body) = next.run(request).await.into_parts();
    parts.headers.append(ACCESS_CONTROL_EXPOSE_HEADERS, HeaderValue::from_static(NEXT_TOKEN));
    let Some(ErrorMessage(message)) = parts.extensions.remove() else {
        return Response::from_parts(parts, body);
    };
    let message = match parts.status {
        StatusCode::UNAUTHORIZED => "the header X-API-Key must hold a valid Atoll API key; check E2B_API_KEY",
        _ => &message,
    };
    parts.headers.remove(CONTENT_LENGTH);
    let body = json!({ "code": parts.status.as_u16(), "message": message });
    (parts, Json(body)).into_response()
}

/// Accepts `e2b_` in place of `dtn_`, because some SDK releases reject keys with any other prefix.
fn authorization(headers: &HeaderMap) -> Option<HeaderValue> {
    let key: ApiKey = headers.get("x-api-key")?.to_str().ok()?.replacen("e2b_", "dtn_", 1).parse().ok()?;
    format!("Bearer {}", key.reveal()).parse().ok()
}

pub(crate) async fn unsupported(method: Method, uri: Uri) -> ApiError {
    let hint = "see /docs/from-e2b for the supported parts of E2B's API";
    ApiError::NotImplemented { method, path: uri.path().to_owned(), hint }
}

/// Returns an error that clients do not retry. They retry on 429, 502, 503 and 504, without an idempotency key.
pub(crate) fn permanent_failure(message: String) -> ApiError {
    ApiError::Coded { status: StatusCode::INTERNAL_SERVER_ERROR, code: "FAILED", message }
}

pub(crate) fn error_body(error: ApiError) -> Value {
    json!({ "message": error.public_message(), "code": error.into_response().status().as_u16() })
}

/// Fails if a field has a value other than null or an empty one.
pub(crate) fn reject_fields<'a>(
    fields: impl IntoIterator<Item = (&'a str, &'a Value)>,
) -> Result<(), ApiError> {
    let unset = [Value::Null, json!(""), json!([]), json!({})];
    match fields.into_iter().find(|(_, value)| !unset.contains(value)) {
        Some((name, _)) => Err(ApiError::Unsupported(format!("the field {name}"))),
        None => Ok(()),
    }
}

pub(crate) fn page_size(queries: &QueryParams) -> Result<u32, ApiError> {
    Ok(queries.number("limit", 1..=PAGE_SIZE_MAX.into())?.map_or(PAGE_SIZE_MAX, |limit| limit as u32))
}

pub(crate) fn page(items: Vec<Value>, next_token: Option<String>) -> Response {
    (next_token.map(|token| [(NEXT_TOKEN, token)]), Json(items)).into_response()
}

/// Returns the requested page of a complete list. A page's token is the key of its first item.
pub(crate) fn page_of(mut all: BTreeMap<String, Value>, queries: &QueryParams) -> Result<Response, ApiError> {
    let mut rest = all.split_off(queries.long_text("nextToken").unwrap_or_default()).into_iter();
    let items = rest.by_ref().take(page_size(queries)? as usize).map(|(_, item)| item).collect();
    Ok(page(items, rest.next().map(|(key, _)| key)))
}
