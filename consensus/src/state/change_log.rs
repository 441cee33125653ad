//! A log of recently changed records, so that watchers need not scan all of them after each command. It is local to
//! each replica and is neither stored nor replicated.

use std::collections::VecDeque;
use std::sync::Arc;

/// A watcher that falls further behind must scan all records.
const CAPACITY: usize = 4_096;

#[derive(Debug, Clone)]
pub struct ChangeLog<K> {
    cursor: ChangeCursor,
    entries: VecDeque<K>,
}

/// A watcher's position in a change log.
#[derive(Debug, Clone, Default)]
pub struct ChangeCursor {
    /// Identifies the log. It changes when a snapshot replaces the state, because those changes are not
    /// logged.
    epoch: Arc<()>,
    count: u64,
}

impl<K> Default for ChangeLog<K> {
    fn default() -> ChangeLog<K> {
        ChangeLog { cursor: ChangeCursor::default(), entries: VecDeque::new() }
    }
}

impl<K> PartialEq for ChangeLog<K> {
    fn eq(&self, _: &ChangeLog<K>) -> bool {
        true
    }
}

impl<K> Eq for ChangeLog<K> {}

impl<K> ChangeLog<K> {
    pub(super) fn push(&mut self, key: K) {
        self.cursor.count += 1;
        self.entries.push_back(key);
        if self.entries.len() > CAPACITY {
            self.entries.pop_front();
        }
    }

    /// Makes every watcher scan all records.
    pub(super) fn invalidate(&mut self) {
        *self = ChangeLog::default();
    }

    pub fn cursor(&self) -> ChangeCursor {
        self.cursor.clone()
    }

    /// Returns the records created, changed or removed since `cursor`, possibly with duplicates. Returns `None` if a
    /// full scan is needed.
    pub fn since<'a>(&'a self, cursor: &ChangeCursor) -> Option<impl Iterator<Item = &'a K> + use<'a, K>> {
        let missed = usize::try_from(self.cursor.count.checked_sub(cursor.count)?).ok()?;
        let skipped = self.entries.len().checked_sub(missed)?;
        Arc::ptr_eq(&self.cursor.epoch, &cursor.epoch).then(|| self.entries.iter().skip(skipped))
    }
}
