//! Writes incremental checkpoints of a sandbox's disk, and keeps the index that each was based on.
//!
//! ```text
//! <sandbox>/checkpoints/<mark>    the disk's index at the latest checkpoint, and at the previous one in
//!                                 case the latest layer was not stored
//! ```
//!
//! Large changes are mostly read ahead, while the sandbox keeps running. Only the files that change in the
//! meantime are read while it is frozen. A write sets the ctime when it begins, so a read-ahead first waits for
//! the writes in progress: every write then either precedes the read, or marks its file as changed.
//!
//! A checkpoint is a stack of layers on top of the sandbox's image. To keep the stack shallow, each new layer
//! absorbs the small layers before it. Once most of the stack is obsolete, one layer replaces it, except for
//! the bases of patches that are still mostly current.

pub(crate) mod index_cache;
pub(crate) mod verification;

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use self::index_cache::IndexCache;
use self::verification::Tracking;
use super::Sandbox;
use super::live::Live;
use crate::capabilities::Changes;
use crate::embedded::storage::change_journal::{ChangeJournal, Position};
use crate::embedded::storage::disk::{commit_every_second, device, fs_dir};
use crate::embedded::storage::layer_stream::stream;
use crate::embedded::storage::layers::diff::{EMPTY_LAYER_BYTES, ReadMode, write_changes_as};
use crate::embedded::storage::layers::overlay::OverlayDirs;
use crate::embedded::storage::layers::{Index, file_clock_ns};
use crate::embedded::storage::write_counter::{self, sectors_written};
use crate::image::LayerFormat;
use crate::sync_counter::{SyncCount, SyncCounter};

/// Reading more than this would keep the sandbox frozen for more than a few tens of milliseconds.
const FROZEN_READ_BYTES_MAX: u64 = 8 << 20;
/// Top layers up to this total size, which is a few entries, are always merged into the next layer.
const TINY_MERGE_BYTES: u64 = 16 << 10;
/// The most that a shallow stack merges. It is small, because a reply or a fork waits for the merge.
const SHALLOW_MERGE_BYTES: u64 = 256 << 10;
/// From this depth on, larger layers are merged too.
const DEEP_LAYERS: usize = 16;
/// In a deep stack, top layers up to this total size are merged into the next layer.
const MERGE_BYTES_MIN: u64 = FROZEN_READ_BYTES_MAX;
/// The merge threshold is at least the stack size divided by this, so that large disks do not get more
/// layers.
const MERGE_DIVISOR: u64 = 16;
/// The index size for a few hundred files.
const SMALL_INDEX_BYTES: u64 = 16 << 10;
/// The changes are estimated if at most 512 KiB were written to the device. Every changed inode is written, so
/// this limits the number of small files that the estimate can miss.
const ESTIMATE_SECTORS_MAX: u64 = 1024;
const LAYERS_MAX: usize = 48;
/// A rewrite retains at most this many layers, so that the stack is shallow afterwards.
const BASE_LAYERS_MAX: usize = DEEP_LAYERS / 2;
/// The stack is rewritten when it exceeds twice the disk's usage by this much.
const SLACK_BYTES: u64 = 64 << 20;
/// The longest tick of the clock for file timestamps.
const FILE_CLOCK_TICK: Duration = Duration::from_millis(10);
/// How long a mapped page may stay dirty. Until writeback, further writes to it do not update any timestamp.
const WRITEBACK_DELAY_MAX_NS: i64 = 40_000_000_000;

/// Cached state that detects an unchanged disk without scanning its files.
#[derive(Default)]
pub(crate) struct DiskActivity {
    /// A checkpoint mark and the device's write counter. While the counter is the same, the disk matches that
    /// checkpoint.
    since: Option<(u64, u64)>,
    /// A run of the sandbox, and its journal unless it cannot have one.
    journal: Option<(Weak<Live>, Option<Arc<ChangeJournal>>)>,
    commits_every_second: bool,
    indexes: IndexCache,
    /// The latest checkpoints by mark, each with the syncs whose writes it has.
    saved_syncs: Vec<(u64, SyncCount)>,
    /// A checkpoint mark and the expected size of the next layer, as [`has_changed`] has just measured it.
    measured: Option<(u64, u64)>,
    /// The size of the changes between a checkpoint mark and a position of the journal, if it is not 0.
    journal_bytes: Option<((u64, Position), u64)>,
    pub(crate) tracking: Tracking,
}

impl DiskActivity {
    /// Forgets everything that depends on the disk's device.
    pub(crate) fn reset(&mut self, dir: &Path) {
        // Without its index, the next checkpoint has the whole disk.
        let _ = self.indexes.write(dir);
        *self = DiskActivity::default();
    }

    pub(crate) fn saved_syncs(&self, mark: u64) -> Option<SyncCount> {
        self.saved_syncs.iter().find(|(saved, _)| *saved == mark).map(|(_, count)| *count)
    }

    fn record_syncs(&mut self, mark: u64, count: Option<SyncCount>) {
        self.saved_syncs.retain(|(saved, _)| *saved != mark);
        self.saved_syncs.splice(..0, count.map(|count| (mark, count)));
        self.saved_syncs.truncate(3);
    }

    fn running_journal(&self) -> Option<Arc<ChangeJournal>> {
        self.journal.as_ref()?.1.clone()
    }
}

/// Returns the journal of the sandbox's current run, which the first call starts.
fn journal(sandbox: &Sandbox) -> Option<Arc<ChangeJournal>> {
    let live = sandbox.live().filter(|live| !live.run.kernel.properties().passes_open_flags);
    let mut activity = sandbox.disk_activity();
    let run = live.as_ref().map(Arc::downgrade);
    if run.as_ref().map(Weak::as_ptr) != activity.journal.as_ref().map(|(run, _)| run.as_ptr()) {
        let start = || {
            device(&sandbox.dir).ok()??;
            let started = ChangeJournal::start(&fs_dir(&sandbox.dir));
            started
                .inspect_err(|error| tracing::debug!(%error, "saves will scan the disk"))
                .ok()
                .map(Arc::new)
        };
        activity.journal = run.map(|run| (run, start()));
    }
    activity.running_journal()
}

/// See [`crate::Checkpoints::write_stamps`]. Blocking.
pub(crate) fn write_stamp(sandbox: &Sandbox) -> Option<u64> {
    if let Some(journal) = journal(sandbox) {
        return Some(journal.stamp());
    }
    let device = device(&sandbox.dir).ok()??;
    if !std::mem::replace(&mut sandbox.disk_activity().commits_every_second, true) {
        // A disk without a journal rejects this. It is saved when the kernel writes it back.
        let _ = commit_every_second(&sandbox.dir);
    }
    write_counter::stamp(device).ok()?
}

fn sync_count(sandbox: &Sandbox) -> Option<SyncCount> {
    SyncCounter::open(device(&sandbox.dir).ok()??).ok()?.read()
}

fn load(sandbox: &Sandbox, mark: u64) -> Option<Arc<StoredIndex>> {
    sandbox.disk_activity().indexes.get(&sandbox.dir, mark)
}

#[derive(Default, Serialize, Deserialize)]
struct StoredIndex {
    index: Index,
    /// Lowest first.
    layers: Vec<Span>,
    /// Set if this was read ahead.
    #[serde(default)]
    ahead: Option<ReadAhead>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct ReadAhead {
    /// The previous checkpoint, which stays valid until the next one is stored.
    of: Option<u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Span {
    /// The layer contains the changes after this checkpoint number.
    from: u32,
    bytes: u64,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    has_patches: bool,
}

/// Returns whether the disk has changed since the checkpoint. The disk must be mounted. Blocking.
pub(crate) fn has_changed(sandbox: &Sandbox, overlay: OverlayDirs, since: Option<u64>) -> io::Result<bool> {
    let journal = journal(sandbox);
    let Some(mark) = since.filter(|_| !sandbox.disk_activity().tracking.is_repair_due()) else {
        return Ok(true);
    };
    let mut syncs = sync_count(sandbox);
    let bytes = match journal {
        Some(journal) => measure_with_journal(sandbox, overlay, mark, &journal),
        None => measure_with_counter(sandbox, &overlay, mark, &mut syncs)?,
    };
    if bytes == 0 {
        sandbox.disk_activity().record_syncs(mark, syncs);
    } else if let Some(stored) = load(sandbox, mark) {
        let expected = bytes.saturating_add(stored.merged_bytes(used_bytes(&fs_dir(&sandbox.dir))));
        sandbox.disk_activity().measured = Some((mark, expected));
    }
    Ok(bytes > 0)
}

/// Returns the size of the changes since the checkpoint `mark`, like [`measure`].
fn measure_with_journal(sandbox: &Sandbox, overlay: OverlayDirs, mark: u64, journal: &ChangeJournal) -> u64 {
    let (position, changed_inodes) = journal.changes_since(Some(mark));
    if changed_inodes.as_ref().is_some_and(|inodes| inodes.is_empty()) {
        return 0;
    }
    // A requested save asks twice.
    let known = sandbox.disk_activity().journal_bytes.take().filter(|(of, _)| *of == (mark, position));
    if let Some((_, bytes)) = known.filter(|_| changed_inodes.is_some()) {
        return bytes;
    }
    let Some(stored) = load(sandbox, mark) else { return u64::MAX };
    let bytes = changed_bytes(&OverlayDirs { changed_inodes, ..overlay }, &stored.index);
    match bytes {
        0 => journal.record_checkpoint(mark, position, stored.index.inodes()),
        _ => sandbox.disk_activity().journal_bytes = Some(((mark, position), bytes)),
    }
    bytes
}

/// Like [`measure_with_journal`], but scans the disk unless its device has had no writes. Updates `syncs` if it syncs
/// the disk for that.
fn measure_with_counter(
    sandbox: &Sandbox,
    overlay: &OverlayDirs,
    mark: u64,
    syncs: &mut Option<SyncCount>,
) -> io::Result<u64> {
    // Scanning a few files is much cheaper than a sync, which hits the host's disk even if nothing was
    // written.
    if fs::metadata(path(&sandbox.dir, mark)).is_ok_and(|file| file.len() <= SMALL_INDEX_BYTES) {
        return Ok(load(sandbox, mark).map_or(u64::MAX, |stored| changed_bytes(overlay, &stored.index)));
    }
    // Sync first, because the device's counter misses cached changes such as directory entries.
    write_back(sandbox)?;
    *syncs = sync_count(sandbox);
    let current = Some(mark).zip(sectors_written(&fs_dir(&sandbox.dir))?);
    let last = sandbox.disk_activity().since;
    if current.is_some() && last == current {
        return Ok(0);
    }
    let Some(stored) = load(sandbox, mark) else { return Ok(u64::MAX) };
    let has_few_writes = last.zip(current).is_some_and(|((last_mark, before), (mark, now))| {
        last_mark == mark && now.checked_sub(before).is_some_and(|sectors| sectors <= ESTIMATE_SECTORS_MAX)
    });
    let estimate = has_few_writes.then(|| estimated_bytes(overlay, &stored.index)).flatten();
    let bytes = estimate.unwrap_or_else(|| changed_bytes(overlay, &stored.index));
    if bytes == 0 {
        sandbox.disk_activity().since = current;
    }
    Ok(bytes)
}

/// Makes every change to the disk survive a power cut. The disk must be mounted. Blocking.
pub(crate) fn sync_changes(sandbox: &Sandbox) -> io::Result<()> {
    match journal(sandbox) {
        Some(journal) => journal.sync_if_changed(|| sync(sandbox)),
        None => sync(sandbox),
    }
}

fn sync(sandbox: &Sandbox) -> io::Result<()> {
    Ok(rustix::fs::syncfs(fs::File::open(fs_dir(&sandbox.dir))?)?)
}

/// Syncs the disk if it has its own device, and returns whether it has.
fn write_back(sandbox: &Sandbox) -> io::Result<bool> {
    Ok(device(&sandbox.dir)?.map(|_| sync(sandbox)).transpose()?.is_some())
}

/// Measures the changes since the index was written. Concurrent changes may or may not be detected.
fn changed_bytes(overlay: &OverlayDirs, index: &Index) -> u64 {
    measure(overlay, index, index.number, ReadMode::SizeOnly)
}

/// Estimates small changes without a full scan. Returns `None` if it finds none, or cannot measure them.
fn estimated_bytes(overlay: &OverlayDirs, index: &Index) -> Option<u64> {
    let bytes = measure(overlay, index, index.number, ReadMode::Estimate);
    (1..=FROZEN_READ_BYTES_MAX).contains(&bytes).then_some(bytes)
}

/// Returns how much a save of the changes after checkpoint `from` reads, or `u64::MAX` if that is too much to read
/// while the sandbox is frozen, or cannot be measured.
fn measure(overlay: &OverlayDirs, index: &Index, from: u32, mode: ReadMode) -> u64 {
    let mut out = CountingWriter { out: LimitedSink { remaining: FROZEN_READ_BYTES_MAX as usize }, bytes: 0 };
    let walked = write_changes_as(LayerFormat::Patches, overlay, index, from, i64::MAX, mode, &mut out);
    let bytes = walked.ok().map(|walked| out.bytes - EMPTY_LAYER_BYTES + walked.patch_read_bytes);
    bytes.filter(|bytes| *bytes <= FROZEN_READ_BYTES_MAX).unwrap_or(u64::MAX)
}

/// Returns whether the next layer is within `bytes_max`, based only on the last [`has_changed`] and the disk's
/// usage. The usage omits the image's files in renamed directories.
pub(crate) fn is_known_to_fit(sandbox: &Sandbox, since: Option<u64>, bytes_max: u64) -> bool {
    let measured = sandbox.disk_activity().measured.filter(|(mark, _)| Some(*mark) == since);
    // A plain directory has no usage of its own, but cannot exceed the usage of the host's file system.
    let used =
        rustix::fs::statvfs(fs_dir(&sandbox.dir)).map(|stat| (stat.f_blocks - stat.f_bfree) * stat.f_frsize);
    measured.is_some_and(|(_, expected)| expected <= bytes_max) || used.is_ok_and(|used| used <= bytes_max)
}

/// Scans the disk for the size of the next layer. Returns `None` if the scan fails, for example because of a
/// concurrent change. Patches are not counted, because only reading their files would tell their size.
pub(crate) fn next_layer_bytes(sandbox: &Sandbox, overlay: &OverlayDirs, since: Option<u64>) -> Option<u64> {
    let mode = if sandbox.live().is_some() { ReadMode::Live } else { ReadMode::Quiesced };
    let plan = LayerPlan::new(sandbox, since, mode);
    let mut out = CountingWriter { out: io::sink(), bytes: 0 };
    write_changes_as(
        LayerFormat::Patches,
        overlay,
        &plan.previous.index,
        plan.from,
        i64::MAX,
        ReadMode::SizeOnly,
        &mut out,
    )
    .ok()?;
    Some(out.bytes)
}

/// The disk must be mounted, and the sandbox stopped or frozen until the layer has been read. Blocks.
pub(crate) fn changes(
    sandbox: &Arc<Sandbox>,
    overlay: OverlayDirs,
    since: Option<u64>,
    format: LayerFormat,
) -> io::Result<Changes> {
    LayerPlan::new(sandbox, since, ReadMode::Quiesced).read(sandbox, overlay, format, None)
}

/// Streams most of a running sandbox's changes, or returns `None` if they are small. Call [`has_changed`]
/// immediately before. `wait_for_writes` must return only after the writes that were in progress have ended.
/// Blocking.
pub(crate) fn read_ahead(
    sandbox: &Arc<Sandbox>,
    overlay: OverlayDirs,
    since: Option<u64>,
    format: LayerFormat,
    wait_for_writes: impl FnOnce() -> io::Result<()>,
) -> io::Result<Option<Changes>> {
    let measured = sandbox.disk_activity().measured.take().filter(|(mark, _)| Some(*mark) == since);
    // This usually saves loading the index and scanning the disk.
    if measured.is_some_and(|(_, expected)| expected <= FROZEN_READ_BYTES_MAX) {
        return Ok(None);
    }
    let plan = LayerPlan::new(sandbox, since, ReadMode::Live);
    let changed_inodes = journal(sandbox).and_then(|journal| journal.changes_since(plan.since).1);
    let overlay = OverlayDirs { changed_inodes, ..overlay };
    if measure(&overlay, &plan.previous.index, plan.from, ReadMode::SizeOnly) <= FROZEN_READ_BYTES_MAX {
        return Ok(None);
    }
    // Otherwise, a large file that was written just now would be read again by the next checkpoint.
    std::thread::sleep(FILE_CLOCK_TICK);
    let barrier_ns = file_clock_ns();
    wait_for_writes()?;
    let settled_ns = if write_back(sandbox)? { barrier_ns } else { barrier_ns - WRITEBACK_DELAY_MAX_NS };
    plan.read(sandbox, overlay, format, Some(settled_ns)).map(Some)
}

/// The plan for the next checkpoint layer.
struct LayerPlan {
    since: Option<u64>,
    previous: Arc<StoredIndex>,
    /// The layers that are retained.
    below: Vec<Span>,
    replaces: Option<u32>,
    /// The new layer contains the changes after this checkpoint number.
    from: u32,
    is_repair: bool,
}

impl LayerPlan {
    fn new(sandbox: &Sandbox, since: Option<u64>, mode: ReadMode) -> LayerPlan {
        let is_repair = sandbox.disk_activity().tracking.is_repair_due();
        let since = since.filter(|_| !is_repair);
        let stored = since.and_then(|mark| load(sandbox, mark));
        let retained = stored
            .as_ref()
            .map_or(0, |stored| stored.retained_layers(used_bytes(&fs_dir(&sandbox.dir)), mode));
        let replaces = stored.as_ref().map(|stored| (stored.layers.len() - retained) as u32);
        let previous = stored.unwrap_or_default();
        let newest = if retained == 0 { 0 } else { previous.index.number };
        let from = previous.layers.get(retained).map_or(newest, |span| span.from);
        let below = previous.layers[..retained].to_vec();
        LayerPlan { since, previous, below, replaces, from, is_repair }
    }

    /// `settled_ns` is set if the sandbox is running. All writes that began before that time are on the device.
    fn read(
        self,
        sandbox: &Arc<Sandbox>,
        overlay: OverlayDirs,
        format: LayerFormat,
        settled_ns: Option<i64>,
    ) -> io::Result<Changes> {
        let mode = if settled_ns.is_some() { ReadMode::Live } else { ReadMode::Quiesced };
        let LayerPlan { since, previous, below: mut layers, replaces, from, is_repair } = self;
        let before = previous.ahead.and_then(|ahead| ahead.of);
        let ahead = (mode == ReadMode::Live).then_some(ReadAhead { of: before.or(since) });

        let (writes, syncs) = (sectors_written(&fs_dir(&sandbox.dir))?, sync_count(sandbox));
        let journal = journal(sandbox);
        let (position, changed_inodes) = journal.as_ref().map(|journal| journal.changes_since(since)).unzip();
        let overlay = OverlayDirs { changed_inodes: changed_inodes.flatten(), ..overlay };
        let racy_since_ns = settled_ns.unwrap_or_else(file_clock_ns);
        let mark: u64 = rand::random();
        let sandbox = sandbox.clone();
        let layer = stream(move |out| {
            let mut out = CountingWriter { out, bytes: 0 };
            let index =
                write_changes_as(format, &overlay, &previous.index, from, racy_since_ns, mode, &mut out)?;
            layers.push(Span { from, bytes: out.bytes, has_patches: index.has_patches });
            let (stored, keep) = (Arc::new(StoredIndex { index, layers, ahead }), [since, before]);
            let is_running = sandbox.live().is_some();
            let activity = &mut *sandbox.disk_activity();
            let save = || activity.indexes.insert(&sandbox.dir, (mark, stored.clone()), keep, is_running);
            activity.tracking.finish_checkpoint(stored.index.number, is_repair, save)?;
            activity.since = writes.map(|writes| (mark, writes));
            // A read-ahead is not consistent until a check finds no later changes.
            activity.record_syncs(mark, syncs.filter(|_| ahead.is_none()));
            if let Some((journal, position)) = journal.zip(position) {
                journal.retain_checkpoints(&keep);
                journal.record_checkpoint(mark, position, stored.index.inodes());
            }
            Ok(())
        })?;
        Ok(Changes { layer, mark, replaces, is_repair })
    }
}

impl StoredIndex {
    /// Returns how many layers to retain below the next one.
    fn retained_layers(&self, used_bytes: Option<u64>, mode: ReadMode) -> usize {
        if self.ahead.is_some() && mode == ReadMode::Quiesced {
            // Merging would reread the data that was just read ahead.
            return self.layers.len();
        }
        let total: u64 = self.layers.iter().map(|layer| layer.bytes).sum();
        let used_bytes = used_bytes.map(|used| used + self.index.renamed_bytes);
        let is_stale =
            used_bytes.is_some_and(|used| total > used.saturating_mul(2).saturating_add(SLACK_BYTES));
        if is_stale || self.layers.len() >= LAYERS_MAX {
            return self.base_layers(used_bytes);
        }
        let is_deep = self.layers.len() >= DEEP_LAYERS;
        let merge_bytes =
            if is_deep { MERGE_BYTES_MIN.max(total / MERGE_DIVISOR) } else { SHALLOW_MERGE_BYTES };
        let (mut retained, mut above) = (self.layers.len(), 0);
        for (level, layer) in self.layers.iter().enumerate().rev() {
            // Forks share an assembled file only while its patch stays in the same layer.
            if above + layer.bytes > merge_bytes || layer.has_patches && !is_deep {
                break;
            }
            // A large layer waits for as much new data, or every save would rewrite it.
            if layer.bytes <= above || !layer.has_patches && above + layer.bytes <= TINY_MERGE_BYTES {
                retained = level;
            }
            above += layer.bytes;
        }
        retained
    }

    /// Returns how many layers a rewrite of the stack retains as the bases of its patches. The result may exceed the
    /// disk's usage by only a half, so that it is not obsolete again soon.
    fn base_layers(&self, used_bytes: Option<u64>) -> usize {
        if !self.layers.iter().any(|layer| layer.has_patches) {
            return 0;
        }
        let used = used_bytes.unwrap_or_else(|| self.index.bytes_since(0));
        let fits = |retained: &usize| {
            let below: u64 = self.layers[..*retained].iter().map(|layer| layer.bytes).sum();
            let merged = self.index.bytes_since(self.layers[*retained].from);
            below.saturating_add(merged) <= used.saturating_add(used / 2)
        };
        // At least two layers are merged, because one alone would not shrink.
        let most = BASE_LAYERS_MAX.min(self.layers.len().saturating_sub(2));
        (1..=most).rev().find(fits).unwrap_or(0)
    }

    /// Returns the size of the layers that the next one replaces if it is read ahead.
    fn merged_bytes(&self, used_bytes: Option<u64>) -> u64 {
        let retained = self.retained_layers(used_bytes, ReadMode::Live);
        self.layers[retained..].iter().map(|layer| layer.bytes).sum()
    }

    fn load(dir: &Path, mark: u64) -> Option<StoredIndex> {
        rmp_serde::from_slice(&fs::read(path(dir, mark)).ok()?).ok()
    }

    fn encode(&self) -> io::Result<Vec<u8>> {
        rmp_serde::to_vec(self).map_err(io::Error::other)
    }

    fn save(&self, dir: &Path, mark: u64, keep: [Option<u64>; 2]) -> io::Result<()> {
        StoredIndex::save_encoded(&self.encode()?, dir, mark, keep)
    }

    /// Saves an index and deletes all others, except those in `keep`.
    fn save_encoded(bytes: &[u8], dir: &Path, mark: u64, keep: [Option<u64>; 2]) -> io::Result<()> {
        let target = path(dir, mark);
        let index_dir = dir.join(INDEX_DIR);
        // Do not create parents, because the sandbox may have been removed concurrently.
        match fs::create_dir(&index_dir) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let partial = target.with_extension("partial");
        fs::write(&partial, bytes)?;
        fs::rename(partial, &target)?;
        let kept_paths: Vec<PathBuf> = keep.into_iter().flatten().map(|mark| path(dir, mark)).collect();
        for entry in fs::read_dir(index_dir)? {
            let found = entry?.path();
            if found != target && !kept_paths.contains(&found) {
                fs::remove_file(found)?;
            }
        }
        Ok(())
    }
}

const INDEX_DIR: &str = "checkpoints";

fn path(dir: &Path, mark: u64) -> PathBuf {
    dir.join(INDEX_DIR).join(format!("{mark:016x}"))
}

/// `None` if the disk has no file system of its own.
fn used_bytes(mount_point: &Path) -> Option<u64> {
    device(mount_point.parent()?).ok()??;
    let stat = rustix::fs::statvfs(mount_point).ok()?;
    Some((stat.f_blocks - stat.f_bfree) * stat.f_frsize)
}

/// A writer that discards its input and fails once a size limit is exceeded.
struct LimitedSink {
    remaining: usize,
}

impl io::Write for LimitedSink {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.remaining = self.remaining.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct CountingWriter<W> {
    out: W,
    bytes: u64,
}

impl<W: io::Write> io::Write for CountingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::embedded::storage::layers::diff::write_changes;

    fn stack(sizes: &[u64]) -> StoredIndex {
        let layers = sizes.iter().map(|&bytes| Span { from: 0, bytes, has_patches: false }).collect();
        StoredIndex { layers, ..StoredIndex::default() }
    }

    #[test]
    fn an_estimate_skips_only_small_files_that_were_not_edited_recently() {
        let temp = tempfile::tempdir().unwrap();
        let (overlay, dir) = (OverlayDirs::plain(temp.path()), temp.path().join("a/b"));
        // Each write changes the size, so the test does not depend on the resolution of timestamps.
        let write = |name: &str, bytes: usize| fs::write(dir.join(name), vec![1u8; bytes]).unwrap();
        let checkpoint = |index: &Index| {
            write_changes(&overlay, index, index.number, i64::MAX, ReadMode::Quiesced, io::sink()).unwrap()
        };
        fs::create_dir_all(&dir).unwrap();
        write("small", 1);
        write("large", 100_000);
        let first = checkpoint(&Index::default());

        write("small", 2);
        assert_eq!(estimated_bytes(&overlay, &first), None);
        assert!(changed_bytes(&overlay, &first) > 0);

        let second = checkpoint(&first);
        assert_eq!(estimated_bytes(&overlay, &second), None);
        for (name, bytes) in [("small", 3), ("large", 100_001)] {
            write(name, bytes);
            assert_eq!(estimated_bytes(&overlay, &second), Some(changed_bytes(&overlay, &second)), "{name}");
        }
    }

    /// The index is not synced, so a crash can leave any prefix of it, possibly followed by zeros.
    #[test]
    fn an_index_that_a_crash_has_cut_short_is_ignored_and_replaced() {
        let (disk, sandbox) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let (overlay, dir) = (OverlayDirs::plain(disk.path()), sandbox.path());
        fs::create_dir(disk.path().join("dir")).unwrap();
        fs::write(disk.path().join("dir/file"), "content").unwrap();
        let index =
            write_changes(&overlay, &Index::default(), 0, i64::MAX, ReadMode::Quiesced, io::sink()).unwrap();
        let stored = StoredIndex { index, ..stack(&[4096]) };
        stored.save(dir, 1, [None; 2]).unwrap();
        let complete = fs::read(path(dir, 1)).unwrap();

        for length in 0..complete.len() {
            for zeros in [0, complete.len() - length] {
                let torn = [&complete[..length], &vec![0; zeros]].concat();
                fs::write(path(dir, 2).with_extension("partial"), &torn).unwrap();
                fs::write(path(dir, 2), &torn).unwrap();
                assert!(StoredIndex::load(dir, 2).is_none(), "{length} bytes and {zeros} zeros");
            }
        }

        stored.save(dir, 3, [Some(1), None]).unwrap();
        assert!([1, 3].iter().all(|mark| StoredIndex::load(dir, *mark).unwrap().index == stored.index));
        assert_eq!(fs::read_dir(dir.join(INDEX_DIR)).unwrap().count(), 2);
    }

    #[test]
    fn a_shallow_stack_merges_only_tiny_layers() {
        assert_eq!(stack(&[270 << 20, 4 << 20, 10 << 10]).retained_layers(None, ReadMode::Quiesced), 2);
        assert_eq!(stack(&[100 << 10, 10 << 10]).retained_layers(None, ReadMode::Quiesced), 1);
        assert_eq!(stack(&[100 << 10, 100 << 10, 10 << 10]).retained_layers(None, ReadMode::Quiesced), 0);
        assert_eq!(stack(&[1 << 20; DEEP_LAYERS]).retained_layers(None, ReadMode::Quiesced), 8);
    }

    #[test]
    fn small_patches_are_merged_only_in_a_deep_stack_and_never_with_their_base() {
        let mut stored = stack(&[1 << 30]);
        for _ in 0..2000 {
            let retained = stored.retained_layers(Some(1 << 30), ReadMode::Live);
            assert_eq!(retained == stored.layers.len(), stored.layers.len() < DEEP_LAYERS);
            assert!(retained > 0);
            let merged: u64 = stored.layers.drain(retained..).map(|layer| layer.bytes).sum();
            stored.layers.push(Span { from: 0, bytes: merged + (128 << 10), has_patches: true });
        }
    }

    #[test]
    fn a_stack_that_stays_deep_does_not_rewrite_its_top_patch_at_every_save() {
        const PATCH_BYTES: u64 = 128 << 10;
        let mut sizes = [1 << 20; DEEP_LAYERS];
        // No merge reaches below this layer.
        sizes[DEEP_LAYERS - 1] = 1 << 30;
        let (mut stored, mut written) = (stack(&sizes), 0);
        for _ in 0..1000 {
            let retained = stored.retained_layers(None, ReadMode::Live);
            let merged: u64 = stored.layers.drain(retained..).map(|layer| layer.bytes).sum();
            stored.layers.push(Span { from: 0, bytes: merged + PATCH_BYTES, has_patches: true });
            written += merged + PATCH_BYTES;
            assert!(stored.layers.len() < 2 * DEEP_LAYERS);
        }
        assert!(written < 10 * 1000 * PATCH_BYTES, "{written}");
    }

    #[test]
    fn a_rewrite_retains_the_base_of_a_file_until_much_of_it_has_changed() {
        const FILE_BYTES: u64 = 8 << 20;
        let temp = tempfile::tempdir().unwrap();
        let (overlay, mut content) = (OverlayDirs::plain(temp.path()), vec![1u8; FILE_BYTES as usize]);
        // Every ctime counts as racy, so the test does not depend on the resolution of timestamps.
        let save = |content: &[u8], index: &Index| {
            fs::write(temp.path().join("db"), content).unwrap();
            let (format, mode) = (LayerFormat::Patches, ReadMode::Quiesced);
            write_changes_as(format, &overlay, index, index.number, 0, mode, io::sink()).unwrap()
        };
        let retained = |index: &Index, patches: usize, bytes: u64| {
            let mut stored = StoredIndex { index: index.clone(), ..stack(&[FILE_BYTES]) };
            stored.layers.extend(vec![Span { from: 1, bytes, has_patches: true }; patches]);
            stored.retained_layers(Some(FILE_BYTES), ReadMode::Live)
        };
        let base = save(&content, &Index::default());

        content[0] = 2;
        let patched = save(&content, &base);
        assert_eq!(retained(&patched, LAYERS_MAX - 1, 64 << 10), BASE_LAYERS_MAX);
        assert_eq!(retained(&patched, 20, 5 << 20), 1);

        content[..5 << 20].fill(3);
        assert_eq!(retained(&save(&content, &patched), 20, 5 << 20), 0);
    }

    #[test]
    fn merged_bytes_include_the_rewrite_of_an_obsolete_stack() {
        let stack = stack(&[270 << 20, 10 << 10]);
        assert_eq!(stack.merged_bytes(Some(270 << 20)), 10 << 10);
        assert_eq!(stack.merged_bytes(Some(1 << 20)), (270 << 20) + (10 << 10));
    }

    #[test]
    fn depth_is_bounded_when_every_layer_is_read_ahead() {
        let full = StoredIndex { ahead: Some(ReadAhead { of: None }), ..stack(&[9 << 20; LAYERS_MAX]) };
        assert_eq!(full.retained_layers(None, ReadMode::Live), 0);
    }
}
