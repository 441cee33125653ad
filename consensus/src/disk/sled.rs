//! Storage in one sled database per node, with snapshots in separate files.
//!
//! This module works around four problems in sled:
//! - `flush` uses `sync_file_range`, which is not durable, so [`Disk::sync`] adds an fdatasync.
//! - Pages over 128 KiB go to files that sled never syncs. A page holds several values, so values are split
//!   into 4 KiB chunks.
//! - A crash can leave its own metadata files incomplete, and it then refuses to open, so they are removed first.
//! - Its lock error is obscure, so a separate lock file is acquired first.

use std::fs::{self, File, OpenOptions, TryLockError};
use std::io::{self, Write};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};

use super::{Change, Disk, Pair, SnapshotBytes, SnapshotFile, SnapshotSink, journal};

const FORMAT_KEY: &[u8] = b"format";
const PLAIN: &[u8] = b"1";
/// Format in which the latest writes are in a journal.
const JOURNALED: &[u8] = b"2";
const JOURNAL_KEY: &[u8] = b"journal";
const CACHE_BYTES: u64 = 2 * 1024 * 1024;
/// A sled leaf holds up to 17 chunks and must stay below 128 KiB, a quarter of a sled segment.
const CHUNK_BYTES_MAX: usize = 4 * 1024;
/// How long to wait for an exiting process to release the lock.
const LOCK_TIMEOUT: Duration = Duration::from_secs(2);
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(20);
const SNAPSHOT_SUFFIX: &str = ".snapshot";
const TEMPORARY_SUFFIX: &str = ".tmp";
const SLED_CONFIG: &str = "conf";
const SLED_TEMPORARY_SUFFIX: &str = ".generating";

/// Values are stored in chunks: `key ‖ chunk number (u16)` → `continuation flag (u8) ‖ bytes`.
const LAST_CHUNK: u8 = 0;
const MORE_CHUNKS: u8 = 1;

pub struct SledDisk {
    db: sled::Db,
    /// A second handle to sled's data file. An fdatasync on it covers sled's dirty pages and the file length.
    data: File,
    snapshots_dir: PathBuf,
    temp_counter: AtomicU64,
    _lock: File,
}

impl SledDisk {
    pub fn open(data_dir: &Path) -> anyhow::Result<SledDisk> {
        fs::create_dir_all(data_dir).with_context(|| format!("create {}", data_dir.display()))?;
        let lock = lock(data_dir)?;
        let sled_dir = data_dir.join("sled");
        remove_incomplete_metadata(&sled_dir).with_context(|| format!("clean up {}", sled_dir.display()))?;
        let db =
            open_sled(&sled_dir).with_context(|| format!("open the Raft log in {}", sled_dir.display()))?;
        File::open(sled_dir.join(SLED_CONFIG))
            .and_then(|file| file.sync_all())
            .context("sync sled's settings")?;
        let data = File::open(sled_dir.join("db")).context("open sled's data file")?;
        let snapshots_dir = data_dir.join("snapshots");
        fs::create_dir_all(&snapshots_dir).with_context(|| format!("create {}", snapshots_dir.display()))?;
        let disk = SledDisk { db, data, snapshots_dir, temp_counter: AtomicU64::new(0), _lock: lock };
        disk.check_format()?;
        disk.sync().context("sync the Raft log")?;
        // Make the directory entries durable too.
        for dir in [sled_dir.as_path(), data_dir, data_dir.parent().unwrap_or(data_dir)] {
            sync_dir(dir).with_context(|| format!("sync {}", dir.display()))?;
        }
        disk.recover_snapshots().context("clean up after unfinished snapshots")?;
        Ok(disk)
    }

    fn check_format(&self) -> anyhow::Result<()> {
        match self.db.get(FORMAT_KEY)? {
            Some(version) if version == PLAIN || version == JOURNALED => {}
            None if self.db.tree_names().len() == 1 => {
                self.db.insert(FORMAT_KEY, PLAIN)?;
            }
            found => bail!(
                "the Raft log has format {:?}; this version reads \"1\" and \"2\" only",
                found.map(|version| String::from_utf8_lossy(&version).into_owned()),
            ),
        }
        Ok(())
    }

    /// Returns the journal key, or `None` if there is no journal.
    pub fn journal_key(&self) -> anyhow::Result<Option<journal::Key>> {
        let key = self.db.get(JOURNAL_KEY)?;
        key.map(|key| key.as_ref().try_into().context("the key of the journal is damaged")).transpose()
    }

    /// Stores the journal key and syncs all writes.
    pub fn set_journal_key(&self, key: &journal::Key) -> io::Result<()> {
        let mut batch = sled::Batch::default();
        batch.insert(FORMAT_KEY, JOURNALED);
        batch.insert(JOURNAL_KEY, key);
        self.db.apply_batch(batch)?;
        self.sync()
    }

    pub fn keys(&self, space: &str, range: Range<Vec<u8>>) -> io::Result<Vec<Vec<u8>>> {
        let mut keys = Vec::new();
        for chunk_key in self.tree(space)?.range(range).keys() {
            let chunk_key = chunk_key?;
            keys.push(chunk_key[..chunk_key.len().saturating_sub(2)].to_vec());
        }
        keys.dedup();
        Ok(keys)
    }

    pub fn pairs(
        &self,
        space: &str,
        range: Range<Vec<u8>>,
    ) -> io::Result<impl Iterator<Item = io::Result<Pair>>> {
        let mut chunks = self.tree(space)?.range(range);
        Ok(std::iter::from_fn(move || next_pair(&mut chunks).transpose()))
    }

    /// Like [`Disk::write`], but takes the final value of each key. `None` removes the key.
    pub fn write_pairs(&self, space: &str, pairs: &[(&Vec<u8>, &Option<Vec<u8>>)]) -> io::Result<()> {
        let tree = self.tree(space)?;
        let mut batch = sled::Batch::default();
        for (key, value) in pairs {
            replace(&tree, &mut batch, key, value.as_deref())?;
        }
        Ok(tree.apply_batch(batch)?)
    }

    fn tree(&self, space: &str) -> io::Result<sled::Tree> {
        Ok(self.db.open_tree(space)?)
    }

    fn snapshot_dir(&self, space: &str) -> PathBuf {
        self.snapshots_dir.join(space.replace('/', "."))
    }

    fn temporary(&self, dir: &Path) -> PathBuf {
        let number = self.temp_counter.fetch_add(1, Ordering::Relaxed);
        dir.join(format!("{number}{TEMPORARY_SUFFIX}"))
    }

    fn recover_snapshots(&self) -> io::Result<()> {
        for space in fs::read_dir(&self.snapshots_dir)? {
            let dir = space?.path();
            for path in files_with_suffix(&dir, TEMPORARY_SUFFIX)? {
                fs::remove_file(path)?;
            }
            // A killed process may have renamed a snapshot without syncing it. The log is about to rely on it.
            sync_dir(&dir)?;
        }
        Ok(())
    }
}

impl Disk for SledDisk {
    fn spaces(&self) -> io::Result<Vec<String>> {
        let mut names: Vec<String> =
            self.db.tree_names().iter().filter_map(|name| String::from_utf8(name.to_vec()).ok()).collect();
        names.retain(|name| name != "__sled__default");
        names.sort();
        Ok(names)
    }

    fn get(&self, space: &str, key: &[u8]) -> io::Result<Option<Vec<u8>>> {
        let pairs = self.scan(space, key.to_vec()..successor(key), usize::MAX)?;
        Ok(pairs.into_iter().find(|(found, _)| found == key).map(|(_, value)| value))
    }

    fn scan(&self, space: &str, range: Range<Vec<u8>>, bytes_max: usize) -> io::Result<Vec<Pair>> {
        let (mut pairs, mut bytes) = (Vec::new(), 0);
        for pair in self.pairs(space, range)? {
            let pair = pair?;
            bytes += pair.1.len();
            pairs.push(pair);
            if bytes >= bytes_max {
                break;
            }
        }
        Ok(pairs)
    }

    fn last(&self, space: &str, range: Range<Vec<u8>>) -> io::Result<Option<Pair>> {
        let Some(chunk) = self.tree(space)?.range(range).next_back() else { return Ok(None) };
        let (chunk_key, chunk) = chunk?;
        let (key, _, _) = parse_chunk(&chunk_key, &chunk)?;
        let key = key.to_vec();
        Ok(self.get(space, &key)?.map(|value| (key, value)))
    }

    fn write(&self, space: &str, changes: Vec<Change>) -> io::Result<()> {
        let tree = self.tree(space)?;
        // Fast path for appends: replacing at most one chunk with one chunk is atomic without a batch. A
        // batch costs an extra manifest, which sled writes and waits for separately.
        if let [Change::Put { key, value }] = changes.as_slice()
            && value.len() <= CHUNK_BYTES_MAX
            && existing_chunks(&tree, key)?.len() <= 1
        {
            for (chunk_key, chunk) in split_into_chunks(key, value)? {
                tree.insert(chunk_key, chunk)?;
            }
            return Ok(());
        }
        let mut batch = sled::Batch::default();
        for change in changes {
            match change {
                Change::Put { key, value } => replace(&tree, &mut batch, &key, Some(&value))?,
                Change::RemoveRange(range) => {
                    for key in tree.range(range).keys() {
                        batch.remove(key?);
                    }
                }
            }
        }
        Ok(tree.apply_batch(batch)?)
    }

    fn sync(&self) -> io::Result<()> {
        self.db.flush()?;
        self.data.sync_data()
    }

    fn snapshot(&self, space: &str) -> io::Result<Option<SnapshotFile>> {
        let newest = files_with_suffix(&self.snapshot_dir(space), SNAPSHOT_SUFFIX)?.into_iter().max();
        newest.map(|path| FileBytes::open(&path)).transpose()
    }

    fn save_snapshot(&self, space: &str, name: &str, bytes: &[u8]) -> io::Result<SnapshotFile> {
        let dir = self.snapshot_dir(space);
        fs::create_dir_all(&dir)?;
        sync_dir(&self.snapshots_dir)?;
        let temporary = self.temporary(&dir);
        let path = dir.join(format!("{name}{SNAPSHOT_SUFFIX}"));
        let mut file = File::create(&temporary)?;
        file.write_all(bytes)?;
        file.sync_all()?;
        fs::rename(&temporary, &path)?;
        sync_dir(&dir)?;
        let saved = FileBytes::open(&path)?;
        // A newer snapshot may have been installed while this one was being built.
        let all = files_with_suffix(&dir, SNAPSHOT_SUFFIX)?;
        let newest = all.iter().max();
        for old in all.iter().filter(|path| Some(*path) != newest) {
            fs::remove_file(old)?;
        }
        Ok(saved)
    }

    fn receive_snapshot(&self, space: &str) -> io::Result<Box<dyn SnapshotSink>> {
        let dir = self.snapshot_dir(space);
        fs::create_dir_all(&dir)?;
        let path = self.temporary(&dir);
        let file = OpenOptions::new().read(true).write(true).create(true).truncate(true).open(&path)?;
        Ok(Box::new(FileSink { bytes: FileBytes { file, length: 0, temporary: Some(path) } }))
    }
}

/// Reassembles the next pair from its chunks.
fn next_pair(chunks: &mut sled::Iter) -> io::Result<Option<Pair>> {
    let mut partial: Option<Pair> = None;
    for chunk in chunks {
        let (chunk_key, chunk) = chunk?;
        let (key, more, body) = parse_chunk(&chunk_key, &chunk)?;
        let (_, value) = partial.get_or_insert_with(|| (key.to_vec(), Vec::new()));
        value.extend_from_slice(body);
        if more == LAST_CHUNK {
            return Ok(partial);
        }
    }
    match partial {
        None => Ok(None),
        Some(_) => Err(corrupt("a value's last chunk is missing")),
    }
}

fn replace(tree: &sled::Tree, batch: &mut sled::Batch, key: &[u8], value: Option<&[u8]>) -> io::Result<()> {
    // A longer previous value would leave trailing chunks behind.
    for old in existing_chunks(tree, key)? {
        batch.remove(old);
    }
    for (chunk_key, chunk) in
        value.map(|value| split_into_chunks(key, value)).transpose()?.unwrap_or_default()
    {
        batch.insert(chunk_key, chunk);
    }
    Ok(())
}

fn existing_chunks(tree: &sled::Tree, key: &[u8]) -> io::Result<Vec<sled::IVec>> {
    let chunks = tree.range(key.to_vec()..successor(key)).keys();
    let ours = |chunk_key: &sled::IVec| chunk_key.len() == key.len() + 2;
    Ok(chunks.collect::<Result<Vec<_>, _>>()?.into_iter().filter(ours).collect())
}

/// Removes files that sled can recreate. It mistakes the temporary file of its page table for the finished one, and
/// never syncs its settings.
fn remove_incomplete_metadata(sled_dir: &Path) -> io::Result<()> {
    for path in files_with_suffix(sled_dir, SLED_TEMPORARY_SUFFIX)? {
        fs::remove_file(path)?;
    }
    let config = sled_dir.join(SLED_CONFIG);
    if fs::read(&config).is_ok_and(|bytes| bytes.iter().all(|byte| *byte == 0)) {
        fs::remove_file(config)?;
    }
    Ok(())
}

/// Opens sled, retrying while it is locked. Its background threads may hold the lock briefly after this
/// process closes the database.
fn open_sled(dir: &Path) -> sled::Result<sled::Db> {
    let config = sled::Config::new().path(dir).cache_capacity(CACHE_BYTES).flush_every_ms(None);
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match config.open() {
            Err(error) if error.to_string().contains("acquire lock") && Instant::now() < deadline => {
                thread::sleep(LOCK_RETRY_INTERVAL);
            }
            opened => return opened,
        }
    }
}

fn lock(data_dir: &Path) -> anyhow::Result<File> {
    let path = data_dir.join("lock");
    let file = OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .with_context(|| format!("open {}", path.display()))?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::WouldBlock) if Instant::now() < deadline => thread::sleep(LOCK_RETRY_INTERVAL),
            Err(TryLockError::WouldBlock) => {
                bail!("{} is in use: another node runs with this data directory", data_dir.display())
            }
            Err(TryLockError::Error(error)) => {
                return Err(error).with_context(|| format!("lock {}", path.display()));
            }
        }
    }
}

pub(super) fn sync_dir(dir: &Path) -> io::Result<()> {
    let dir = if dir.as_os_str().is_empty() { Path::new(".") } else { dir };
    File::open(dir)?.sync_all()
}

fn files_with_suffix(dir: &Path, suffix: &str) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };
    let mut paths = Vec::new();
    for entry in entries {
        let path = entry?.path();
        if path.to_string_lossy().ends_with(suffix) {
            paths.push(path);
        }
    }
    Ok(paths)
}

fn split_into_chunks(key: &[u8], value: &[u8]) -> io::Result<Vec<Pair>> {
    let chunks = value.len().div_ceil(CHUNK_BYTES_MAX).max(1);
    (0..chunks)
        .map(|number| {
            let number_bytes = u16::try_from(number).map_err(io::Error::other)?.to_be_bytes();
            let from = number * CHUNK_BYTES_MAX;
            let body = &value[from..value.len().min(from + CHUNK_BYTES_MAX)];
            let more = if number + 1 < chunks { MORE_CHUNKS } else { LAST_CHUNK };
            Ok(([key, &number_bytes].concat(), [&[more], body].concat()))
        })
        .collect()
}

fn parse_chunk<'a>(chunk_key: &'a [u8], chunk: &'a [u8]) -> io::Result<(&'a [u8], u8, &'a [u8])> {
    let key = chunk_key.len().checked_sub(2).map(|at| &chunk_key[..at]);
    match (key, chunk.split_first()) {
        (Some(key), Some((more, body))) => Ok((key, *more, body)),
        _ => Err(corrupt("a chunk is too short")),
    }
}

/// Returns the exclusive upper bound of `key` and all its chunk keys.
fn successor(key: &[u8]) -> Vec<u8> {
    [key, &[0xff, 0xff, 0]].concat()
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the Raft log is damaged: {reason}"))
}

struct FileBytes {
    file: File,
    length: u64,
    /// A file to delete when the last handle is dropped.
    temporary: Option<PathBuf>,
}

impl FileBytes {
    fn open(path: &Path) -> io::Result<SnapshotFile> {
        let file = File::open(path)?;
        let length = file.metadata()?.len();
        Ok(SnapshotFile::new(FileBytes { file, length, temporary: None }))
    }
}

impl SnapshotBytes for FileBytes {
    fn bytes_total(&self) -> u64 {
        self.length
    }

    fn read_at(&self, offset: u64, length: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; length];
        self.file.read_exact_at(&mut bytes, offset)?;
        Ok(bytes)
    }
}

impl Drop for FileBytes {
    fn drop(&mut self) {
        if let Some(path) = &self.temporary
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!(path = %path.display(), %error, "cannot remove a received snapshot");
        }
    }
}

struct FileSink {
    bytes: FileBytes,
}

impl SnapshotSink for FileSink {
    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.bytes.file.write_all(bytes)?;
        self.bytes.length += bytes.len() as u64;
        Ok(())
    }

    fn finish(self: Box<Self>) -> io::Result<SnapshotFile> {
        Ok(SnapshotFile::new(self.bytes))
    }
}
