//! An in-memory cache of the latest log entries. Each entry is read right after it is written, once per peer
//! and once to apply it, and a disk read would have to wait for another thread.

use std::collections::VecDeque;
use std::ops::Range;

use openraft::EntryPayload;

use super::types::Entry;

const ENTRIES_MAX: usize = 64;
/// Smaller than the size limit of one append request.
const BYTES_MAX: usize = 512 * 1024;

/// A contiguous suffix of the log.
#[derive(Default)]
pub struct Tail {
    entries: VecDeque<Entry>,
    bytes: usize,
}

impl Tail {
    /// Returns the entries if the entire range is cached.
    pub fn entries(&self, range: &Range<u64>) -> Option<Vec<Entry>> {
        let first = self.entries.front()?.log_id.index;
        let position = |index: u64| usize::try_from(index.checked_sub(first)?).ok();
        let (start, end) = (position(range.start)?, position(range.end)?);
        (start <= end && end <= self.entries.len()).then(|| self.entries.range(start..end).cloned().collect())
    }

    pub fn extend(&mut self, entries: Vec<Entry>) {
        for entry in entries {
            if self.entries.back().is_some_and(|last| last.log_id.index + 1 != entry.log_id.index) {
                self.clear();
            }
            self.bytes += command_bytes(&entry);
            self.entries.push_back(entry);
        }
        while (self.entries.len() > ENTRIES_MAX || self.bytes > BYTES_MAX)
            && let Some(oldest) = self.entries.pop_front()
        {
            self.bytes -= command_bytes(&oldest);
        }
    }

    pub fn clear(&mut self) {
        *self = Tail::default();
    }
}

/// Returns the total size of the entry's commands.
pub fn command_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.proposals.iter().map(|proposal| proposal.command.0.len()).sum(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

#[cfg(test)]
mod tests {
    use openraft::CommittedLeaderId;

    use super::*;
    use crate::raft::types::LogId;

    fn blank(indexes: Range<u64>) -> Vec<Entry> {
        let log_id = |index| LogId::new(CommittedLeaderId::new(1, 1), index);
        indexes.map(|index| Entry { log_id: log_id(index), payload: EntryPayload::Blank }).collect()
    }

    #[test]
    fn partially_cached_range_is_a_miss() {
        let mut tail = Tail::default();
        tail.extend(blank(0..100));

        assert_eq!(tail.entries(&(98..100)), Some(blank(98..100)));
        assert_eq!(tail.entries(&(98..101)), None);
        assert_eq!(tail.entries(&(0..100)), None);

        tail.extend(blank(200..201));
        assert_eq!(tail.entries(&(99..100)), None);
        assert_eq!(tail.entries(&(200..201)), Some(blank(200..201)));
    }
}
