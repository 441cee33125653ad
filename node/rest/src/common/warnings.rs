//! Collects the warnings about a request, which the middleware sends as [headers](atoll_api::warning).

use atoll_api::warning;
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;

/// Keeps the headers below the 4 KiB that some proxies allow.
const WARNINGS_MAX: usize = 5;

#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<Vec<String>>);

impl Warnings {
    /// Ignores a repeated warning, because a handler may retry an operation.
    pub(crate) fn add(&self, text: String) {
        let mut all = self.0.lock();
        if all.len() < WARNINGS_MAX && !all.contains(&text) {
            // The Daytona and E2B SDKs do not show response headers.
            tracing::info!(warning = text, "the response has a warning");
            all.push(text);
        }
    }

    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) {
        for text in self.0.lock().iter() {
            let value = HeaderValue::try_from(warning::encode(text)).expect("a warning is printable ASCII");
            headers.append(warning::HEADER, value);
        }
    }
}
