//! Gzipped static files embedded by the build script.

use std::io::Read;

use axum::response::{IntoResponse, Response};
use flate2::read::GzDecoder;
use http::{HeaderMap, HeaderValue, StatusCode, header};

pub struct File {
    /// The path relative to the route prefix.
    pub path: &'static str,
    pub media_type: &'static str,
    pub gzipped: &'static [u8],
}

impl File {
    pub fn decompress(&self) -> std::io::Result<Vec<u8>> {
        let mut plain = Vec::new();
        GzDecoder::new(self.gzipped).read_to_end(&mut plain)?;
        Ok(plain)
    }

    /// Builds the response, decompressing the file if the client does not accept gzip. `policy` is the
    /// Content Security Policy.
    pub fn respond(
        &self,
        request_headers: &HeaderMap,
        cache_control: &'static str,
        policy: HeaderValue,
    ) -> Response {
        let accepted =
            request_headers.get_all(header::ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
        let accepts_gzip =
            accepted.flat_map(|value| value.split(',')).any(|coding| coding.trim().starts_with("gzip"));
        let mut response = if accepts_gzip {
            ([(header::CONTENT_ENCODING, "gzip")], self.gzipped).into_response()
        } else {
            match self.decompress() {
                Ok(plain) => plain.into_response(),
                Err(_) => StatusCode::INTERNAL_SERVER_ERROR.into_response(),
            }
        };
        let headers = response.headers_mut();
        for (name, value) in [
            (header::CONTENT_TYPE, self.media_type),
            (header::CACHE_CONTROL, cache_control),
            (header::VARY, "Accept-Encoding"),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "no-referrer"),
        ] {
            headers.insert(name, HeaderValue::from_static(value));
        }
        headers.insert(header::CONTENT_SECURITY_POLICY, policy);
        response
    }
}
