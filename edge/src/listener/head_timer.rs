//! Limits how long a client may hold a connection without sending a complete request head. Pingora's timeout
//! restarts with every byte and does not run between keep-alive requests, so a slow or idle client could
//! otherwise hold a connection permit indefinitely.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Poll, Waker};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};

/// A per-connection timer that runs while waiting for a request head and pauses during the request.
#[derive(Debug)]
pub struct HeadTimer {
    head_timeout: Duration,
    idle_timeout: Duration,
    state: Mutex<State>,
    /// Written only with `state` locked, but read without the lock on every poll of the connection's task.
    is_evicted: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// When the head must be complete.
    deadline: Option<Instant>,
    /// `None` while a request is served.
    idle_since: Option<Instant>,
    /// The number of requests in flight, which can exceed one with HTTP/2.
    requests: usize,
    /// The size so far of the head that Pingora is reading.
    head_bytes: Option<usize>,
    waker: Option<Waker>,
}

impl HeadTimer {
    /// Creates a timer that is stopped until [`HeadTimer::connected`] is called.
    pub fn new(head_timeout: Duration, idle_timeout: Duration) -> HeadTimer {
        HeadTimer { head_timeout, idle_timeout, state: Mutex::default(), is_evicted: AtomicBool::new(false) }
    }

    /// Starts the wait for the first request.
    pub fn connected(&self) {
        self.arm(self.head_timeout);
    }

    /// Stops the clock, because a complete head was received.
    pub fn received(&self) {
        let mut state = self.state.lock();
        (state.deadline, state.idle_since, state.head_bytes) = (None, None, None);
        state.requests += 1;
        self.is_evicted.store(false, Ordering::Relaxed);
    }

    /// Starts the wait for the next HTTP/1 request.
    pub fn responded(&self) {
        self.arm(self.idle_timeout);
    }

    /// Records the end of an HTTP/2 request. Sets no deadline, because HTTP/2 has its own idle timeout.
    pub fn stream_responded(&self) {
        let mut state = self.state.lock();
        state.requests = state.requests.saturating_sub(1);
        state.idle_since = (state.requests == 0).then(Instant::now);
    }

    /// Counts the bytes read from now until [`HeadTimer::received`] as one head.
    pub fn expect_head(&self) {
        self.state.lock().head_bytes = Some(0);
    }

    /// Adds `bytes` to the current head and returns its size, or 0 if no head is being read.
    pub fn count_head(&self, bytes: usize) -> usize {
        let mut state = self.state.lock();
        state.head_bytes = state.head_bytes.map(|before| before + bytes);
        state.head_bytes.unwrap_or(0)
    }

    /// Returns the number of requests in flight.
    pub fn requests(&self) -> usize {
        self.state.lock().requests
    }

    pub fn idle_since(&self) -> Option<Instant> {
        self.state.lock().idle_since
    }

    /// Expires the timer now, unless a request has arrived since `idle_since`.
    pub fn evict(&self, idle_since: Instant) {
        let mut state = self.state.lock();
        if state.idle_since.take_if(|since| *since == idle_since).is_some() {
            self.is_evicted.store(true, Ordering::Relaxed);
            if let Some(waker) = &state.waker {
                waker.wake_by_ref();
            }
        }
    }

    /// Resolves when a head is overdue or the connection is evicted. Must be polled by one task only.
    pub async fn expired(&self) {
        let (mut overdue, mut waker_registered, mut was_evicted) = (pin!(self.overdue()), false, false);
        poll_fn(|cx| {
            if !std::mem::replace(&mut waker_registered, true) {
                self.state.lock().waker = Some(cx.waker().clone());
            }
            let is_evicted = self.is_evicted.load(Ordering::Relaxed);
            match (std::mem::replace(&mut was_evicted, is_evicted), is_evicted) {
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
            let (now, deadline) = (Instant::now(), self.state.lock().deadline);
            if deadline.is_some_and(|deadline| deadline <= now) {
                return;
            }
            // Any deadline set from now on is at least this late.
            let next_check = now + self.idle_timeout;
            sleep_until(deadline.map_or(next_check, |deadline| deadline.min(next_check))).await;
        }
    }

    fn arm(&self, timeout: Duration) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        (state.deadline, state.idle_since, state.requests) = (Some(now + timeout), Some(now), 0);
    }
}
