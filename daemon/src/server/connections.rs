//! Limits the number of authenticated connections. At the limit the oldest idle connection is closed, so idle
//! connections cannot lock out new clients.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use hyper::body::{Frame, SizeHint};
use tokio::task::AbortHandle;

const CONNECTIONS_MAX: usize = 1024;

#[derive(Default)]
pub struct ConnectionTable {
    oldest_first: VecDeque<Entry>,
}

struct Entry {
    connection: AbortHandle,
    activity: ActivityGuard,
}

/// A reference count held by the table entry, by the connection, and by each request until its response is
/// sent.
#[derive(Clone, Default)]
pub struct ActivityGuard(Arc<()>);

impl Entry {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.activity.0) <= 2
    }
}

impl ConnectionTable {
    /// Returns whether a new connection can be admitted, evicting an idle one if necessary.
    pub fn reserve(&mut self) -> bool {
        if self.oldest_first.len() < CONNECTIONS_MAX {
            return true;
        }
        self.oldest_first.retain(|entry| !entry.connection.is_finished());
        if self.oldest_first.len() < CONNECTIONS_MAX {
            return true;
        }
        let idle = self.oldest_first.iter().position(Entry::is_idle);
        let Some(entry) = idle.and_then(|idle| self.oldest_first.remove(idle)) else { return false };
        entry.connection.abort();
        true
    }

    pub fn add(&mut self, connection: AbortHandle, activity: ActivityGuard) {
        debug_assert!(self.oldest_first.len() < CONNECTIONS_MAX);
        self.oldest_first.push_back(Entry { connection, activity });
    }
}

/// A response body that keeps its connection marked as active.
pub struct TrackedBody {
    pub body: Body,
    pub _activity: ActivityGuard,
}

impl hyper::body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        Pin::new(&mut self.body).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
