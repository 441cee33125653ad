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

pub(crate) mod verification;

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use self::verification::Tracking;
use super::Sandbox;
use crate::capabilities::Changes;
use crate::embedded::storage::disk::fs_dir;
use crate::embedded::storage::layer_stream::stream;
use crate::embedded::storage::layers::Index;
use crate::embedded::storage::layers::diff::{EMPTY_LAYER_BYTES, ReadMode, write_changes_as};
use crate::embedded::storage::layers::overlay::OverlayDirs;
use crate::image::LayerFormat;

/// Reading more than this would keep the sandbox frozen for more than a few tens of milliseconds.
const FROZEN_READ_BYTES_MAX: u64 = 8 << 20;
/// Top layers up to this total size are always merged into the next layer. It is small, because a fork waits
/// for the merge.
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
/// Maximum lag of file timestamps behind the system clock.
const FILE_CLOCK_LAG: Duration = Duration::from_millis(10);
/// How long a mapped page may stay dirty. Until writeback, further writes to it do not update any timestamp.
const WRITEBACK_DELAY_MAX: Duration = Duration::from_secs(40);

/// Cached state that detects an unchanged disk without scanning its files.
#[derive(Debug, Default)]
pub(crate) struct DiskActivity {
    /// A checkpoint mark and the device's write counter. While the counter is the same, the disk matches that
    /// checkpoint.
    since: Option<(u64, u64)>,
    /// Start time of the last sync. All earlier changes have been written back.
    synced_from: Option<SystemTime>,
    /// A checkpoint mark and the expected size of the next layer, as [`has_changed`] has just measured it.
    measured: Option<(u64, u64)>,
    pub(crate) tracking: Tracking,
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

/// Returns whether the disk has changed since the checkpoint, and syncs it if so. The disk must be mounted.
/// Blocking.
pub(crate) fn has_changed(sandbox: &Sandbox, overlay: &OverlayDirs, since: Option<u64>) -> io::Result<bool> {
    let mount_point = fs_dir(&sandbox.dir);
    // Scanning a few files is much cheaper than a sync, which hits the host's disk even if nothing was
    // written.
    let is_small = |mark: &u64| {
        fs::metadata(path(&sandbox.dir, *mark)).is_ok_and(|file| file.len() <= SMALL_INDEX_BYTES)
    };
    let small = since.filter(is_small).and_then(|mark| StoredIndex::load(&sandbox.dir, mark));
    if small.is_some_and(|stored| changed_bytes(overlay, &stored.index) == 0) {
        return Ok(false);
    }
    // Sync first, because the device's counter misses cached changes such as directory entries.
    sync(sandbox)?;
    let current = since.zip(sectors_written(&mount_point)?);
    let last = sandbox.disk_activity().since;
    if current.is_some() && last == current && !sandbox.disk_activity().tracking.is_repair_due() {
        return Ok(false);
    }
    let Some(stored) = since.and_then(|mark| StoredIndex::load(&sandbox.dir, mark)) else { return Ok(true) };
    let has_few_writes = last.zip(current).is_some_and(|((last_mark, before), (mark, now))| {
        last_mark == mark && now.checked_sub(before).is_some_and(|sectors| sectors <= ESTIMATE_SECTORS_MAX)
    });
    let estimate = has_few_writes.then(|| estimated_bytes(overlay, &stored.index)).flatten();
    let bytes = estimate.unwrap_or_else(|| changed_bytes(overlay, &stored.index));
    if bytes > 0 {
        let expected = bytes.saturating_add(stored.merged_bytes(used_bytes(&mount_point)));
        sandbox.disk_activity().measured = since.map(|mark| (mark, expected));
        return Ok(true);
    }
    sandbox.disk_activity().since = current;
    Ok(false)
}

/// Writes back the disk, if it has its own device.
fn sync(sandbox: &Sandbox) -> io::Result<()> {
    let mount_point = fs_dir(&sandbox.dir);
    if sectors_written(&mount_point)?.is_some() {
        let synced_from = SystemTime::now();
        rustix::fs::syncfs(fs::File::open(&mount_point)?)?;
        sandbox.disk_activity().synced_from = Some(synced_from);
    }
    Ok(())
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
        &plan.index,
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
    if measure(&overlay, &plan.index, plan.from, ReadMode::SizeOnly) <= FROZEN_READ_BYTES_MAX {
        return Ok(None);
    }
    // Otherwise, a large file that was written just now would be read again by the next checkpoint.
    std::thread::sleep(FILE_CLOCK_LAG);
    let barrier_at = SystemTime::now();
    wait_for_writes()?;
    sync(sandbox)?;
    plan.read(sandbox, overlay, format, Some(barrier_at)).map(Some)
}

/// The plan for the next checkpoint layer.
struct LayerPlan {
    since: Option<u64>,
    /// The index of the previous checkpoint.
    index: Index,
    /// The layers that are retained.
    below: Vec<Span>,
    replaces: Option<u32>,
    /// The new layer contains the changes after this checkpoint number.
    from: u32,
    ahead: Option<ReadAhead>,
    is_repair: bool,
}

impl LayerPlan {
    fn new(sandbox: &Sandbox, since: Option<u64>, mode: ReadMode) -> LayerPlan {
        let is_repair = sandbox.disk_activity().tracking.is_repair_due();
        let since = since.filter(|_| !is_repair);
        let stored = since.and_then(|mark| StoredIndex::load(&sandbox.dir, mark));
        let retained = stored
            .as_ref()
            .map_or(0, |stored| stored.retained_layers(used_bytes(&fs_dir(&sandbox.dir)), mode));
        let replaces = stored.as_ref().map(|stored| (stored.layers.len() - retained) as u32);
        let StoredIndex { index, layers: mut below, ahead } = stored.unwrap_or_default();
        let from = below.get(retained).map_or(if retained == 0 { 0 } else { index.number }, |span| span.from);
        below.truncate(retained);
        LayerPlan { since, index, below, replaces, from, ahead, is_repair }
    }

    /// `barrier_at` is set if the sandbox is running. All writes that began before that time have ended.
    fn read(
        self,
        sandbox: &Arc<Sandbox>,
        overlay: OverlayDirs,
        format: LayerFormat,
        barrier_at: Option<SystemTime>,
    ) -> io::Result<Changes> {
        let mode = if barrier_at.is_some() { ReadMode::Live } else { ReadMode::Quiesced };
        let LayerPlan { since, index, below: mut layers, replaces, from, ahead, is_repair } = self;
        let mount_point = fs_dir(&sandbox.dir);
        let before = ahead.and_then(|ahead| ahead.of);
        let ahead = (mode == ReadMode::Live).then_some(ReadAhead { of: before.or(since) });

        let writes = sectors_written(&mount_point)?;
        let synced_from = sandbox.disk_activity().synced_from.take();
        let racy_since = match synced_from {
            Some(begin) => begin - FILE_CLOCK_LAG,
            None => SystemTime::now() - WRITEBACK_DELAY_MAX,
        };
        let racy_since = barrier_at.map_or(racy_since, |at| racy_since.min(at - FILE_CLOCK_LAG));
        let racy_since = racy_since.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let racy_since_ns = racy_since.as_nanos() as i64;
        let mark: u64 = rand::random();
        let sandbox = sandbox.clone();
        let layer = stream(move |out| {
            let mut out = CountingWriter { out, bytes: 0 };
            let index = write_changes_as(format, &overlay, &index, from, racy_since_ns, mode, &mut out)?;
            layers.push(Span { from, bytes: out.bytes, has_patches: index.has_patches });
            let (stored, mut activity) = (StoredIndex { index, layers, ahead }, sandbox.disk_activity());
            let save = || stored.save(&sandbox.dir, mark, [since, before]);
            activity.tracking.finish_checkpoint(stored.index.number, is_repair, save)?;
            activity.since = writes.map(|writes| (mark, writes));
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
            // A large patch waits for as much new data, or every save of a deep stack would rewrite it.
            if !layer.has_patches || layer.bytes <= above {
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

    /// Returns `None` if the index is missing or unreadable, which results in a full checkpoint.
    fn load(dir: &Path, mark: u64) -> Option<StoredIndex> {
        rmp_serde::from_slice(&fs::read(path(dir, mark)).ok()?).ok()
    }

    /// Saves the index and deletes all others, except those in `keep`.
    fn save(&self, dir: &Path, mark: u64, keep: [Option<u64>; 2]) -> io::Result<()> {
        let bytes = rmp_serde::to_vec(self).map_err(io::Error::other)?;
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

/// Returns the sectors written to the disk's block device, or `None` if it has no dedicated device.
fn sectors_written(mount_point: &Path) -> io::Result<Option<u64>> {
    let device = fs::metadata(mount_point)?.dev();
    if device == fs::metadata(mount_point.parent().unwrap_or(mount_point))?.dev() {
        return Ok(None);
    }
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
    // Sectors written, as in Documentation/admin-guide/iostats.
    Ok(stat.split_whitespace().nth(6).and_then(|sectors| sectors.parse().ok()))
}

/// `None` if the disk has no file system of its own.
fn used_bytes(mount_point: &Path) -> Option<u64> {
    sectors_written(mount_point).ok()??;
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
