//! The error responses that the proxy generates itself.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Response, StatusCode};
use http_body_util::{BodyExt, Full};

use crate::body::AnyBody;

pub(crate) fn bad_gateway(message: &str) -> Response<AnyBody> {
    local_reply(StatusCode::BAD_GATEWAY, message)
}

pub(crate) fn local_reply(status: StatusCode, message: &str) -> Response<AnyBody> {
    let text = Bytes::from(format!("atoll: {message}\n"));
    let mut response = Response::new(Full::new(text).map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}
