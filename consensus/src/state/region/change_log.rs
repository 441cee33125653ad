//! A log of recently changed sandboxes, so that watchers need not scan all records after each command. It is
//! local to each replica and is neither stored nor replicated.

use std::collections::VecDeque;
use std::sync::Arc;

use atoll_api::ids::SandboxId;

use super::RegionState;

/// A watcher that falls further behind must scan all sandboxes.
const CAPACITY: usize = 4_096;

#[derive(Debug, Clone, Default)]
pub(super) struct ChangeLog {
    cursor: ChangeCursor,
    entries: VecDeque<SandboxId>,
}

/// A watcher's position in the change log.
#[derive(Debug, Clone, Default)]
pub struct ChangeCursor {
    /// Identifies the log. It changes when a snapshot replaces the state, because those changes are not
    /// logged.
    epoch: Arc<()>,
    count: u64,
}

impl PartialEq for ChangeLog {
    fn eq(&self, _: &ChangeLog) -> bool {
        true
    }
}

impl Eq for ChangeLog {}

impl ChangeLog {
    pub(super) fn push(&mut self, sandbox_id: SandboxId) {
        self.cursor.count += 1;
        self.entries.push_back(sandbox_id);
        if self.entries.len() > CAPACITY {
            self.entries.pop_front();
        }
    }
}

impl RegionState {
    pub fn change_cursor(&self) -> ChangeCursor {
        self.index.changes.cursor.clone()
    }

    /// Returns the sandboxes created, changed or removed since `cursor`, possibly with duplicates. Returns
    /// `None` if a full scan is needed.
    pub fn changed_since(&self, cursor: &ChangeCursor) -> Option<impl Iterator<Item = SandboxId>> {
        let ChangeLog { cursor: current, entries } = &self.index.changes;
        let missed = usize::try_from(current.count.checked_sub(cursor.count)?).ok()?;
        let skipped =
            entries.len().checked_sub(missed).filter(|_| Arc::ptr_eq(&current.epoch, &cursor.epoch))?;
        Some(entries.iter().skip(skipped).copied())
    }
}
