//! Limits how long a client may hold a connection without sending a complete request head. Pingora's timeout
//! restarts with every byte and does not run between keep-alive requests, so a slow or idle client could
//! otherwise hold a connection permit indefinitely.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Poll, Waker};
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

/// One per connection. It runs while we wait for the head of a request, and is stopped during the request.
#[derive(Debug)]
pub struct HeadTimer {
    head_timeout: Duration,
    idle_timeout: Duration,
    state: Mutex<State>,
    /// Changed only while the state is locked, and read without that at each turn of the connection's task.
    is_dismissed: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// When the head must be complete.
    due: Option<Instant>,
    /// `None` while a request is served.
    idle_since: Option<Instant>,
    /// HTTP/2 has many at once.
    requests: usize,
    /// Of the head that Pingora is reading.
    head_bytes: Option<usize>,
    task: Option<Waker>,
}

impl HeadTimer {
    /// Stopped until [`HeadTimer::connected`].
    pub fn new(head_timeout: Duration, idle_timeout: Duration) -> HeadTimer {
        HeadTimer {
            head_timeout,
            idle_timeout,
            state: Mutex::default(),
            is_dismissed: AtomicBool::new(false),
        }
    }

    /// Starts the wait for the first request.
    pub fn connected(&self) {
        self.wait(self.head_timeout);
    }

    /// Stops the clock, because a complete head was received.
    pub fn received(&self) {
        let mut state = self.state();
        (state.due, state.idle_since, state.head_bytes) = (None, None, None);
        state.requests += 1;
        self.is_dismissed.store(false, Ordering::Relaxed);
    }

    /// Starts the wait for the next request of HTTP/1.
    pub fn responded(&self) {
        self.wait(self.idle_timeout);
    }

    /// One of HTTP/2, which has an idle timeout of its own.
    pub fn stream_responded(&self) {
        let mut state = self.state();
        state.requests = state.requests.saturating_sub(1);
        state.idle_since = (state.requests == 0).then(Instant::now);
    }

    /// What is read from now until [`HeadTimer::received`] counts as one head.
    pub fn expect_head(&self) {
        self.state().head_bytes = Some(0);
    }

    /// Returns how long the head is with these bytes: 0 if they are of none.
    pub fn count_head(&self, bytes: usize) -> usize {
        let mut state = self.state();
        state.head_bytes = state.head_bytes.map(|before| before + bytes);
        state.head_bytes.unwrap_or(0)
    }

    /// In progress.
    pub fn requests(&self) -> usize {
        self.state().requests
    }

    pub fn idle_since(&self) -> Option<Instant> {
        self.state().idle_since
    }

    /// Lets it run out now, unless a request has come since `idle_since`.
    pub fn dismiss(&self, idle_since: Instant) {
        let mut state = self.state();
        if state.idle_since.take_if(|since| *since == idle_since).is_some() {
            self.is_dismissed.store(true, Ordering::Relaxed);
            if let Some(task) = &state.task {
                task.wake_by_ref();
            }
        }
    }

    /// Returns when a head is overdue. Must be polled by one task only.
    pub async fn run_out(&self) {
        let (mut overdue, mut will_wake, mut was_dismissed) = (pin!(self.overdue()), false, false);
        poll_fn(|cx| {
            if !std::mem::replace(&mut will_wake, true) {
                self.state().task = Some(cx.waker().clone());
            }
            let is_dismissed = self.is_dismissed.load(Ordering::Relaxed);
            match (std::mem::replace(&mut was_dismissed, is_dismissed), is_dismissed) {
                (_, false) => overdue.as_mut().poll(cx),
                // One more turn, for a request that has just come.
                (false, true) => {
                    cx.waker().wake_by_ref();
                    Poll::Pending
                }
                (true, true) => Poll::Ready(()),
            }
        })
        .await;
    }

    async fn overdue(&self) {
        loop {
            let (now, due) = (Instant::now(), self.state().due);
            if due.is_some_and(|due| due <= now) {
                return;
            }
            // A deadline that is set from now on is no earlier than that.
            let look_again = now + self.idle_timeout;
            sleep_until(due.map_or(look_again, |due| due.min(look_again))).await;
        }
    }

    fn wait(&self, at_most: Duration) {
        let (now, mut state) = (Instant::now(), self.state());
        (state.due, state.idle_since, state.requests) = (Some(now + at_most), Some(now), 0);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
