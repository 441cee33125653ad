//! A group's in-memory state machine. Applies committed entries, and saves and loads snapshots.
//!
//! A snapshot file is `magic ‖ CRC-32 of the rest (u32) ‖ header length (u32) ‖ header ‖ state`, big-endian,
//! with the header and state encoded by [`atoll_api::wire`]. The log is purged only after the file is synced;
//! see [`saved_snapshot`].

use std::io;
use std::sync::Arc;

use atoll_api::wire;
use futures_util::future::BoxFuture;
use openraft::storage::RaftStateMachine;
use openraft::{EntryPayload, OptionalSend, RaftSnapshotBuilder, StorageIOError};
use parking_lot::{RwLock, RwLockWriteGuard};
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::growth::LogGrowth;
use super::saved_snapshot::{self, SavedSnapshot, SnapshotReporter};
use super::tail::command_bytes;
use super::types::{
    Batch, Entry, LogId, Outcomes, Proposal, Snapshot, SnapshotMeta, StorageError, StoredMembership,
    TypeConfig,
};
use crate::disk::{Disk, DiskExecutor, MemoryBytes, SnapshotFile};
use crate::replicated::Replicated;
use crate::sessions::{Bytes, ProposalId, ProposalStatus, Sessions};

const MAGIC: &[u8; 8] = b"ATOLLSN1";
const PREFIX_BYTES: usize = MAGIC.len() + 4 + 4;
/// Maximum size of the commands applied directly on the Raft thread.
const INLINE_APPLY_BYTES_MAX: usize = 64 * 1024;

/// Clones are handles to the same replica's state.
pub struct Machine<S: Replicated> {
    shared: Arc<Shared<S>>,
}

/// openraft's handle to a [`Machine`]. openraft drops it after an error, which ends the log's wait for a snapshot.
pub struct StateMachine<S: Replicated> {
    shared: Arc<Shared<S>>,
    reporter: SnapshotReporter,
}

struct Shared<S> {
    disk: Arc<dyn Disk>,
    executor: DiskExecutor,
    space: String,
    applied: RwLock<Applied<S>>,
    changes: watch::Sender<u64>,
    /// Like `changes`, for waiters in this crate. A `watch` channel wakes waiters in random order, which
    /// would make simulations nondeterministic.
    changed: Notify,
    growth: Arc<LogGrowth>,
}

#[derive(Clone, Default)]
pub(super) struct Applied<S> {
    pub(super) last: Option<LogId>,
    pub(super) membership: StoredMembership,
    pub(super) contents: Contents<S>,
}

/// The body of a snapshot.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(bound = "S: Replicated")]
pub(super) struct Contents<S> {
    sessions: Sessions,
    pub(super) state: S,
}

#[derive(Serialize, Deserialize)]
struct Header {
    meta: SnapshotMeta,
}

impl<S: Replicated> Clone for Machine<S> {
    fn clone(&self) -> Self {
        Machine { shared: Arc::clone(&self.shared) }
    }
}

impl<S: Replicated> Machine<S> {
    /// Loads the latest snapshot. Later entries are replayed from the log.
    pub fn open(disk: Arc<dyn Disk>, executor: DiskExecutor, space: &str) -> io::Result<Machine<S>> {
        let applied = Applied::load(&*disk, space)?;
        let changes = watch::Sender::new(index_of(applied.last));
        let growth = Arc::<LogGrowth>::default();
        growth.record_snapshot(disk.snapshot(space)?.map_or(0, |file| file.bytes_total()));
        let shared = Shared {
            disk,
            executor,
            space: space.to_owned(),
            applied: RwLock::new(applied),
            changes,
            changed: Notify::new(),
            growth,
        };
        Ok(Machine { shared: Arc::new(shared) })
    }

    /// Returns the handles for openraft and for the log. Call this before any entry is applied.
    pub(super) fn connect(&self) -> (StateMachine<S>, SavedSnapshot) {
        let (reporter, saved) = saved_snapshot::channel(self.last_applied());
        (StateMachine { shared: Arc::clone(&self.shared), reporter }, saved)
    }

    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.shared.applied.read().last
    }

    pub fn read<T>(&self, f: impl FnOnce(&S) -> T) -> T {
        f(&self.shared.applied.read().contents.state)
    }

    pub fn try_read<T>(&self, f: impl FnOnce(&S) -> T) -> Option<T> {
        Some(f(&self.shared.applied.try_read()?.contents.state))
    }

    pub(super) fn growth(&self) -> Arc<LogGrowth> {
        Arc::clone(&self.shared.growth)
    }

    pub fn changes(&self) -> watch::Receiver<u64> {
        self.shared.changes.subscribe()
    }

    /// Waits for the next change.
    pub async fn changed(&self) {
        self.shared.changed.notified().await;
    }

    pub async fn wait_until_applied(&self, index: u64) {
        loop {
            let changed = self.shared.changed.notified();
            if *self.shared.changes.borrow() >= index {
                return;
            }
            changed.await;
        }
    }
}

/// Provides the outcomes of proposals, independently of the state's type.
pub trait OutcomeSource: Send + Sync {
    /// Waits until this replica has applied all the proposals, and returns their outcomes and the applied
    /// index. This is best effort and may never resolve.
    fn wait_for_outcomes<'a>(&'a self, proposals: &'a [ProposalId]) -> BoxFuture<'a, (Vec<Bytes>, u64)>;
}

impl<S: Replicated> OutcomeSource for Machine<S> {
    fn wait_for_outcomes<'a>(&'a self, proposals: &'a [ProposalId]) -> BoxFuture<'a, (Vec<Bytes>, u64)> {
        let lookup = move || {
            let applied = self.shared.applied.try_read()?;
            let outcomes = proposals.iter().map(|id| applied.contents.sessions.outcome(id).cloned());
            Some((outcomes.collect::<Option<_>>()?, index_of(applied.last)))
        };
        Box::pin(async move {
            loop {
                self.changed().await;
                if let Some(lookup) = lookup() {
                    return lookup;
                }
            }
        })
    }
}

impl<S: Replicated> Shared<S> {
    #[allow(clippy::result_large_err, reason = "openraft requires this type")]
    fn apply(
        &self,
        mut applied: RwLockWriteGuard<'_, Applied<S>>,
        entries: &[Entry],
    ) -> Result<Vec<Outcomes>, StorageError> {
        let mut outcomes = Vec::with_capacity(entries.len());
        for entry in entries {
            self.growth.record_applied(command_bytes(entry));
            outcomes.push(applied.apply(entry).map_err(|error| StorageIOError::apply(entry.log_id, &error))?);
        }
        let index = index_of(applied.last);
        drop(applied);
        self.notify(index);
        Ok(outcomes)
    }

    fn notify(&self, index: u64) {
        self.changes.send_replace(index);
        self.changed.notify_waiters();
    }
}

impl<S: Replicated> Applied<S> {
    /// Loads the latest snapshot.
    pub(super) fn load(disk: &dyn Disk, space: &str) -> io::Result<Applied<S>> {
        let Some(file) = disk.snapshot(space)? else { return Ok(Applied::default()) };
        let (meta, contents) = parse(&file.read_all()?)?;
        Ok(Applied { last: meta.last_log_id, membership: meta.last_membership, contents })
    }

    pub(super) fn save(&self, disk: &dyn Disk, space: &str) -> io::Result<Snapshot> {
        let meta = SnapshotMeta {
            last_log_id: self.last,
            last_membership: self.membership.clone(),
            snapshot_id: self.last.map(|id| id.to_string()).unwrap_or_default(),
        };
        let bytes = encode_snapshot(&meta, &self.contents)?;
        let file = disk.save_snapshot(space, &file_name(&meta), &bytes)?;
        Ok(Snapshot { meta, snapshot: Box::new(file) })
    }

    pub(super) fn apply(&mut self, entry: &Entry) -> io::Result<Outcomes> {
        let outcomes = match &entry.payload {
            EntryPayload::Blank => Outcomes::default(),
            EntryPayload::Normal(batch) => self.contents.apply(batch)?,
            EntryPayload::Membership(membership) => {
                self.membership = StoredMembership::new(Some(entry.log_id), membership.clone());
                Outcomes::default()
            }
        };
        self.last = Some(entry.log_id);
        Ok(outcomes)
    }
}

/// Returns whether the command can be decoded. The leader checks forwarded proposals, because an undecodable
/// entry would stop every replica.
pub fn decodes<S: Replicated>(command: &[u8]) -> bool {
    wire::decode::<S::Command>(command).is_ok()
}

impl<S: Replicated> Contents<S> {
    fn apply(&mut self, batch: &Batch) -> io::Result<Outcomes> {
        batch
            .proposals
            .iter()
            .map(|proposal| self.apply_one(proposal))
            .collect::<io::Result<Vec<_>>>()
            .map(Outcomes)
    }

    fn apply_one(&mut self, proposal: &Proposal) -> io::Result<Bytes> {
        if proposal.version != Proposal::VERSION {
            return Err(io::Error::other(format!("version {} of a proposal is unknown", proposal.version)));
        }
        match self.sessions.look_up(&proposal.id) {
            ProposalStatus::Duplicate(outcome) => Ok(outcome),
            ProposalStatus::Expired => Ok(Bytes::default()),
            ProposalStatus::New => {
                let command = wire::decode(&proposal.command.0).map_err(io::Error::other)?;
                let outcome = Bytes(wire::encode(&self.state.apply(command)).map_err(io::Error::other)?);
                self.sessions.record(&proposal.id, outcome.clone());
                Ok(outcome)
            }
        }
    }
}

impl<S: Replicated> RaftStateMachine<TypeConfig> for StateMachine<S> {
    type SnapshotBuilder = Builder<S>;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let applied = self.shared.applied.read();
        Ok((applied.last, applied.membership.clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Outcomes>, StorageError>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        if entries.iter().map(command_bytes).sum::<usize>() <= INLINE_APPLY_BYTES_MAX
            && let Some(applied) = self.shared.applied.try_write()
        {
            return self.shared.apply(applied, &entries);
        }
        // The batch is large or a reader holds the lock. Offload it so that heartbeats are not delayed.
        let shared = Arc::clone(&self.shared);
        let applied =
            self.shared.executor.run(move || Ok(shared.apply(shared.applied.write(), &entries))).await;
        applied.map_err(|error| StorageIOError::write_state_machine(&error))?
    }

    /// Clones the state on the blocking pool, because cloning a large state would delay heartbeats. No
    /// entries are applied until this returns.
    async fn get_snapshot_builder(&mut self) -> Builder<S> {
        let shared = Arc::clone(&self.shared);
        let applied = self.shared.executor.run(move || Ok(shared.applied.read().clone())).await;
        Builder { shared: Arc::clone(&self.shared), reporter: self.reporter.clone(), applied: applied.ok() }
    }

    async fn begin_receiving_snapshot(&mut self) -> Result<Box<SnapshotFile>, StorageError> {
        Ok(Box::new(SnapshotFile::new(MemoryBytes(Arc::default()))))
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta,
        snapshot: Box<SnapshotFile>,
    ) -> Result<(), StorageError> {
        let shared = Arc::clone(&self.shared);
        let installed = self
            .shared
            .executor
            .run(move || {
                let bytes = snapshot.read_all()?;
                let (meta, contents) = parse::<S>(&bytes)?;
                shared.growth.record_snapshot(snapshot.bytes_total());
                shared.disk.save_snapshot(&shared.space, &file_name(&meta), &bytes)?;
                let applied = Applied { last: meta.last_log_id, membership: meta.last_membership, contents };
                let replaced = std::mem::replace(&mut *shared.applied.write(), applied);
                shared.notify(index_of(meta.last_log_id));
                drop(replaced);
                Ok(meta.last_log_id)
            })
            .await;
        self.reporter.report(installed.as_ref().copied());
        installed
            .map(drop)
            .map_err(|error| StorageIOError::write_snapshot(Some(meta.signature()), &error).into())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot>, StorageError> {
        let shared = Arc::clone(&self.shared);
        let current = self
            .shared
            .executor
            .run(move || {
                let Some(file) = shared.disk.snapshot(&shared.space)? else { return Ok(None) };
                let meta = parse_meta(&file)?;
                Ok(Some(Snapshot { meta, snapshot: Box::new(file) }))
            })
            .await;
        current.map_err(|error| StorageIOError::read_snapshot(None, &error).into())
    }
}

/// Holds a copy of the state, so that entries can be applied while the snapshot is written.
pub struct Builder<S: Replicated> {
    shared: Arc<Shared<S>>,
    reporter: SnapshotReporter,
    applied: Option<Applied<S>>,
}

impl<S: Replicated> RaftSnapshotBuilder<TypeConfig> for Builder<S> {
    async fn build_snapshot(&mut self) -> Result<Snapshot, StorageError> {
        let shared = Arc::clone(&self.shared);
        let applied = self.applied.take().unwrap_or_else(|| shared.applied.read().clone());
        let built = self.shared.executor.run(move || applied.save(&*shared.disk, &shared.space)).await;
        self.reporter.report(built.as_ref().map(|built| built.meta.last_log_id));
        let built = built.inspect(|built| self.shared.growth.record_snapshot(built.snapshot.bytes_total()));
        built.map_err(|error| StorageIOError::write_snapshot(None, &error).into())
    }
}

fn index_of(last: Option<LogId>) -> u64 {
    last.map_or(0, |id| id.index)
}

/// Returns a file name that sorts from oldest to newest.
fn file_name(meta: &SnapshotMeta) -> String {
    let (index, term) = meta.last_log_id.map_or((0, 0), |id| (id.index, id.leader_id.term));
    format!("{index:020}-{term:020}")
}

fn encode_snapshot<S: Replicated>(meta: &SnapshotMeta, contents: &Contents<S>) -> io::Result<Vec<u8>> {
    let header = wire::encode(&Header { meta: meta.clone() }).map_err(io::Error::other)?;
    let body = wire::encode(contents).map_err(io::Error::other)?;
    let header_length = u32::try_from(header.len()).map_err(io::Error::other)?.to_be_bytes();
    let mut checksum = crc32fast::Hasher::new();
    for part in [&header_length[..], &header, &body] {
        checksum.update(part);
    }
    Ok([&MAGIC[..], &checksum.finalize().to_be_bytes(), &header_length, &header, &body].concat())
}

fn parse<S: Replicated>(bytes: &[u8]) -> io::Result<(SnapshotMeta, Contents<S>)> {
    let (prefix, rest) = bytes.split_at_checked(PREFIX_BYTES).ok_or_else(|| corrupt("it is too short"))?;
    let (checksum, header_length) = parse_prefix(prefix)?;
    if crc32fast::hash(&bytes[MAGIC.len() + 4..]) != checksum {
        return Err(corrupt("its checksum differs"));
    }
    let (header, body) =
        rest.split_at_checked(header_length).ok_or_else(|| corrupt("its header is truncated"))?;
    let header: Header = wire::decode(header).map_err(|error| corrupt(&error.to_string()))?;
    let contents = wire::decode(body).map_err(|error| corrupt(&error.to_string()))?;
    Ok((header.meta, contents))
}

fn parse_meta(file: &SnapshotFile) -> io::Result<SnapshotMeta> {
    let (_, header_length) = parse_prefix(&file.read_at(0, PREFIX_BYTES)?)?;
    if file.bytes_total() < (PREFIX_BYTES + header_length) as u64 {
        return Err(corrupt("its header is truncated"));
    }
    let header = file.read_at(PREFIX_BYTES as u64, header_length)?;
    let header: Header = wire::decode(&header).map_err(|error| corrupt(&error.to_string()))?;
    Ok(header.meta)
}

/// Returns the checksum and the header length in bytes.
fn parse_prefix(prefix: &[u8]) -> io::Result<(u32, usize)> {
    let numbers = prefix.strip_prefix(MAGIC).ok_or_else(|| corrupt("its header is invalid"))?;
    let number =
        |at: usize| numbers.get(at..at + 4).and_then(|bytes| bytes.try_into().ok()).map(u32::from_be_bytes);
    match (number(0), number(4)) {
        (Some(checksum), Some(header_length)) => Ok((checksum, header_length as usize)),
        _ => Err(corrupt("it is too short")),
    }
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the snapshot is damaged: {reason}"))
}
