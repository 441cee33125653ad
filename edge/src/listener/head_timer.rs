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

/// A per-connection timer that runs while waiting for a request head and pauses during the request.
#[derive(Debug)]
pub struct HeadTimer {
    head_timeout: Duration,
    idle_timeout: Duration,
    state: Mutex<State>,
    /// Written only with `state` locked, but read without the lock on every poll of the connection's task.
    is_dismissed: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// When the head must be complete.
    due: Option<Instant>,
    /// `None` while a request is served.
    idle_since: Option<Instant>,
    /// The number of requests in flight, which can exceed one with HTTP/2.
    requests: usize,
    /// The size so far of the head that Pingora is reading.
    head_bytes: Option<usize>,
    task: Option<Waker>,
}

impl HeadTimer {
    /// Creates a timer that is stopped until [`HeadTimer::connected`] is called.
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

    /// Starts the wait for the next HTTP/1 request.
    pub fn responded(&self) {
        self.wait(self.idle_timeout);
    }

    /// Records the end of an HTTP/2 request. Sets no deadline, because HTTP/2 has its own idle timeout.
    pub fn stream_responded(&self) {
        let mut state = self.state();
        state.requests = state.requests.saturating_sub(1);
        state.idle_since = (state.requests == 0).then(Instant::now);
    }

    /// Counts the bytes read from now until [`HeadTimer::received`] as one head.
    pub fn expect_head(&self) {
        self.state().head_bytes = Some(0);
    }

    /// Adds `bytes` to the current head and returns its size, or 0 if no head is being read.
    pub fn count_head(&self, bytes: usize) -> usize {
        let mut state = self.state();
        state.head_bytes = state.head_bytes.map(|before| before + bytes);
        state.head_bytes.unwrap_or(0)
    }

    /// Returns the number of requests in flight.
    pub fn requests(&self) -> usize {
        self.state().requests
    }

    pub fn idle_since(&self) -> Option<Instant> {
        self.state().idle_since
    }

    /// Expires the timer now, unless a request has arrived since `idle_since`.
    pub fn dismiss(&self, idle_since: Instant) {
        let mut state = self.state();
        if state.idle_since.take_if(|since| *since == idle_since).is_some() {
            self.is_dismissed.store(true, Ordering::Relaxed);
            if let Some(task) = &state.task {
                task.wake_by_ref();
            }
        }
    }

    /// Resolves when a head is overdue or the connection is evicted. Must be polled by one task only.
    pub async fn run_out(&self) {
        let (mut overdue, mut will_wake, mut was_dismissed) = (pin!(self.overdue()), false, false);
        poll_fn(|cx| {
            if !std::mem::replace(&mut will_wake, true) {
                self.state().task = Some(cx.waker().clone());
            }
            let is_dismissed = self.is_dismissed.load(Ordering::Relaxed);
            match (std::mem::replace(&mut was_dismissed, is_dismissed), is_dismissed) {
                (_, false) => overdue.as_mut().poll(cx),
                // Yield once in case a request has just arrived.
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
            // Any deadline set from now on is at least this late.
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
