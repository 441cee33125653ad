//! The only place that maps errors of the REST API to status codes and bodies.

use std::time::{SystemTime, UNIX_EPOCH};

use atoll_api::ids::RequestId;
use atoll_api_rest::{ErrorBody, ErrorSource, ForkError, Health, Timestamp};
use atoll_mesh::dial::DirectoryError;
use atoll_ops::OpError;
use axum::Json;
use axum::response::{IntoResponse, Response};
use http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderValue, Method, StatusCode, Uri};

use super::unsupported;
use crate::adapter::ErrorMessage;

/// The default `Retry-After` value. It is longer than most leader elections.
const RETRY_AFTER_S: u32 = 1;
/// The `Retry-After` value when no node has capacity, which frees up only as sandboxes stop.
const NO_CAPACITY_RETRY_AFTER_S: u32 = 5;

/// Why a request failed. The variants say who must act.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ApiError {
    /// The client must change its request.
    #[error("{0}")]
    Invalid(String),
    /// The client asks for a feature that does not exist yet.
    #[error("{0} is not supported yet")]
    Unsupported(String),
    #[error("{0}")]
    Unauthorized(&'static str),
    #[error("{0}")]
    Forbidden(&'static str),
    #[error("this requires the permission {0}, which your API key or your roles lack")]
    MissingPermission(String),
    #[error("{0}")]
    NotFound(String),
    #[error(
        "{method} {path} is not served by this version of Atoll; see /api/openapi.json for the supported routes"
    )]
    NoSuchPath { method: Method, path: String },
    #[error("{method} is not served at {path}; see /api/openapi.json for the supported routes")]
    NoSuchMethod { method: Method, path: String },
    #[error("{method} {path} is not served by Atoll: {hint}")]
    NotImplemented { method: Method, path: String, hint: &'static str },
    /// An error with a specific code that v2 clients match on.
    #[error("{message}")]
    Coded { status: StatusCode, code: &'static str, message: String },
    #[error("more than {limit} requests in a minute ({kind}): try again in {retry_after_s} s")]
    RateLimited { kind: &'static str, limit: u32, retry_after_s: u32 },
    #[error("the body is larger than {bytes_max} bytes")]
    BodyTooLarge { bytes_max: usize },
    #[error("the body did not arrive in time")]
    BodyTooSlow,
    #[error("{0}")]
    Op(#[from] OpError),
    /// A dependency of the request is temporarily unavailable.
    #[error("try again: {0}")]
    Unavailable(String),
    #[error("no response within {0} s")]
    TimedOut(u64),
    /// An internal error. The message is logged but not returned to the client.
    #[error("internal error: {0}")]
    Bug(String),
}

struct ErrorMapping {
    status: StatusCode,
    code: &'static str,
    retry_after_s: Option<u32>,
}

impl ApiError {
    fn mapping(&self) -> ErrorMapping {
        let no_retry = |status, code| ErrorMapping { status, code, retry_after_s: None };
        let retry_later = |code, retry_after_s| ErrorMapping {
            status: StatusCode::SERVICE_UNAVAILABLE,
            code,
            retry_after_s: Some(retry_after_s),
        };
        match self {
            ApiError::Invalid(_) | ApiError::Op(OpError::BadRequest(_)) => {
                no_retry(StatusCode::BAD_REQUEST, "BAD_REQUEST")
            }
            ApiError::Unsupported(_) => no_retry(StatusCode::BAD_REQUEST, "NOT_SUPPORTED"),
            ApiError::Unauthorized(_) => no_retry(StatusCode::UNAUTHORIZED, "UNAUTHORIZED"),
            ApiError::Forbidden(_) | ApiError::MissingPermission(_) | ApiError::Op(OpError::Forbidden(_)) => {
                no_retry(StatusCode::FORBIDDEN, "FORBIDDEN")
            }
            ApiError::NotFound(_) | ApiError::Op(OpError::NotFound(_)) => {
                no_retry(StatusCode::NOT_FOUND, "NOT_FOUND")
            }
            ApiError::NoSuchPath { .. } => no_retry(StatusCode::NOT_FOUND, "NOT_SERVED"),
            ApiError::NoSuchMethod { .. } => no_retry(StatusCode::METHOD_NOT_ALLOWED, "METHOD_NOT_ALLOWED"),
            ApiError::NotImplemented { .. } => no_retry(StatusCode::NOT_IMPLEMENTED, "NOT_IMPLEMENTED"),
            ApiError::Coded { status, code, .. } => no_retry(*status, code),
            ApiError::RateLimited { retry_after_s, .. } => ErrorMapping {
                status: StatusCode::TOO_MANY_REQUESTS,
                code: "RATE_LIMITED",
                retry_after_s: Some(*retry_after_s),
            },
            ApiError::BodyTooLarge { .. } => no_retry(StatusCode::PAYLOAD_TOO_LARGE, "PAYLOAD_TOO_LARGE"),
            ApiError::BodyTooSlow => no_retry(StatusCode::REQUEST_TIMEOUT, "REQUEST_TIMEOUT"),
            ApiError::Op(OpError::Conflict(_)) => no_retry(StatusCode::CONFLICT, "CONFLICT"),
            ApiError::Op(OpError::NoCapacity(_)) => retry_later("NO_ROOM", NO_CAPACITY_RETRY_AFTER_S),
            ApiError::Op(OpError::Unavailable { retry_after_s, .. }) => {
                retry_later("UNAVAILABLE", (*retry_after_s).max(1))
            }
            ApiError::Unavailable(_) => retry_later("UNAVAILABLE", RETRY_AFTER_S),
            ApiError::TimedOut(_) | ApiError::Op(OpError::TimedOut(_)) => {
                no_retry(StatusCode::GATEWAY_TIMEOUT, "TIMEOUT")
            }
            ApiError::Bug(_) | ApiError::Op(OpError::Internal(_)) => {
                no_retry(StatusCode::INTERNAL_SERVER_ERROR, "INTERNAL")
            }
        }
    }

    /// Returns the message for the client. Details of internal errors are only logged.
    pub fn public_message(&self) -> String {
        match self {
            ApiError::Bug(_) | ApiError::Op(OpError::Internal(_)) => {
                "internal error; search the node's log for this request's X-Request-Id".to_owned()
            }
            other => other.to_string(),
        }
    }
}

impl From<ApiError> for ForkError {
    fn from(error: ApiError) -> ForkError {
        let ErrorMapping { status, code, .. } = error.mapping();
        ForkError { status_code: status.as_u16(), code: code.to_owned(), message: error.public_message() }
    }
}

impl From<DirectoryError> for ApiError {
    /// Maps a failed credential lookup.
    fn from(error: DirectoryError) -> Self {
        match error {
            DirectoryError::NotFound => ApiError::Unauthorized("the API key is not known"),
            DirectoryError::Refused(message) => {
                ApiError::Coded { status: StatusCode::UNAUTHORIZED, code: "UNAUTHORIZED", message }
            }
            DirectoryError::Forbidden(message) => ApiError::Op(OpError::Forbidden(message)),
            DirectoryError::Unreachable(region) => {
                ApiError::Unavailable(format!("region unreachable: {region}"))
            }
        }
    }
}

impl IntoResponse for ApiError {
    /// The body is written by [`finish`], which knows the path.
    fn into_response(self) -> Response {
        let ErrorMapping { status, retry_after_s, .. } = self.mapping();
        let mut response = status.into_response();
        if let Some(seconds) = retry_after_s {
            response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
        }
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        response.extensions_mut().insert(self);
        response
    }
}

/// Adds the body of an error response, and logs the error.
pub(crate) fn finish(response: Response, path: &str, request_id: &RequestId) -> Response {
    let (mut parts, body) = response.into_parts();
    let Some(error) = parts.extensions.remove::<ApiError>() else {
        return Response::from_parts(parts, body);
    };
    let ErrorMapping { status, code, .. } = error.mapping();
    if status == StatusCode::INTERNAL_SERVER_ERROR {
        tracing::error!(%request_id, path, %error, "request failed");
    } else if status.is_server_error() {
        tracing::warn!(%request_id, path, %error, "request failed");
    } else {
        tracing::debug!(%request_id, path, %error, "request refused");
    }
    let body = ErrorBody {
        path: path.to_owned(),
        timestamp: Timestamp(now_ms()),
        status_code: status.as_u16(),
        error: status.canonical_reason().unwrap_or("Error").to_owned(),
        message: error.public_message(),
        code: code.to_owned(),
        cause: match error {
            ApiError::Op(OpError::Unavailable { cause, .. }) => cause,
            _ => None,
        },
        source: ErrorSource::DaytonaApi,
    };
    parts.headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    parts.extensions.insert(ErrorMessage(body.message.clone()));
    // The existing length describes the body that is being replaced.
    parts.headers.remove(http::header::CONTENT_LENGTH);
    (parts, Json(body)).into_response()
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}

pub(crate) async fn no_such_path(method: Method, uri: axum::extract::OriginalUri) -> ApiError {
    not_served(method, truncated_path(&uri), |method, path| ApiError::NoSuchPath { method, path })
}

pub(crate) async fn no_such_method(method: Method, uri: axum::extract::OriginalUri) -> ApiError {
    not_served(method, truncated_path(&uri), |method, path| ApiError::NoSuchMethod { method, path })
}

fn not_served(method: Method, path: String, fallback: impl FnOnce(Method, String) -> ApiError) -> ApiError {
    let is_api_method = matches!(
        method,
        Method::GET | Method::HEAD | Method::POST | Method::PUT | Method::PATCH | Method::DELETE
    );
    match unsupported::hint_for(&path).filter(|_| is_api_method) {
        Some(hint) => ApiError::NotImplemented { method, path, hint },
        None => fallback(method, path),
    }
}

/// Returns the readiness failure. Unlike other errors, its body is a [`Health`] that lists the failed
/// components.
pub(crate) fn not_ready(health: Health) -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, Json(health)).into_response()
}

/// Returns the path, truncated for logs and error messages.
pub(crate) fn truncated_path(uri: &Uri) -> String {
    const PATH_CHARS_MAX: usize = 512;
    uri.path().chars().take(PATH_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_map_to_status_and_retry_after() {
        let op = ApiError::Op;
        let text = || "x".to_owned();
        for (error, status, retry_after) in [
            (ApiError::Invalid(text()), 400, None),
            (ApiError::Unsupported(text()), 400, None),
            (ApiError::Unauthorized("x"), 401, None),
            (ApiError::Forbidden("x"), 403, None),
            (ApiError::NotFound(text()), 404, None),
            (ApiError::NoSuchPath { method: Method::GET, path: text() }, 404, None),
            (ApiError::NoSuchMethod { method: Method::GET, path: text() }, 405, None),
            (ApiError::BodyTooLarge { bytes_max: 1 }, 413, None),
            (ApiError::BodyTooSlow, 408, None),
            (ApiError::RateLimited { kind: "x", limit: 1, retry_after_s: 7 }, 429, Some("7")),
            (ApiError::Unavailable(text()), 503, Some("1")),
            (ApiError::TimedOut(1), 504, None),
            (ApiError::Bug(text()), 500, None),
            (op(OpError::BadRequest(text())), 400, None),
            (op(OpError::Forbidden(text())), 403, None),
            (op(OpError::NotFound(text())), 404, None),
            (op(OpError::Conflict(text())), 409, None),
            (op(OpError::NoCapacity(text())), 503, Some("5")),
            (op(OpError::unavailable(text(), 3)), 503, Some("3")),
            (op(OpError::unavailable(text(), 0)), 503, Some("1")),
            (op(OpError::TimedOut(text())), 504, None),
            (op(OpError::Internal(text())), 500, None),
            (DirectoryError::NotFound.into(), 401, None),
            (DirectoryError::Unreachable(text()).into(), 503, Some("1")),
        ] {
            let case = format!("{error:?}");
            let response = error.into_response();
            assert_eq!(response.status(), status, "{case}");
            assert_eq!(
                response.headers().get(RETRY_AFTER).map(|v| v.to_str().unwrap()),
                retry_after,
                "{case}"
            );
        }
    }

    #[test]
    fn internal_error_details_are_hidden() {
        for error in [ApiError::Bug("secret".into()), ApiError::Op(OpError::Internal("secret".into()))] {
            assert!(!error.public_message().contains("secret"));
        }
    }
}
