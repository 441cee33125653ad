//! Receive window accounting: how much a client may send on a channel before the sandbox has consumed it.
//!
//! A client can have hundreds of forwarded connections, and full windows for all of them would exceed its input
//! budget. Their windows therefore start small, and grow with use while the connection's pool lasts.

use std::sync::Arc;

use crate::memory::MemoryBudget;

/// The window of a session, and the largest window of a forwarded connection.
pub(crate) const WINDOW_BYTES: u32 = 2 * 1024 * 1024;
pub(crate) const INITIAL_FORWARD_WINDOW_BYTES: u32 = 64 * 1024;
/// The total by which the windows of one client's forwarded connections can grow.
pub(crate) const GROWTH_POOL_BYTES: usize = 32 * 1024 * 1024;
/// Window adjustments are batched, so that each keystroke does not cost a packet.
const GRANTS_PER_WINDOW: u32 = 4;

/// Invariant: `consumed ≤ ungranted ≤ size ≤ WINDOW_BYTES`.
pub(crate) struct Window {
    size: u32,
    /// Bytes received but not yet credited back to the client.
    ungranted: u32,
    /// The part of `ungranted` that has been consumed.
    consumed: u32,
    /// The pool that has lent the bytes above the initial size. `None` if the size is fixed.
    pool: Option<Arc<MemoryBudget>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("the client exceeded the channel's window")]
pub(crate) struct Exceeded;

impl Window {
    pub(crate) fn for_session() -> Window {
        Window { size: WINDOW_BYTES, ungranted: 0, consumed: 0, pool: None }
    }

    pub(crate) fn for_forward(pool: Arc<MemoryBudget>) -> Window {
        Window { size: INITIAL_FORWARD_WINDOW_BYTES, ungranted: 0, consumed: 0, pool: Some(pool) }
    }

    pub(crate) fn receive(&mut self, bytes: usize) -> Result<(), Exceeded> {
        let total = u32::try_from(bytes).ok().and_then(|bytes| self.ungranted.checked_add(bytes));
        self.ungranted = total.filter(|total| *total <= self.size).ok_or(Exceeded)?;
        Ok(())
    }

    /// Returns a window adjustment once enough has been consumed.
    pub(crate) fn consume(&mut self, bytes: usize) -> Option<u32> {
        let bytes = u32::try_from(bytes).expect("no more is consumed than one window holds");
        self.consumed += bytes;
        assert!(self.consumed <= self.ungranted, "only received bytes are consumed");
        if self.consumed < self.size / GRANTS_PER_WINDOW {
            return None;
        }
        let consumed = std::mem::take(&mut self.consumed);
        self.ungranted -= consumed;
        Some(consumed + self.grow(consumed))
    }

    /// Grows by up to `bytes`, and returns the increase. As in TCP's slow start, a window that is used in full
    /// doubles with each round trip.
    fn grow(&mut self, bytes: u32) -> u32 {
        let increase = bytes.min(WINDOW_BYTES - self.size);
        if self.pool.as_ref().is_none_or(|pool| pool.reserve(increase as usize).is_err()) {
            return 0;
        }
        self.size += increase;
        increase
    }
}

impl Drop for Window {
    fn drop(&mut self) {
        if let Some(pool) = &self.pool {
            pool.release((self.size - INITIAL_FORWARD_WINDOW_BYTES) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Fills and drains the window repeatedly, and returns its final size.
    fn size_after_upload(window: &mut Window) -> u32 {
        for _ in 0..10 {
            let size = window.size as usize;
            window.receive(size).unwrap();
            let grant = window.consume(size);
            assert_eq!(grant, Some(window.size));
        }
        window.size
    }

    #[test]
    fn forward_windows_grow_while_the_pool_lasts() {
        let pool = MemoryBudget::new((WINDOW_BYTES - INITIAL_FORWARD_WINDOW_BYTES) as usize);
        let (mut first, mut second) = (Window::for_forward(pool.clone()), Window::for_forward(pool));

        assert_eq!(size_after_upload(&mut first), WINDOW_BYTES);
        assert_eq!(size_after_upload(&mut second), INITIAL_FORWARD_WINDOW_BYTES);
        drop(first);
        assert_eq!(size_after_upload(&mut second), WINDOW_BYTES);
    }

    proptest! {
        /// A client that respects its window is never rejected, never deadlocks, and never has more than one
        /// window buffered.
        #[test]
        fn compliant_client_always_makes_progress(
            pool_bytes in prop::option::of(0usize..3_000_000),
            steps in prop::collection::vec((1usize..200_000, 1usize..200_000), 1..200),
        ) {
            let mut window = pool_bytes.map(MemoryBudget::new).map_or_else(Window::for_session, Window::for_forward);
            let (mut allowed, mut unread) = (window.size as usize, 0usize);
            for (send, consume) in steps {
                let send = send.min(allowed);
                prop_assert_eq!(window.receive(send), Ok(()));
                allowed -= send;
                unread += send;
                prop_assert!(unread <= WINDOW_BYTES as usize);
                let consume = consume.min(unread);
                unread -= consume;
                allowed += window.consume(consume).unwrap_or(0) as usize;
                prop_assert!(unread > 0 || allowed > 0);
            }
        }
    }
}
