//! A log of recently changed sandboxes, so that watchers need not scan all records after each command. It is
//! local to each replica and is neither stored nor replicated.

use std::collections::VecDeque;
use std::sync::Arc;

use atoll_api::ids::SandboxId;

use super::RegionState;

/// A watcher that falls further behind must scan all sandboxes.
const REMEMBERED_MAX: usize = 4_096;

#[derive(Debug, Clone, Default)]
pub(super) struct Recent {
    seen: Seen,
    last: VecDeque<SandboxId>,
}

/// A watcher's position in the change log.
#[derive(Debug, Clone, Default)]
pub struct Seen {
    /// Identifies the log. It changes when a snapshot replaces the state, because those changes are not
    /// logged.
    life: Arc<()>,
    count: u64,
}

impl PartialEq for Recent {
    fn eq(&self, _: &Recent) -> bool {
        true
    }
}

impl Eq for Recent {}

impl Recent {
    pub(super) fn note(&mut self, sandbox_id: SandboxId) {
        self.seen.count += 1;
        self.last.push_back(sandbox_id);
        if self.last.len() > REMEMBERED_MAX {
            self.last.pop_front();
        }
    }
}

impl RegionState {
    pub fn seen(&self) -> Seen {
        self.index.recent.seen.clone()
    }

    /// Returns the sandboxes created, changed or removed since `cursor`, possibly with duplicates. Returns
    /// `None` if a full scan is needed.
    pub fn changed_since(&self, seen: &Seen) -> Option<impl Iterator<Item = SandboxId>> {
        let Recent { seen: now, last } = &self.index.recent;
        let missed = usize::try_from(now.count.checked_sub(seen.count)?).ok()?;
        let skipped = last.len().checked_sub(missed).filter(|_| Arc::ptr_eq(&now.life, &seen.life))?;
        Some(last.iter().skip(skipped).copied())
    }
}
