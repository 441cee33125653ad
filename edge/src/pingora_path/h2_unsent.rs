//! Tracks HTTP/2 responses that are complete but may still be in the connection's send buffers. They keep
//! their `h2_budget` reservation until they have been written.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::pin;
use std::task::Waker;

use parking_lot::Mutex;

use crate::pingora_path::h2_budget::Reservation;

/// The unsent responses of one connection.
pub struct UnsentResponses {
    /// The connection's stream limit. Any older response must already have been sent.
    responses_max: usize,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    responses: VecDeque<Reservation>,
    is_blocked: bool,
    waker: Option<Waker>,
}

impl UnsentResponses {
    pub fn new(responses_max: usize) -> UnsentResponses {
        UnsentResponses { responses_max, state: Mutex::default() }
    }

    pub fn count(&self) -> usize {
        self.state.lock().responses.len()
    }

    pub fn add(&self, response: Reservation) {
        let mut state = self.state.lock();
        state.responses.push_back(response);
        if state.responses.len() > self.responses_max {
            state.responses.pop_front();
        }
        if let Some(waker) = &state.waker {
            waker.wake_by_ref();
        }
    }

    /// Records whether the last write to the connection was blocked.
    pub fn record_write(&self, is_blocked: bool) {
        self.state.lock().is_blocked = is_blocked;
    }

    /// Drives `connection`, and releases the reservations after each poll unless writes are blocked, because
    /// a poll writes all pending data. Must be polled by one task only.
    pub async fn drive<T>(&self, connection: impl Future<Output = T>) -> T {
        let mut connection = pin!(connection);
        poll_fn(|cx| {
            let polled = connection.as_mut().poll(cx);
            let mut state = self.state.lock();
            state.waker.get_or_insert_with(|| cx.waker().clone());
            if !state.is_blocked {
                state.responses.clear();
            }
            polled
        })
        .await
    }
}

impl std::fmt::Debug for UnsentResponses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Unsent(…)")
    }
}
