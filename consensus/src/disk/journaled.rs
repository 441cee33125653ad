//! A node's storage: a write-ahead journal in front of sled. Live data is flushed to sled whenever a journal
//! segment fills up.
//!
//! ```text
//! write ─▶ memtable ─sync─▶ journal ─full─▶ flushing ─▶ sled
//! read  ─▶ memtable, else flushing, else sled
//! ```
//! All pending writes share one append and one fdatasync. Most Raft entries are purged within a segment. The
//! rest are rewritten at the start of the next segment unless they are large, because sled would use several
//! times their size in memory for entries that are about to be purged.

use std::io;
use std::ops::{Bound, Range};
use std::path::Path;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use anyhow::Context;
use parking_lot::{Mutex, RwLock};

use super::journal::{Journal, Key};
use super::memtable::{Memtable, Pairs, decode, encode};
use super::sled::{SledDisk, sync_dir};
use super::{Change, Disk, Pair, SnapshotFile, SnapshotSink};

/// Size of a journal segment. Larger segments mean fewer database writes, but more unflushed data in memory.
const SEGMENT_BYTES: u64 = 8 * 1024 * 1024;
/// Number of pairs per sled batch.
const FLUSH_BATCH_SIZE: usize = 256;

pub struct JournaledDisk {
    segment_bytes: u64,
    shared: Arc<Shared>,
    /// Held while syncing the journal. The next holder either finds its writes already synced, or syncs all
    /// accumulated writes.
    sync_state: Mutex<SyncState>,
}

struct Shared {
    sled: SledDisk,
    memory: RwLock<Memory>,
}

#[derive(Default)]
struct Memory {
    memtable: Memtable,
    flushing: Arc<Memtable>,
    /// Encoded changes that are in `memtable` but not yet in the journal.
    pending: Vec<u8>,
    writes: u64,
}

struct SyncState {
    journal: Journal,
    writes: u64,
    flusher: Option<JoinHandle<io::Result<()>>>,
}

impl JournaledDisk {
    pub fn open(dir: &Path) -> anyhow::Result<JournaledDisk> {
        JournaledDisk::open_with_segment_size(SEGMENT_BYTES, dir)
    }

    /// Like [`JournaledDisk::open`]. Tests use small segments to make the journal rotate.
    pub fn open_with_segment_size(segment_bytes: u64, dir: &Path) -> anyhow::Result<JournaledDisk> {
        let shared = Arc::new(Shared { sled: SledDisk::open(dir)?, memory: RwLock::default() });
        if let Some(key) = shared.sled.journal_key()? {
            shared.recover(dir, &key).context("read the journal of the Raft log")?;
        }
        let journal = shared.begin_journal(dir, segment_bytes).context("begin a journal of the Raft log")?;
        let sync_state = Mutex::new(SyncState { journal, writes: 0, flusher: None });
        Ok(JournaledDisk { segment_bytes, shared, sync_state })
    }

    /// Applies the changes in memory and buffers them for the next sync.
    fn buffer(&self, memory: &mut Memory, space: &str, changes: Vec<Change>) -> io::Result<()> {
        let previous_len = memory.pending.len();
        if let Err(error) = encode(space, &changes, &mut memory.pending) {
            memory.pending.truncate(previous_len);
            return Err(error);
        }
        memory.writes += 1;
        let flushing = Arc::clone(&memory.flushing);
        memory.memtable.apply(space, changes, |range| {
            let mut stored = self.shared.sled.keys(space, range.clone())?;
            if let Some(pairs) = flushing.spaces.get(space) {
                stored.extend(pairs.range(range.clone()).map(|(key, _)| key.clone()));
            }
            Ok(stored)
        })
    }
}

impl Shared {
    fn recover(&self, dir: &Path, key: &Key) -> io::Result<()> {
        let mut memtable = Memtable::default();
        for body in Journal::read(dir, key)? {
            for (space, change) in decode(&body)? {
                memtable.apply(&space, vec![change], |range| self.sled.keys(&space, range.clone()))?;
            }
        }
        self.flush(&memtable)
    }

    /// Starts a new journal with a new key. All earlier writes must already be in sled.
    fn begin_journal(&self, dir: &Path, segment_bytes: u64) -> io::Result<Journal> {
        let key = uuid::Uuid::new_v4().into_bytes();
        self.sled.set_journal_key(&key)?;
        let journal = Journal::create(dir, key, segment_bytes)?;
        sync_dir(dir)?;
        Ok(journal)
    }

    /// Writes the memtable to sled and syncs it.
    fn flush(&self, memtable: &Memtable) -> io::Result<()> {
        for (space, pairs) in &memtable.spaces {
            let pairs: Vec<_> = pairs.iter().collect();
            for chunk in pairs.chunks(FLUSH_BATCH_SIZE) {
                self.sled.write_pairs(space, chunk)?;
            }
        }
        self.sled.sync()
    }
}

impl Memory {
    fn flushing_pairs(&self, space: &str) -> Option<&Pairs> {
        self.flushing.spaces.get(space)
    }

    /// Returns the in-memory pairs in the range, in key order.
    fn in_memory(&self, space: &str, range: &Range<Vec<u8>>) -> Pairs {
        let mut in_memory = Pairs::new();
        for pairs in [self.flushing_pairs(space), self.memtable.spaces.get(space)].into_iter().flatten() {
            in_memory.extend(pairs.range(range.clone()).map(|(key, value)| (key.clone(), value.clone())));
        }
        in_memory
    }

    /// Returns the first in-memory pair between `from` and `end`.
    fn next_pair<'m>(
        &'m self,
        space: &str,
        from: Bound<&[u8]>,
        end: &[u8],
    ) -> Option<(&'m [u8], Option<&'m [u8]>)> {
        let first = |pairs: Option<&'m Pairs>| {
            let (key, value) = pairs?.range::<[u8], _>((from, Bound::Unbounded)).next()?;
            (key.as_slice() < end).then_some((key.as_slice(), value.as_deref()))
        };
        match (first(self.memtable.spaces.get(space)), first(self.flushing_pairs(space))) {
            (Some(memtable), Some(flushing)) if flushing.0 < memtable.0 => Some(flushing),
            (memtable, flushing) => memtable.or(flushing),
        }
    }
}

impl Disk for JournaledDisk {
    fn spaces(&self) -> io::Result<Vec<String>> {
        let memory = self.shared.memory.read();
        let mut names = self.shared.sled.spaces()?;
        names.extend(memory.memtable.spaces.keys().chain(memory.flushing.spaces.keys()).cloned());
        names.sort();
        names.dedup();
        Ok(names)
    }

    fn get(&self, space: &str, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let memory = self.shared.memory.read();
        let in_memory = |pairs: Option<&Pairs>| pairs?.get(key).cloned();
        match in_memory(memory.memtable.spaces.get(space)).or_else(|| in_memory(memory.flushing_pairs(space)))
        {
            Some(value) => Ok(value),
            None => self.shared.sled.get(space, key),
        }
    }

    fn scan(&self, space: &str, range: Range<Vec<u8>>, bytes_max: usize) -> io::Result<Vec<Pair>> {
        if range.start >= range.end {
            return Ok(Vec::new());
        }
        let memory = self.shared.memory.read();
        let mut stored = self.shared.sled.pairs(space, range.clone())?.peekable();
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        let mut from = Bound::Included(range.start.clone());
        loop {
            let in_memory = memory.next_pair(space, from.as_ref().map(Vec::as_slice), &range.end);
            // An error from sled sorts first, so that it is not skipped.
            let is_stored_first = match (stored.peek(), &in_memory) {
                (Some(Ok((key, _))), Some((in_memory, _))) => key.as_slice() < *in_memory,
                (Some(_), _) => true,
                (None, _) => false,
            };
            let pair = if is_stored_first {
                stored.next().transpose()?
            } else if let Some((key, value)) = in_memory {
                if matches!(stored.peek(), Some(Ok((same, _))) if same.as_slice() == key) {
                    stored.next();
                }
                from = Bound::Excluded(key.to_vec());
                value.map(|value| (key.to_vec(), value.to_vec()))
            } else {
                return Ok(pairs);
            };
            if let Some(pair) = pair {
                bytes += pair.1.len();
                pairs.push(pair);
                if bytes >= bytes_max {
                    return Ok(pairs);
                }
            }
        }
    }

    fn last(&self, space: &str, range: Range<Vec<u8>>) -> io::Result<Option<Pair>> {
        if range.start >= range.end {
            return Ok(None);
        }
        let memory = self.shared.memory.read();
        let in_memory = memory.in_memory(space, &range);
        let newest = in_memory.iter().rev().find_map(|(key, value)| Some((key.clone(), value.clone()?)));
        let mut stored = range;
        loop {
            let Some(pair) = self.shared.sled.last(space, stored.clone())? else { return Ok(newest) };
            if newest.as_ref().is_some_and(|(key, _)| *key >= pair.0) {
                return Ok(newest);
            }
            if !in_memory.contains_key(&pair.0) {
                return Ok(Some(pair));
            }
            // The key has a tombstone in memory.
            stored.end = pair.0;
        }
    }

    fn write(&self, space: &str, changes: Vec<Change>) -> io::Result<()> {
        self.buffer(&mut self.shared.memory.write(), space, changes)
    }

    fn try_write(&self, space: &str, changes: Vec<Change>) -> io::Result<Option<Vec<Change>>> {
        let only_puts = changes.iter().all(|change| matches!(change, Change::Put { .. }));
        match self.shared.memory.try_write() {
            Some(mut memory) if only_puts => self.buffer(&mut memory, space, changes).map(|()| None),
            // The lock holder may be blocked reading sled.
            Some(_) | None => Ok(Some(changes)),
        }
    }

    fn sync(&self) -> io::Result<()> {
        let target = self.shared.memory.read().writes;
        let mut sync_state = self.sync_state.lock();
        let SyncState { journal, writes, flusher } = &mut *sync_state;
        if *writes >= target {
            return Ok(());
        }
        let should_flush = journal.is_full() && flusher.as_ref().is_none_or(JoinHandle::is_finished);
        if should_flush && let Some(flusher) = flusher.take() {
            let flushed = flusher.join().unwrap_or_else(|_panicked| Err(io::Error::other("sled panicked")));
            flushed.inspect_err(|_| journal.poison())?;
        }
        let mut memory = self.shared.memory.write();
        let pending = std::mem::take(&mut memory.pending);
        let written = memory.writes;
        // Take these under the same lock as the pending writes, because sled must only contain journaled
        // data.
        let flushing = should_flush.then(|| {
            let (flushing, carried) = memory.memtable.take_for_flush((self.segment_bytes / 2) as usize);
            (memory.flushing, memory.pending) = (Arc::new(flushing), carried);
            (Arc::clone(&memory.flushing), memory.pending.len() as u64)
        });
        drop(memory);
        journal.append(&pending)?;
        *writes = written;
        if let Some((flushing, carried_bytes)) = flushing {
            journal.start_segment(carried_bytes);
            let shared = Arc::clone(&self.shared);
            let flush = move || {
                shared.flush(&flushing)?;
                shared.memory.write().flushing = Arc::default();
                Ok(())
            };
            let spawned = thread::Builder::new().name("atoll-settle".to_owned()).spawn(flush);
            *flusher = Some(spawned.inspect_err(|_| journal.poison())?);
        }
        Ok(())
    }

    fn snapshot(&self, space: &str) -> io::Result<Option<SnapshotFile>> {
        self.shared.sled.snapshot(space)
    }

    fn save_snapshot(&self, space: &str, name: &str, bytes: &[u8]) -> io::Result<SnapshotFile> {
        self.shared.sled.save_snapshot(space, name, bytes)
    }

    fn receive_snapshot(&self, space: &str) -> io::Result<Box<dyn SnapshotSink>> {
        self.shared.sled.receive_snapshot(space)
    }
}

impl Drop for JournaledDisk {
    /// Waits for a running flush, so that the directory can be reopened immediately.
    fn drop(&mut self) {
        let flusher = self.sync_state.lock().flusher.take();
        if let Some(Ok(Err(error))) = flusher.map(JoinHandle::join) {
            tracing::warn!(%error, "the journal is kept for the next start");
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::LOG_ENTRY_PREFIX;
    use super::super::memory::MemoryDisk;
    use super::*;

    const SPACES: [&str; 2] = ["cluster", "region/a"];

    #[derive(Debug, Clone)]
    enum Step {
        Write(usize, Vec<Change>),
        Sync,
        /// Closes and reopens the directory.
        Restart,
        Read(usize, Range<Vec<u8>>, usize),
    }

    fn key() -> impl Strategy<Value = Vec<u8>> {
        (0..24u8).prop_map(|number| [if number < 6 { b"k" } else { LOG_ENTRY_PREFIX }, &[number]].concat())
    }

    fn range() -> impl Strategy<Value = Range<Vec<u8>>> {
        (key(), key()).prop_map(|(one, other)| one..other)
    }

    fn step() -> impl Strategy<Value = Step> {
        let put = (key(), prop_oneof![0..500usize, 0..5_000usize], any::<u8>())
            .prop_map(|(key, length, byte)| Change::Put { key, value: vec![byte; length] });
        let change = prop_oneof![4 => put, 1 => range().prop_map(Change::RemoveRange)];
        prop_oneof![
            6 => (0..2usize, prop::collection::vec(change, 1..4)).prop_map(|(space, changes)| Step::Write(space, changes)),
            4 => Just(Step::Sync),
            1 => Just(Step::Restart),
            3 => (0..2usize, range(), 1..9_000usize).prop_map(|(space, range, bytes)| Step::Read(space, range, bytes)),
        ]
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 48, ..ProptestConfig::default() })]
        #[test]
        fn matches_in_memory_model(steps in prop::collection::vec(step(), 1..80)) {
            let dir = tempfile::tempdir().unwrap();
            // A segment fills up after a few writes.
            let open = || JournaledDisk::open_with_segment_size(9_000, dir.path()).unwrap();
            let (mut disk, model) = (open(), MemoryDisk::default());
            for step in steps {
                match step {
                    Step::Write(space, changes) => {
                        disk.write(SPACES[space], changes.clone()).unwrap();
                        model.write(SPACES[space], changes).unwrap();
                    }
                    Step::Sync => disk.sync().unwrap(),
                    Step::Restart => {
                        disk.sync().unwrap();
                        drop(disk);
                        disk = open();
                    }
                    Step::Read(space, range, bytes) => {
                        let space = SPACES[space];
                        prop_assert_eq!(disk.get(space, &range.start).unwrap(), model.get(space, &range.start).unwrap());
                        prop_assert_eq!(disk.last(space, range.clone()).unwrap(), model.last(space, range.clone()).unwrap());
                        prop_assert_eq!(disk.scan(space, range.clone(), bytes).unwrap(), model.scan(space, range, bytes).unwrap());
                    }
                }
            }
            for space in SPACES {
                let all = Vec::new()..vec![0xff];
                prop_assert_eq!(disk.scan(space, all.clone(), usize::MAX).unwrap(), model.scan(space, all, usize::MAX).unwrap());
            }
        }
    }

    #[test]
    fn only_large_logs_are_flushed_to_sled() {
        let dir = tempfile::tempdir().unwrap();
        let disk = JournaledDisk::open_with_segment_size(9_000, dir.path()).unwrap();
        let entries = |disk: &dyn Disk| {
            disk.scan("cluster", LOG_ENTRY_PREFIX.to_vec()..b"log0".to_vec(), usize::MAX).unwrap()
        };
        let put = |disk: &JournaledDisk, key: &[u8], bytes| {
            disk.write("cluster", vec![Change::Put { key: key.to_vec(), value: vec![1; bytes] }]).unwrap();
            disk.sync().unwrap();
            let flusher = disk.sync_state.lock().flusher.take();
            flusher.into_iter().for_each(|flusher| flusher.join().unwrap().unwrap());
        };
        put(&disk, b"log/1", 100);

        (0..20).for_each(|_| put(&disk, b"meta/vote", 4_000));

        assert_eq!(entries(&disk.shared.sled), []);
        assert!(disk.shared.sled.get("cluster", b"meta/vote").unwrap().is_some());
        drop(disk);
        let disk = JournaledDisk::open_with_segment_size(9_000, dir.path()).unwrap();
        assert_eq!(entries(&disk), [(b"log/1".to_vec(), vec![1; 100])]);
        put(&disk, b"log/2", 9_000);
        put(&disk, b"log/3", 100);
        assert_eq!(entries(&disk.shared.sled).len(), 3);
    }

    #[test]
    fn directory_without_a_journal_keeps_its_pairs() {
        let dir = tempfile::tempdir().unwrap();
        let put = |number: u8| vec![Change::Put { key: vec![number], value: vec![number; 9] }];
        let count = |disk: &dyn Disk| disk.scan("cluster", vec![0]..vec![0xff], usize::MAX).unwrap().len();
        let earlier = SledDisk::open(dir.path()).unwrap();
        earlier.write("cluster", put(1)).unwrap();
        earlier.sync().unwrap();
        drop(earlier);

        let disk = JournaledDisk::open(dir.path()).unwrap();
        disk.write("cluster", put(2)).unwrap();
        disk.sync().unwrap();
        drop(disk);

        assert_eq!(count(&JournaledDisk::open(dir.path()).unwrap()), 2);
    }

    #[test]
    fn try_write_returns_changes_instead_of_blocking() {
        let dir = tempfile::tempdir().unwrap();
        let disk = JournaledDisk::open(dir.path()).unwrap();
        let changes = vec![Change::Put { key: b"key".to_vec(), value: b"value".to_vec() }];

        let reading = disk.shared.memory.read();
        assert_eq!(disk.try_write("space", changes.clone()).unwrap(), Some(changes.clone()));
        drop(reading);
        assert_eq!(disk.get("space", b"key").unwrap(), None);

        assert_eq!(disk.try_write("space", changes).unwrap(), None);
        assert_eq!(disk.get("space", b"key").unwrap(), Some(b"value".to_vec()));
    }
}
