//! The buffer for a channel's client input. The session pushes to it without blocking, and the channel's task
//! drains it. Flow control bounds it to one window.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use atoll_api::channel::PtySize;
use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::memory::{Exhausted, MemoryBudget};
use crate::window::{Exceeded, Window};

/// The maximum number of queued signals. Further signals are dropped, much as a kernel coalesces pending
/// signals.
const SIGNALS_WAITING_MAX: usize = 16;

pub(crate) struct Input {
    pending: Mutex<Pending>,
    changed: Notify,
    memory: Arc<MemoryBudget>,
    /// Set once the upstream has sent EOF. The client may then close the channel before its last bytes have
    /// been forwarded.
    is_upstream_eof: AtomicBool,
}

struct Pending {
    bytes: BytesMut,
    window: Window,
    eof: Eof,
    resize: Option<PtySize>,
    signals: VecDeque<String>,
}

#[derive(PartialEq, Eq)]
enum Eof {
    NotSeen,
    Seen,
    Delivered,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum InputEvent {
    /// The latest terminal size. Earlier resizes are coalesced.
    Resize(PtySize),
    /// A signal name without the `SIG` prefix.
    Signal(String),
    Bytes(Bytes),
    /// Delivered once, after the last bytes.
    Eof,
}

/// The client sent more than can be buffered.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Overflow {
    #[error(transparent)]
    Window(#[from] Exceeded),
    #[error(transparent)]
    Memory(#[from] Exhausted),
}

impl Input {
    pub(crate) fn new(memory: Arc<MemoryBudget>, window: Window) -> Input {
        let pending = Pending {
            bytes: BytesMut::new(),
            window,
            eof: Eof::NotSeen,
            resize: None,
            signals: VecDeque::new(),
        };
        Input {
            pending: Mutex::new(pending),
            changed: Notify::new(),
            memory,
            is_upstream_eof: AtomicBool::new(false),
        }
    }

    /// Records upstream EOF. Must be called before the EOF is sent to the client.
    pub(crate) fn mark_upstream_eof(&self) {
        self.is_upstream_eof.store(true, Ordering::Release);
    }

    pub(crate) fn is_upstream_eof(&self) -> bool {
        self.is_upstream_eof.load(Ordering::Acquire)
    }

    pub(crate) fn push_bytes(&self, bytes: &[u8]) -> Result<(), Overflow> {
        let mut pending = self.pending.lock();
        pending.window.receive(bytes.len())?;
        if pending.eof == Eof::NotSeen {
            self.memory.reserve(bytes.len())?;
            pending.bytes.extend_from_slice(bytes);
        }
        drop(pending);
        self.changed.notify_one();
        Ok(())
    }

    pub(crate) fn push_eof(&self) {
        let mut pending = self.pending.lock();
        if pending.eof == Eof::NotSeen {
            pending.eof = Eof::Seen;
        }
        drop(pending);
        self.changed.notify_one();
    }

    pub(crate) fn push_resize(&self, size: PtySize) {
        self.pending.lock().resize = Some(size);
        self.changed.notify_one();
    }

    pub(crate) fn push_signal(&self, name: String) {
        let mut pending = self.pending.lock();
        if pending.signals.len() < SIGNALS_WAITING_MAX {
            pending.signals.push_back(name);
        }
        drop(pending);
        self.changed.notify_one();
    }

    /// Waits for the next event. Resizes and signals take priority over data. Only one task may wait. Cancel
    /// safe.
    pub(crate) async fn next(&self, bytes_max: usize) -> InputEvent {
        loop {
            if let Some(event) = self.pending.lock().take(bytes_max) {
                if let InputEvent::Bytes(bytes) = &event {
                    self.memory.release(bytes.len());
                }
                return event;
            }
            self.changed.notified().await;
        }
    }

    /// Records that `bytes` were delivered upstream. Returns a window adjustment once enough has accumulated.
    #[must_use]
    pub(crate) fn consumed(&self, bytes: usize) -> Option<u32> {
        self.pending.lock().window.consume(bytes)
    }
}

impl Drop for Input {
    fn drop(&mut self) {
        let unread = self.pending.lock().bytes.len();
        self.memory.release(unread);
    }
}

impl Pending {
    fn take(&mut self, bytes_max: usize) -> Option<InputEvent> {
        if let Some(size) = self.resize.take() {
            return Some(InputEvent::Resize(size));
        }
        if let Some(name) = self.signals.pop_front() {
            return Some(InputEvent::Signal(name));
        }
        if !self.bytes.is_empty() {
            let at = self.bytes.len().min(bytes_max);
            return Some(InputEvent::Bytes(self.bytes.split_to(at).freeze()));
        }
        if self.eof == Eof::Seen {
            self.eof = Eof::Delivered;
            return Some(InputEvent::Eof);
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::window::WINDOW_BYTES;

    fn input() -> Input {
        Input::new(MemoryBudget::new(usize::MAX), Window::for_session())
    }

    #[tokio::test]
    async fn memory_is_released_on_read_and_drop() {
        let memory = MemoryBudget::new(4);
        let input = Input::new(memory.clone(), Window::for_session());
        input.push_bytes(b"abcd").unwrap();
        assert_eq!(input.push_bytes(b"e"), Err(Overflow::Memory(Exhausted)));

        let _ = input.next(3).await;
        assert_eq!(memory.reserve(3), Ok(()));
        drop(input);

        assert_eq!(memory.reserve(1), Ok(()));
    }

    #[tokio::test]
    async fn control_events_precede_data_and_eof_is_last() {
        let input = input();
        input.push_bytes(b"abc").unwrap();
        input.push_eof();
        input.push_signal("INT".into());
        input.push_resize(PtySize { cols: 1, rows: 2 });
        input.push_resize(PtySize { cols: 3, rows: 4 });

        assert_eq!(input.next(2).await, InputEvent::Resize(PtySize { cols: 3, rows: 4 }));
        assert_eq!(input.next(2).await, InputEvent::Signal("INT".into()));
        assert_eq!(input.next(2).await, InputEvent::Bytes(Bytes::from_static(b"ab")));
        assert_eq!(input.next(2).await, InputEvent::Bytes(Bytes::from_static(b"c")));
        assert_eq!(input.next(2).await, InputEvent::Eof);
    }

    #[test]
    fn a_client_cannot_fill_more_than_its_window() {
        let input = input();
        input.push_bytes(&vec![0; WINDOW_BYTES as usize]).unwrap();

        assert_eq!(input.push_bytes(b"x"), Err(Overflow::Window(Exceeded)));
    }

    #[test]
    fn pending_signals_are_bounded() {
        let input = input();

        for _ in 0..1_000 {
            input.push_signal("USR1".into());
        }

        assert_eq!(input.pending.lock().signals.len(), SIGNALS_WAITING_MAX);
    }
}
