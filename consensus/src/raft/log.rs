//! A group's Raft log and vote on a [`Disk`]. Nothing is acknowledged to a peer or a client before it is synced.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

use atoll_api::wire;
use openraft::storage::{LogFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{EntryPayload, LogIdOptionExt, OptionalSend, RaftLogId, StorageIOError};
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::latest_vote::LatestVote;
use super::parallel_sync::ParallelSync;
use super::saved_snapshot::SavedSnapshot;
use super::tail::Tail;
use super::types::{Entry, LogId, StorageError, TypeConfig, Vote};
use super::vote_floor::VoteFloor;
use crate::disk::{Change, Disk, DiskExecutor, LOG_ENTRY_PREFIX};

/// Approximate size limit of the entries sent to a lagging follower in one message.
const READ_BYTES_MAX: usize = 1024 * 1024;

const VOTE: &[u8] = b"meta/vote";
const COMMITTED: &[u8] = b"meta/committed";
const PURGED: &[u8] = b"meta/purged";
/// See [`VoteFloor`].
const LAST_LOST: &[u8] = b"meta/last-lost";
const ENTRIES_END: &[u8] = b"log0";

/// Clones read and write the same log.
#[derive(Clone)]
pub struct LogStore {
    disk: Arc<dyn Disk>,
    executor: DiskExecutor,
    space: Arc<str>,
    tail: Arc<Mutex<Tail>>,
    parallel_sync: ParallelSync,
    saved_snapshot: SavedSnapshot,
    vote_floor: VoteFloor,
    latest_vote: LatestVote,
}

impl LogStore {
    pub fn new(
        disk: Arc<dyn Disk>,
        executor: DiskExecutor,
        space: &str,
        parallel_sync: ParallelSync,
        saved_snapshot: SavedSnapshot,
        vote_floor: VoteFloor,
    ) -> LogStore {
        let (space, tail, latest_vote) = (space.into(), Arc::default(), LatestVote::default());
        LogStore { disk, executor, space, tail, parallel_sync, saved_snapshot, vote_floor, latest_vote }
    }

    pub fn latest_vote(&self) -> LatestVote {
        self.latest_vote.clone()
    }

    /// Raises the [`VoteFloor`] to an entry that the leader has committed. This writes at most once while the replica
    /// catches up, and does not sync, because the leader discards a slow rejection.
    pub async fn raise_vote_floor(&self, committed: LogId) -> io::Result<()> {
        if self.vote_floor.raise(committed) {
            self.write_unsynced(vec![put(LAST_LOST, &committed)?]).await?;
        }
        Ok(())
    }

    async fn read<T: DeserializeOwned + Send + 'static>(&self, key: &'static [u8]) -> io::Result<Option<T>> {
        let (disk, space) = (Arc::clone(&self.disk), Arc::clone(&self.space));
        self.executor.run(move || read(&*disk, &space, key)).await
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
                self.vote_floor.advance(Some(*log_id));
                Ok(())
            }
            _ => self.extend_synced(changes, entries.last().map(|entry| entry.log_id)).await,
        }
    }

    /// Syncs changes after which the replica has every entry up to `last`, and clears a vote floor that they reach.
    async fn extend_synced(&self, mut changes: Vec<Change>, last: Option<LogId>) -> io::Result<()> {
        let reaches_floor = self.vote_floor.last_lost().is_some_and(|last_lost| last >= Some(last_lost));
        if reaches_floor {
            changes.push(remove(LAST_LOST));
        }
        self.write_synced(changes).await?;
        self.vote_floor.advance(last);
        if reaches_floor {
            tracing::info!(group = &*self.space, "the replica has received its missing entries");
        }
        Ok(())
    }

    async fn entries(&self, range: Range<u64>, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if range.is_empty() {
            return Ok(Vec::new());
        }
        if let Some(entries) = self.tail.lock().entries(&range) {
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
        let state = self.executor.run(move || log_state(&*disk, &space)).await;
        state.map_err(|error| StorageIOError::read_logs(&error).into())
    }

    async fn get_log_reader(&mut self) -> LogStore {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), StorageError> {
        self.latest_vote.set(vote);
        let saved = match put(VOTE, &self.parallel_sync.on_vote(vote)) {
            Ok(change) => self.write_synced(vec![change]).await,
            Err(error) => Err(error),
        };
        saved.map_err(|error| StorageIOError::write_vote(&error).into())
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, StorageError> {
        let vote: Option<Vote> = self.read(VOTE).await.map_err(|error| StorageIOError::read_vote(&error))?;
        Ok(vote.inspect(|vote| self.latest_vote.set(vote)))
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
                self.tail.lock().extend(entries);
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
        self.tail.lock().clear();
        let removed = Change::RemoveRange(entry_key(since.index)..ENTRIES_END.to_vec());
        self.write_synced(vec![removed]).await.map_err(|error| StorageIOError::write_logs(&error).into())
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), StorageError> {
        let purged = async {
            self.saved_snapshot.wait_until_includes(upto).await?;
            self.tail.lock().clear();
            let removed = Change::RemoveRange(LOG_ENTRY_PREFIX.to_vec()..end_key(upto.index + 1));
            self.extend_synced(vec![put(PURGED, &upto)?, removed], Some(upto)).await
        };
        purged.await.map_err(|error| StorageIOError::write_logs(&error).into())
    }
}

/// Makes the log contiguous with the snapshot that ends at `snapshot`, after a crash has interrupted a snapshot's
/// installation. The replica must not be running.
///
/// If the new snapshot was saved, this completes the purge. Old data may also have been purged first. Such a
/// replica falls back to its previous snapshot, and the leader sends the rest again.
pub(super) fn repair(disk: &dyn Disk, space: &str, snapshot: Option<LogId>) -> io::Result<VoteFloor> {
    let LogState { last_purged_log_id: purged, last_log_id: last } = log_state(disk, space)?;
    let recorded: Option<LogId> = read(disk, space, LAST_LOST)?;
    let has_lost_entries = purged.index() > snapshot.index();
    let is_contiguous = !has_lost_entries && last.index() >= snapshot.index();
    let mut changes = Vec::new();
    if !is_contiguous {
        changes.push(Change::RemoveRange(LOG_ENTRY_PREFIX.to_vec()..ENTRIES_END.to_vec()));
        changes.push(snapshot.map_or_else(|| Ok(remove(PURGED)), |snapshot| put(PURGED, &snapshot))?);
        changes.push(put(COMMITTED, &snapshot)?);
    }
    if has_lost_entries && let Some(vote) = vote(disk, space)? {
        // A committed vote for this replica would make it resume as the leader.
        changes.push(put(VOTE, &Vote { committed: false, ..vote })?);
    }
    let last_kept = if is_contiguous { last } else { snapshot };
    let last_lost = recorded.max(last.filter(|_| has_lost_entries)).filter(|lost| Some(*lost) > last_kept);
    if last_lost != recorded {
        changes.push(last_lost.map_or_else(|| Ok(remove(LAST_LOST)), |lost| put(LAST_LOST, &lost))?);
    }
    if !changes.is_empty() {
        disk.write(space, changes)?;
        disk.sync()?;
    }
    Ok(VoteFloor::new(last_lost, last_kept))
}

fn log_state(disk: &dyn Disk, space: &str) -> io::Result<LogState<TypeConfig>> {
    let purged: Option<LogId> = read(disk, space, PURGED)?;
    let last = disk.last(space, LOG_ENTRY_PREFIX.to_vec()..ENTRIES_END.to_vec())?;
    let last = last.map(|(_, bytes)| decode::<Entry>(&bytes)).transpose()?.map(|entry| entry.log_id);
    Ok(LogState { last_purged_log_id: purged, last_log_id: last.or(purged) })
}

/// Returns all entries starting at `index`.
pub(super) fn entries_from(disk: &dyn Disk, space: &str, index: u64) -> io::Result<Vec<Entry>> {
    let pairs = disk.scan(space, entry_key(index)..ENTRIES_END.to_vec(), usize::MAX)?;
    pairs.iter().map(|(_, bytes)| decode(bytes)).collect()
}

pub(super) fn vote(disk: &dyn Disk, space: &str) -> io::Result<Option<Vote>> {
    read(disk, space, VOTE)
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

fn read<T: DeserializeOwned>(disk: &dyn Disk, space: &str, key: &[u8]) -> io::Result<Option<T>> {
    disk.get(space, key)?.map(|bytes| decode(&bytes)).transpose()
}

/// Removes `key`, which must not be a prefix of another key.
fn remove(key: &[u8]) -> Change {
    Change::RemoveRange(key.to_vec()..[key, &[u8::MAX]].concat())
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
