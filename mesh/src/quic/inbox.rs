//! The receive half of a stream, which `backlog` can inspect and abort independently of its reader.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use quinn::{ReadError, RecvStream};
use tokio::io::ReadBuf;

use super::bytes::connection_lost;
use crate::endpoint::lock;

/// A stream counts as backlogged once this much data is unread.
const BEHIND_BYTES: usize = 64 * 1024;

pub(crate) struct Inbox(Mutex<State>);

struct State {
    /// The stream, or the error to return once `buffer` is drained. quinn reports an error only once.
    recv: Result<RecvStream, Ended>,
    /// Data read ahead to measure the backlog, which quinn does not expose.
    ahead: VecDeque<u8>,
    /// The waker from the last read that returned `Pending`.
    waiting: Option<Waker>,
    /// Whether a read has returned `Pending` since the last sweep.
    has_caught_up: bool,
    /// The number of sweeps since the last read.
    unread_for: u32,
}

enum Ended {
    Failed(ReadError),
    Cut,
}

impl Inbox {
    pub(crate) fn new(recv: RecvStream) -> Inbox {
        Inbox(Mutex::new(State {
            recv: Ok(recv),
            ahead: VecDeque::new(),
            waiting: None,
            has_caught_up: true,
            unread_for: 0,
        }))
    }

    pub(crate) fn poll_read(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let state = &mut *lock(&self.0);
        state.unread_for = 0;
        if !state.ahead.is_empty() {
            let room = buf.remaining().min(state.ahead.len());
            let read = state.ahead.read(buf.initialize_unfilled_to(room))?;
            buf.advance(read);
            if state.ahead.is_empty() {
                state.ahead = VecDeque::new();
            }
            return Poll::Ready(Ok(()));
        }
        let read = match &mut state.recv {
            Ok(recv) => recv.poll_read_buf(cx, buf).map_err(read_error),
            Err(Ended::Failed(error)) => Poll::Ready(Err(read_error(error.clone()))),
            Err(Ended::Cut) => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "reset, because too many streams of its sandbox are read too slowly",
            ))),
        };
        if read.is_pending() {
            state.has_caught_up = true;
            if !state.waiting.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                state.waiting = Some(cx.waker().clone());
            }
        }
        read
    }

    /// If the stream is backlogged and its reader has not caught up since the last sweep, returns the number
    /// of sweeps since the last read.
    pub(crate) fn behind(&self) -> Option<u32> {
        let state = &mut *lock(&self.0);
        state.unread_for = state.unread_for.saturating_add(1);
        if std::mem::take(&mut state.has_caught_up) {
            return None;
        }
        state.read_ahead();
        (state.recv.is_ok() && state.ahead.len() >= BEHIND_BYTES).then_some(state.unread_for)
    }

    /// Discards the buffered data and tells the sender to stop.
    pub(crate) fn cut(&self) {
        let state = &mut *lock(&self.0);
        (state.recv, state.ahead) = (Err(Ended::Cut), VecDeque::new());
        state.wake();
    }
}

impl State {
    fn read_ahead(&mut self) {
        let mut bytes = [MaybeUninit::uninit(); 16 * 1024];
        while self.ahead.len() < BEHIND_BYTES
            && let Ok(recv) = &mut self.recv
        {
            let mut buf = ReadBuf::uninit(&mut bytes);
            // quinn keeps one waker, which must remain the reader's.
            let mut cx = Context::from_waker(self.waiting.as_ref().unwrap_or(Waker::noop()));
            match recv.poll_read_buf(&mut cx, &mut buf) {
                Poll::Pending => return,
                Poll::Ready(Ok(())) if buf.filled().is_empty() => return self.wake(),
                Poll::Ready(Ok(())) => self.ahead.extend(buf.filled()),
                Poll::Ready(Err(error)) => self.recv = Err(Ended::Failed(error)),
            }
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(waker) = &self.waiting {
            waker.wake_by_ref();
        }
    }
}

/// Converts a read error, adding the cause that quinn's "connection lost" message omits.
fn read_error(error: ReadError) -> io::Error {
    match error {
        ReadError::ConnectionLost(closed) => connection_lost(&closed),
        other => other.into(),
    }
}
