//! Optimistic concurrency control with `ETag` and `If-Match`.

use atoll_api::tokens::TokenHash;
use atoll_ops::OpError;
use http::header::IF_MATCH;
use http::{HeaderMap, HeaderValue, StatusCode};

use crate::common::errors::ApiError;

/// Derives a revision from a hash of the content. Collisions are possible but unlikely.
pub(super) fn revision(content: &impl std::fmt::Debug) -> u32 {
    const DIGITS: usize = 7;
    let hash = TokenHash::of(&format!("{content:?}")).to_hex();
    u32::from_str_radix(&hash[..DIGITS], 16).unwrap_or_default() + 1
}

pub(super) fn etag(revision: u32) -> HeaderValue {
    HeaderValue::from_str(&format!("\"{revision}\"")).expect("digits in quotes")
}

/// An `If-Match` header that matched when the resource was read. The write repeats the comparison atomically.
pub(super) struct Precondition {
    is_wildcard: bool,
    stale_code: &'static str,
}

impl Precondition {
    /// Fails unless `If-Match` matches the current revision.
    pub(super) fn check(
        headers: &HeaderMap,
        revision: u32,
        stale_code: &'static str,
    ) -> Result<Precondition, ApiError> {
        match headers.get(IF_MATCH) {
            None => Err(ApiError::Coded {
                status: StatusCode::PRECONDITION_REQUIRED,
                code: "IF_MATCH_REQUIRED",
                message: "If-Match is required; send the ETag from your last read".to_owned(),
            }),
            Some(seen) if *seen == etag(revision) || seen == "*" => {
                Ok(Precondition { is_wildcard: seen == "*", stale_code })
            }
            Some(_) => Err(stale(stale_code)),
        }
    }

    /// Returns the value that the write must still find, or `None` for `If-Match: *`.
    pub(super) fn expected<T>(&self, current: T) -> Option<T> {
        (!self.is_wildcard).then_some(current)
    }

    /// Reports a conflict during the write as a failed precondition.
    pub(super) fn map_conflict(&self, error: ApiError) -> ApiError {
        match error {
            ApiError::Op(OpError::Conflict(_)) if !self.is_wildcard => stale(self.stale_code),
            error => error,
        }
    }
}

fn stale(code: &'static str) -> ApiError {
    ApiError::Coded {
        status: StatusCode::PRECONDITION_FAILED,
        code,
        message: "the resource was modified concurrently; read it again".to_owned(),
    }
}
