//! The receive half of a stream, which `backlog` can inspect and abort independently of its reader.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use quinn::{ReadError, RecvStream};
use tokio::io::ReadBuf;

use super::bytes::connection_lost;

/// A stream counts as backlogged once this much data is unread.
const BACKLOG_THRESHOLD_BYTES: usize = 64 * 1024;

pub(crate) struct Inbox(Mutex<State>);

struct State {
    /// The stream, or the error to return once `buffer` is drained. quinn reports an error only once.
    recv: Result<RecvStream, Ended>,
    /// Data read ahead to measure the backlog, which quinn does not expose.
    buffer: VecDeque<u8>,
    /// The waker from the last read that returned `Pending`.
    waker: Option<Waker>,
    /// Whether a read has returned `Pending` since the last sweep.
    has_caught_up: bool,
    /// The number of sweeps since the last read.
    idle_sweeps: u32,
}

enum Ended {
    Failed(ReadError),
    Aborted,
}

impl Inbox {
    pub(crate) fn new(recv: RecvStream) -> Inbox {
        Inbox(Mutex::new(State {
            recv: Ok(recv),
            buffer: VecDeque::new(),
            waker: None,
            has_caught_up: true,
            idle_sweeps: 0,
        }))
    }

    pub(crate) fn poll_read(&self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let state = &mut *self.0.lock();
        state.idle_sweeps = 0;
        if !state.buffer.is_empty() {
            let len = buf.remaining().min(state.buffer.len());
            let read = state.buffer.read(buf.initialize_unfilled_to(len))?;
            buf.advance(read);
            if state.buffer.is_empty() {
                state.buffer = VecDeque::new();
            }
            return Poll::Ready(Ok(()));
        }
        let read = match &mut state.recv {
            Ok(recv) => recv.poll_read_buf(cx, buf).map_err(read_error),
            Err(Ended::Failed(error)) => Poll::Ready(Err(read_error(error.clone()))),
            Err(Ended::Aborted) => Poll::Ready(Err(io::Error::new(
                io::ErrorKind::ConnectionAborted,
                "reset, because too many streams of its sandbox are read too slowly",
            ))),
        };
        if read.is_pending() {
            state.has_caught_up = true;
            if !state.waker.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
                state.waker = Some(cx.waker().clone());
            }
        }
        read
    }

    /// If the stream is backlogged and its reader has not caught up since the last sweep, returns the number
    /// of sweeps since the last read.
    pub(crate) fn check_backlog(&self) -> Option<u32> {
        let state = &mut *self.0.lock();
        state.idle_sweeps = state.idle_sweeps.saturating_add(1);
        if std::mem::take(&mut state.has_caught_up) {
            return None;
        }
        state.read_ahead();
        (state.recv.is_ok() && state.buffer.len() >= BACKLOG_THRESHOLD_BYTES).then_some(state.idle_sweeps)
    }

    /// Discards the buffered data and tells the sender to stop.
    pub(crate) fn abort(&self) {
        let state = &mut *self.0.lock();
        (state.recv, state.buffer) = (Err(Ended::Aborted), VecDeque::new());
        state.wake();
    }
}

impl State {
    fn read_ahead(&mut self) {
        let mut bytes = [MaybeUninit::uninit(); 16 * 1024];
        while self.buffer.len() < BACKLOG_THRESHOLD_BYTES
            && let Ok(recv) = &mut self.recv
        {
            let mut buf = ReadBuf::uninit(&mut bytes);
            // quinn keeps one waker, which must remain the reader's.
            let mut cx = Context::from_waker(self.waker.as_ref().unwrap_or(Waker::noop()));
            match recv.poll_read_buf(&mut cx, &mut buf) {
                Poll::Pending => return,
                Poll::Ready(Ok(())) if buf.filled().is_empty() => return self.wake(),
                Poll::Ready(Ok(())) => self.buffer.extend(buf.filled()),
                Poll::Ready(Err(error)) => self.recv = Err(Ended::Failed(error)),
            }
            self.wake();
        }
    }

    fn wake(&self) {
        if let Some(waker) = &self.waker {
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
