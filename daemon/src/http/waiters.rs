//! Counts the clients that are waiting for a result.
//!
//! The node measures activity by traffic, and a silent command has none. The node therefore reads this count
//! before it stops or pauses an idle sandbox.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use axum::http::HeaderMap;
use axum::middleware::Next;
use axum::response::Response;

const SKIP_ACTIVITY_HEADER: &str = "x-daytona-skip-last-activity-update";

#[derive(Default)]
pub struct Waiters(Arc<()>);

/// Counts as a waiting client until it is dropped.
pub struct Waiter {
    _reference: Arc<()>,
}

impl Waiters {
    pub fn add(&self) -> Waiter {
        Waiter { _reference: self.0.clone() }
    }

    /// Returns `None` if the request asks not to count as activity.
    pub fn add_request(&self, headers: &HeaderMap) -> Option<Waiter> {
        let skips = headers
            .get(SKIP_ACTIVITY_HEADER)
            .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"true"));
        (!skips).then(|| self.add())
    }
}

/// Counts a request until its response starts or its client disconnects.
pub async fn track(State(waiters): State<Arc<Waiters>>, request: Request, next: Next) -> Response {
    let _waiter = waiters.add_request(request.headers());
    next.run(request).await
}

/// `GET /waiters`.
pub async fn count(State(waiters): State<Arc<Waiters>>) -> Json<usize> {
    Json(Arc::strong_count(&waiters.0) - 1)
}
