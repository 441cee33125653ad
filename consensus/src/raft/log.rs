//! A group's Raft log and vote on a [`Disk`]. Nothing is acknowledged to a peer or a client before it is synced.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use atoll_api::wire;
use openraft::storage::{LogFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogId, StorageIOError};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::parallel_sync::ParallelSync;
use super::tail::Tail;
use super::types::{Entry, LogId, StorageError, TypeConfig, Vote};
use crate::disk::{Change, Disk, DiskExecutor, LOG_ENTRY_PREFIX};

/// Approximate size limit of the entries sent to a lagging follower in one message.
const READ_BYTES_MAX: usize = 1024 * 1024;

const VOTE: &[u8] = b"meta/vote";
const COMMITTED: &[u8] = b"meta/committed";
const PURGED: &[u8] = b"meta/purged";
const ENTRIES_END: &[u8] = b"log0";

/// Clones read and write the same log.
#[derive(Clone)]
pub struct LogStore {
    disk: Arc<dyn Disk>,
    executor: DiskExecutor,
    space: Arc<str>,
    tail: Arc<Mutex<Tail>>,
    parallel_sync: ParallelSync,
}

impl LogStore {
    pub fn new(
        disk: Arc<dyn Disk>,
        executor: DiskExecutor,
        space: &str,
        parallel_sync: ParallelSync,
    ) -> LogStore {
        LogStore { disk, executor, space: space.into(), tail: Arc::default(), parallel_sync }
    }

    fn tail(&self) -> MutexGuard<'_, Tail> {
        self.tail.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn read<T: DeserializeOwned + Send + 'static>(&self, key: &'static [u8]) -> io::Result<Option<T>> {
        let (disk, space) = (Arc::clone(&self.disk), Arc::clone(&self.space));
        self.executor.run(move || disk.get(&space, key)?.map(|bytes| decode(&bytes)).transpose()).await
    }

    async fn write_unsynced(&self, changes: Vec<Change>) -> io::Result<()> {
        let Some(changes) = self.disk.try_write(&self.space, changes)? else { return Ok(()) };
        let (disk, space) = (Arc::clone(&self.disk), Arc::clone(&self.space));
        self.executor.run(move || disk.write(&space, changes)).await
    }

    async fn write_synced(&self, changes: Vec<Change>) -> io::Result<()> {
        let (disk, space) = (Arc::clone(&self.disk), Arc::clone(&self.space));
        self.executor
            .run(move || {
                disk.write(&space, changes)?;
                disk.sync()
            })
            .await
    }

    /// Writes the entries. Returns before they are synced if [`ParallelSync`] allows it.
    async fn write_entries(&self, entries: &[Entry]) -> io::Result<()> {
        let put = |entry: &Entry| {
            Ok(Change::Put { key: entry_key(entry.get_log_id().index), value: encode(entry)? })
        };
        let changes = entries.iter().map(put).collect::<io::Result<Vec<Change>>>()?;
        self.parallel_sync.wait_until_all_synced().await?;
        match entries {
            [Entry { log_id, payload: EntryPayload::Normal(_) }] if self.parallel_sync.is_allowed() => {
                self.write_unsynced(changes).await?;
                let disk = Arc::clone(&self.disk);
                self.parallel_sync.begin(log_id.index, self.executor.run(move || disk.sync()));
                Ok(())
            }
            _ => self.write_synced(changes).await,
        }
    }

    async fn entries(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.tail().entries(&range) {
            return Ok(entries);
        }
        let (disk, space) = (Arc::clone(&self.disk), Arc::clone(&self.space));
        self.executor
            .run(move || {
                let pairs = disk.scan(&space, entry_key(range.start)..end_key(range.end), bytes_max)?;
                pairs.iter().map(|(_, bytes)| decode(bytes)).collect()
            })
            .await
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, StorageError> {
        self.entries(half_open(&range), usize::MAX)
            .await
            .map_err(|error| StorageIOError::read_logs(&error).into())
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<Entry>, StorageError> {
        self.entries(start..end, READ_BYTES_MAX)
            .await
            .map_err(|error| StorageIOError::read_logs(&error).into())
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = LogStore;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, StorageError> {
        let (disk, space) = (Arc::clone(&self.disk), Arc::clone(&self.space));
        let state = self
            .executor
            .run(move || {
                let purged: Option<LogId> =
                    disk.get(&space, PURGED)?.map(|bytes| decode(&bytes)).transpose()?;
                let last = disk.last(&space, LOG_ENTRY_PREFIX.to_vec()..ENTRIES_END.to_vec())?;
                let last =
                    last.map(|(_, bytes)| decode::<Entry>(&bytes)).transpose()?.map(|entry| entry.log_id);
                Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
            })
            .await;
        state.map_err(|error| StorageIOError::read_logs(&error).into())
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        let saved = match put(VOTE, &self.parallel_sync.on_vote(vote)) {
            Ok(change) => self.write_synced(vec![change]).await,
            Err(error) => Err(error),
        };
        saved.map_err(|error| StorageIOError::write_vote(&error).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        self.read(VOTE).await.map_err(|error| StorageIOError::read_vote(&error).into())
    }

    /// Records the commit index; openraft applies the entries once this returns. The index itself is not
    /// synced, because it only saves a restarted replica from waiting for the leader to resend it.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let saved = async {
            self.parallel_sync.wait_until_synced(committed).await?;
            self.write_unsynced(vec![put(COMMITTED, &committed)?]).await
        };
        saved.await.map_err(|error| StorageIOError::write(&error).into())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        let committed = self.read::<Option<LogId>>(COMMITTED).await;
        committed.map(Option::flatten).map_err(|error| StorageIOError::read(&error).into())
    }

    async fn append<I>(&mut self, entries: I, callback: LogFlushed<TypeConfig>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        match self.write_entries(&entries).await {
            Ok(()) => {
                self.tail().extend(entries);
                callback.log_io_completed(Ok(()));
                Ok(())
            }
            Err(error) => {
                let cause = StorageIOError::write_logs(&error).into();
                callback.log_io_completed(Err(error));
                Err(cause)
            }
        }
    }

    async fn truncate(&mut self, since: LogId) -> Result<(), StorageError> {
        self.tail().clear();
        let removed = Change::RemoveRange(entry_key(since.index)..ENTRIES_END.to_vec());
        self.write_synced(vec![removed]).await.map_err(|error| StorageIOError::write_logs(&error).into())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        self.tail().clear();
        let removed = Change::RemoveRange(LOG_ENTRY_PREFIX.to_vec()..end_key(upto.index + 1));
        let purged = match put(PURGED, &upto) {
            Ok(mark) => self.write_synced(vec![mark, removed]).await,
            Err(error) => Err(error),
        };
        purged.map_err(|error| StorageIOError::write_logs(&error).into())
    }
}

/// Returns all entries starting at `index`.
pub(super) fn entries_from(disk: &dyn Disk, space: &str, index: u64) -> io::Result<Vec<Entry>> {
    let pairs = disk.scan(space, entry_key(index)..ENTRIES_END.to_vec(), usize::MAX)?;
    pairs.iter().map(|(_, bytes)| decode(bytes)).collect()
}

pub(super) fn vote(disk: &dyn Disk, space: &str) -> io::Result<Option<Vote>> {
    disk.get(space, VOTE)?.map(|bytes| decode(&bytes)).transpose()
}

/// Appends entries and saves the vote. The replica must not be running.
pub(super) fn append(disk: &dyn Disk, space: &str, vote: &Vote, entries: &[Entry]) -> io::Result<()> {
    let mut changes = vec![put(VOTE, vote)?];
    for entry in entries {
        changes.push(Change::Put { key: entry_key(entry.log_id.index), value: encode(entry)? });
    }
    disk.write(space, changes)?;
    disk.sync()
}

fn entry_key(index: u64) -> Vec<u8> {
    [LOG_ENTRY_PREFIX, &index.to_be_bytes()].concat()
}

/// Returns the exclusive end key of a range that stops before `index`.
fn end_key(index: u64) -> Vec<u8> {
    if index == u64::MAX { ENTRIES_END.to_vec() } else { entry_key(index) }
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index.saturating_add(1),
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end
}

fn put<T: Serialize>(key: &[u8], value: &T) -> io::Result<Change> {
    Ok(Change::Put { key: key.to_vec(), value: encode(value)? })
}

fn encode<T: Serialize>(value: &T) -> io::Result<Vec<u8>> {
    wire::encode(value).map_err(io::Error::other)
}

fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    wire::decode(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}
