//! Renders an [`ApiError`] in the format that E2B's clients expect from each protocol.

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::{StatusCode, header};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use serde_json::{Value, json};

use super::connect;
use super::envelope::DecodeError;
use crate::http::errors::{ApiError, Verbatim};

#[derive(Clone, Copy)]
enum Protocol {
    Rest,
    Unary,
    Stream,
    Interpreter,
}

impl Protocol {
    fn of(request: &Request) -> Protocol {
        let path = request.uri().path();
        let content_type = request.headers().get(header::CONTENT_TYPE);
        if path.starts_with("/interpreter/") {
            Protocol::Interpreter
        } else if !path.starts_with("/envd/process.") && !path.starts_with("/envd/filesystem.") {
            Protocol::Rest
        } else if content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/connect+")) {
            Protocol::Stream
        } else {
            Protocol::Unary
        }
    }

    fn response(self, error: &ApiError) -> Response {
        match self {
            Protocol::Interpreter => (error.status(), error.to_string()).into_response(),
            Protocol::Unary => (connect_code(error).1, Json(connect_error(error))).into_response(),
            Protocol::Stream => connect::response(Body::from(connect::end_stream(Some(error)))),
            Protocol::Rest => {
                let status = match error.status() {
                    StatusCode::UNPROCESSABLE_ENTITY => StatusCode::INSUFFICIENT_STORAGE,
                    status => status,
                };
                (status, Json(json!({ "code": status.as_u16(), "message": error.to_string() })))
                    .into_response()
            }
        }
    }
}

pub async fn render(request: Request, next: Next) -> Response {
    let protocol = Protocol::of(&request);
    let mut response = next.run(request).await;
    if let Some(error) = response.extensions_mut().remove::<ApiError>() {
        response = protocol.response(&error);
    }
    response.extensions_mut().insert(Verbatim);
    response
}

pub fn connect_error(error: &ApiError) -> Value {
    json!({ "code": connect_code(error).0, "message": error.to_string() })
}

/// Returns the Connect error code, and the status that the protocol assigns to that code.
fn connect_code(error: &ApiError) -> (&'static str, StatusCode) {
    let status = error.status();
    match status {
        StatusCode::BAD_REQUEST => ("invalid_argument", status),
        StatusCode::UNAUTHORIZED => ("unauthenticated", status),
        StatusCode::FORBIDDEN => ("permission_denied", status),
        StatusCode::NOT_FOUND => ("not_found", status),
        StatusCode::CONFLICT => ("already_exists", status),
        StatusCode::GONE => ("failed_precondition", StatusCode::BAD_REQUEST),
        StatusCode::REQUEST_TIMEOUT => ("deadline_exceeded", StatusCode::GATEWAY_TIMEOUT),
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::UNPROCESSABLE_ENTITY | StatusCode::TOO_MANY_REQUESTS => {
            ("resource_exhausted", StatusCode::TOO_MANY_REQUESTS)
        }
        _ => ("internal", StatusCode::INTERNAL_SERVER_ERROR),
    }
}

impl From<DecodeError> for ApiError {
    fn from(error: DecodeError) -> ApiError {
        match error {
            DecodeError::TooLarge(_) => ApiError::too_large(error.to_string()),
            DecodeError::Flags(_) | DecodeError::Truncated => ApiError::invalid_body(error.to_string()),
        }
    }
}
