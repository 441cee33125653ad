//! The storage interface for replicas: named spaces of ordered key-value pairs, with one snapshot per space.
//!
//! A write is durable only after the next [`Disk::sync`]. A snapshot is durable as soon as it has been saved.

use std::fmt;
use std::future::Future;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use latency::SimulatedLatency;

pub mod export;
mod journal;
pub mod journaled;
pub mod latency;
#[cfg(feature = "simulation")]
pub mod memory;
mod memtable;
pub mod sled;

/// Key prefix of log entries. Unlike other pairs, these are short-lived.
pub const LOG_ENTRY_PREFIX: &[u8] = b"log/";

pub trait Disk: Send + Sync + 'static {
    /// Returns the names of all spaces that have been written to.
    fn spaces(&self) -> io::Result<Vec<String>>;

    fn get(&self, space: &str, key: &[u8]) -> io::Result<Option<Vec<u8>>>;

    /// Returns pairs in key order, stopping once the values reach `bytes_max` bytes. The first pair is always
    /// included.
    fn scan(&self, space: &str, range: Range<Vec<u8>>, bytes_max: usize) -> io::Result<Vec<Pair>>;

    /// Returns the pair with the greatest key in the range.
    fn last(&self, space: &str, range: Range<Vec<u8>>) -> io::Result<Option<Pair>>;

    /// Applies the changes atomically, ordered after all earlier writes.
    fn write(&self, space: &str, changes: Vec<Change>) -> io::Result<()>;

    /// A non-blocking [`Disk::write`]. Returns the changes unapplied if writing them might block.
    fn try_write(&self, space: &str, changes: Vec<Change>) -> io::Result<Option<Vec<Change>>> {
        self.write(space, changes).map(|()| None)
    }

    /// Makes all earlier writes durable.
    fn sync(&self) -> io::Result<()>;

    fn snapshot(&self, space: &str) -> io::Result<Option<SnapshotFile>>;

    /// Saves the snapshot unless a newer one exists. A greater name means a newer snapshot.
    fn save_snapshot(&self, space: &str, name: &str, bytes: &[u8]) -> io::Result<SnapshotFile>;

    /// Returns a sink for a snapshot that arrives in chunks. Dropping an unfinished sink discards its data.
    fn receive_snapshot(&self, space: &str) -> io::Result<Box<dyn SnapshotSink>>;
}

pub type Pair = (Vec<u8>, Vec<u8>);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    Put { key: Vec<u8>, value: Vec<u8> },
    RemoveRange(Range<Vec<u8>>),
}

/// A handle to a snapshot's bytes, which stay readable even after a newer snapshot replaces them.
#[derive(Clone)]
pub struct SnapshotFile(Arc<dyn SnapshotBytes>);

pub trait SnapshotBytes: Send + Sync {
    fn bytes_total(&self) -> u64;
    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>>;
}

pub trait SnapshotSink: Send {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    fn finish(self: Box<Self>) -> io::Result<SnapshotFile>;
}

impl SnapshotFile {
    pub fn new(bytes: impl SnapshotBytes + 'static) -> SnapshotFile {
        SnapshotFile(Arc::new(bytes))
    }

    pub fn bytes_total(&self) -> u64 {
        self.0.bytes_total()
    }

    pub fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        self.0.read_at(offset, length)
    }

    pub fn read_all(&self) -> io::Result<Vec<u8>> {
        let length = usize::try_from(self.0.bytes_total()).map_err(io::Error::other)?;
        self.0.read_at(0, length)
    }
}

impl fmt::Debug for SnapshotFile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SnapshotFile({} bytes)", self.0.bytes_total())
    }
}

/// Snapshot bytes in memory. Also used as an empty placeholder.
pub(crate) struct MemoryBytes(pub(crate) Arc<Vec<u8>>);

impl SnapshotBytes for MemoryBytes {
    fn bytes_total(&self) -> u64 {
        self.0.len() as u64
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let from = usize::try_from(offset).map_err(io::Error::other)?;
        let bytes = from.checked_add(length).and_then(|to| self.0.get(from..to));
        bytes.map(<[u8]>::to_vec).ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
    }
}

/// Determines where blocking [`Disk`] calls run.
#[derive(Clone)]
pub enum DiskExecutor {
    /// On Tokio's blocking thread pool.
    Threads,
    /// Inline, after a delay on the runtime's clock. Used with simulated time.
    Simulated(Arc<SimulatedLatency>),
}

impl DiskExecutor {
    pub fn run<T, W>(&self, work: W) -> impl Future<Output = io::Result<T>> + use<T, W>
    where
        T: Send + 'static,
        W: FnOnce() -> io::Result<T> + Send + 'static,
    {
        let executor = self.clone();
        async move {
            match executor {
                DiskExecutor::Threads => flatten(tokio::task::spawn_blocking(work)).await,
                DiskExecutor::Simulated(latency) => {
                    latency.wait().await;
                    work()
                }
            }
        }
    }
}

async fn flatten<T>(
    task: impl Future<Output = Result<io::Result<T>, tokio::task::JoinError>>,
) -> io::Result<T> {
    match task.await {
        Ok(result) => result,
        Err(error) => Err(io::Error::other(error)),
    }
}
