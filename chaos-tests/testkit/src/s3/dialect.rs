//! The ways in which hosted S3 services differ from a generic server.

use hyper::body::Incoming;
use hyper::header::ACCEPT_ENCODING;
use hyper::{Method, Request, Response, StatusCode};
use s3s::service::SharedS3Service;
use s3s::{Body, S3Result};

pub const AMAZON_HOST: &str = "s3.us-east-1.amazonaws.com";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialect {
    Generic,
    /// Also serves virtual-hosted buckets under [`AMAZON_HOST`].
    Amazon,
    /// Rewrites `Accept-Encoding` before checking the signature, and rejects the `x-id` parameter.
    Google,
    /// Rejects `DeleteObjects`.
    Alibaba,
    /// Rejects uploads without a checksum, as a bucket with a default retention period does.
    ObjectLock,
}

fn bad_request(fields: &str) -> Response<Body> {
    let mut response = Response::new(Body::from(format!("<Error>{fields}</Error>")));
    *response.status_mut() = StatusCode::BAD_REQUEST;
    response
}

impl Dialect {
    pub(super) async fn serve(
        self,
        service: SharedS3Service,
        mut request: Request<Incoming>,
    ) -> S3Result<Response<Body>> {
        let query = request.uri().query().unwrap_or_default();
        let mut parameters = query.split('&').filter_map(|pair| pair.split('=').next());
        if parameters
            .any(|name| matches!((self, name), (Dialect::Google, "x-id") | (Dialect::Alibaba, "delete")))
        {
            return Ok(bad_request("<Code>InvalidArgument</Code>"));
        }
        let has_checksum = request.headers().keys().any(|name| name.as_str().starts_with("x-amz-checksum-"));
        if self == Dialect::ObjectLock && request.method() == Method::PUT && !has_checksum {
            let message = "Content-MD5 OR x-amz-checksum- HTTP header is required";
            return Ok(bad_request(&format!("<Code>InvalidRequest</Code><Message>{message}</Message>")));
        }
        if self == Dialect::Google
            && let Some(encoding) = request.headers_mut().get_mut(ACCEPT_ENCODING)
        {
            *encoding =
                [encoding.as_bytes(), b",gzip(gfe)"].concat().try_into().expect("a valid header value");
        }
        service.as_ref().call(request.map(Body::from)).await
    }
}
