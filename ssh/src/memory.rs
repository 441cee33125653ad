//! Per-connection and node-wide budgets for buffered input. Windows bound each channel, and these budgets
//! bound a client that fills many channels.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) struct MemoryBudget {
    used_bytes: AtomicUsize,
    bytes_max: usize,
    /// The enclosing budget, which is charged for the same bytes.
    parent: Option<Arc<MemoryBudget>>,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("too much unread input")]
pub(crate) struct Exhausted;

impl MemoryBudget {
    pub(crate) fn new(bytes_max: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { used_bytes: AtomicUsize::new(0), bytes_max, parent: None })
    }

    pub(crate) fn child(self: &Arc<Self>, bytes_max: usize) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget { used_bytes: AtomicUsize::new(0), bytes_max, parent: Some(self.clone()) })
    }

    /// Reserves `bytes` from both this budget and its parent, or from neither.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), Exhausted> {
        let fits = |used: usize| used.checked_add(bytes).filter(|used| *used <= self.bytes_max);
        self.used_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, fits).map_err(|_| Exhausted)?;
        let parent = self.parent.as_ref().map_or(Ok(()), |parent| parent.reserve(bytes));
        parent.inspect_err(|_| {
            self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        })
    }

    /// Releases a reservation.
    pub(crate) fn release(&self, bytes: usize) {
        self.used_bytes.fetch_sub(bytes, Ordering::Relaxed);
        if let Some(parent) = &self.parent {
            parent.release(bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_share_parent_budget() {
        let parent = MemoryBudget::new(10);
        let (one, other) = (parent.child(8), parent.child(8));

        assert_eq!(one.reserve(9), Err(Exhausted));
        assert_eq!(one.reserve(8), Ok(()));
        assert_eq!(other.reserve(3), Err(Exhausted));
        assert_eq!(other.reserve(2), Ok(()));
        one.release(8);

        assert_eq!(other.reserve(6), Ok(()), "a failed reservation is rolled back");
        assert_eq!(parent.used_bytes.load(Ordering::Relaxed), 8);
    }
}
