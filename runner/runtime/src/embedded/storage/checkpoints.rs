//! Writes incremental checkpoints of a sandbox's disk, and keeps the index that each was based on.
//!
//! ```text
//! <sandbox>/checkpoints/<mark>    the disk's index at the latest checkpoint, and at the previous one in
//!                                 case the latest layer was not stored
//! ```
//!
//! Large changes are mostly read ahead, while the sandbox keeps running. Only the files that change in the
//! meantime are read while it is frozen.
//!
//! A checkpoint is a stack of layers on top of the sandbox's image. To keep the stack shallow, each new layer
//! absorbs the small layers before it. Once most of the stack is obsolete, one layer of the whole disk
//! replaces it.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use serde::{Deserialize, Serialize};

use super::disk::fs_dir;
use super::layer_stream::stream;
use super::layers::Index;
use super::layers::diff::{EMPTY_LAYER_BYTES, Reading, write_changes};
use crate::embedded::sandbox::Sandbox;
use crate::runtime::Changes;

/// Reading more than this would keep the sandbox frozen for more than a few tens of milliseconds.
const STILL_BYTES_MAX: u64 = 8 << 20;
/// Top layers up to this total size are merged into the next layer.
const SMALL_BYTES_MIN: u64 = STILL_BYTES_MAX;
/// The merge threshold is at least the stack size divided by this, so that large disks do not get more
/// layers.
const SMALL_SHARE: u64 = 16;
/// The index size for a few hundred files.
const SMALL_INDEX_BYTES: u64 = 16 << 10;
const LAYERS_MAX: usize = 48;
/// The stack is rewritten when it exceeds twice the disk's usage by this much.
const SPARE_BYTES: u64 = 64 << 20;
/// Maximum lag of file timestamps behind the system clock.
const FILE_CLOCK_LATE: Duration = Duration::from_millis(10);
/// How long a mapped page may stay dirty. Until writeback, further writes to it do not update any timestamp.
const UNWRITTEN_MAX: Duration = Duration::from_secs(40);

/// Cached state that detects an unchanged disk without scanning its files.
#[derive(Debug, Default)]
pub(crate) struct Quiet {
    /// A checkpoint mark and the device's write counter. While the counter is the same, the disk matches that
    /// checkpoint.
    since: Option<(u64, u64)>,
    /// Start time of the last sync. All earlier changes have been written back.
    synced_from: Option<SystemTime>,
}

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    index: Index,
    /// Lowest first.
    layers: Vec<Span>,
    /// Set if this was read ahead.
    #[serde(default)]
    ahead: Option<Ahead>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Ahead {
    /// The previous checkpoint, which stays valid until the next one is stored.
    of: Option<u64>,
}

#[derive(Clone, Copy, Serialize, Deserialize)]
struct Span {
    /// The layer contains the changes after this checkpoint number.
    from: u32,
    bytes: u64,
}

/// Returns whether the disk has changed since the checkpoint, and syncs it if so. The disk must be mounted.
/// Blocking.
pub(crate) fn has_changed(sandbox: &Sandbox, since: Option<u64>) -> io::Result<bool> {
    let place = fs_dir(&sandbox.dir);
    // Scanning a few files is much cheaper than a sync, which hits the host's disk even if nothing was
    // written.
    let is_small = |mark: &u64| {
        fs::metadata(path(&sandbox.dir, *mark)).is_ok_and(|file| file.len() <= SMALL_INDEX_BYTES)
    };
    let small = since.filter(is_small).and_then(|mark| Stored::load(&sandbox.dir, mark));
    if small.is_some_and(|stored| is_as_in(&place.join("upper"), &stored.index)) {
        return Ok(false);
    }
    let has_device = writes(&place)?.is_some();
    if has_device {
        // Sync first, because the device's counter misses cached changes such as directory entries.
        let synced_from = SystemTime::now();
        rustix::fs::syncfs(fs::File::open(&place)?)?;
        sandbox.quiet().synced_from = Some(synced_from);
    }
    let now = since.zip(writes(&place)?);
    if now.is_some() && sandbox.quiet().since == now {
        return Ok(false);
    }
    let Some(stored) = since.and_then(|mark| Stored::load(&sandbox.dir, mark)) else { return Ok(true) };
    if !is_as_in(&place.join("upper"), &stored.index) {
        return Ok(true);
    }
    sandbox.quiet().since = now;
    Ok(false)
}

/// Returns whether `upper` matches the index. Concurrent changes may or may not be detected.
fn is_as_in(upper: &Path, index: &Index) -> bool {
    let limit = Nothing { left: EMPTY_LAYER_BYTES as usize };
    write_changes(upper, index, index.number, i64::MAX, Reading::Unread, limit).is_ok()
}

/// The disk must be mounted, and the sandbox stopped or frozen until the layer has been read. Blocks.
pub(crate) fn changes(sandbox: &Arc<Sandbox>, since: Option<u64>) -> io::Result<Changes> {
    Next::after(sandbox, since).read(sandbox, Reading::Still)
}

/// Streams most of a running sandbox's changes, or returns `None` if they are small. Call [`has_changed`]
/// immediately before. Blocking.
pub(crate) fn read_ahead(sandbox: &Arc<Sandbox>, since: Option<u64>) -> io::Result<Option<Changes>> {
    let next = Next::after(sandbox, since);
    match next.is_much(&fs_dir(&sandbox.dir).join("upper")) {
        true => next.read(sandbox, Reading::Moving).map(Some),
        false => Ok(None),
    }
}

/// The plan for the next checkpoint layer.
struct Next {
    since: Option<u64>,
    /// The index of the previous checkpoint.
    index: Index,
    /// The layers that are retained.
    below: Vec<Span>,
    replaces: Option<u32>,
    /// The new layer contains the changes after this checkpoint number.
    from: u32,
    ahead: Option<Ahead>,
}

impl Next {
    fn after(sandbox: &Sandbox, since: Option<u64>) -> Next {
        let stored = since.and_then(|mark| Stored::load(&sandbox.dir, mark));
        let kept = stored.as_ref().map_or(0, |stored| stored.kept(used_bytes(&fs_dir(&sandbox.dir))));
        let replaces = stored.as_ref().map(|stored| (stored.layers.len() - kept) as u32);
        let Stored { index, layers: mut below, ahead } = stored.unwrap_or_default();
        let from = below.get(kept).map_or(if kept == 0 { 0 } else { index.number }, |span| span.from);
        below.truncate(kept);
        Next { since, index, below, replaces, from, ahead }
    }

    fn is_much(&self, upper: &Path) -> bool {
        let limit = Nothing { left: STILL_BYTES_MAX as usize };
        write_changes(upper, &self.index, self.from, i64::MAX, Reading::Unread, limit).is_err()
    }

    fn read(self, sandbox: &Arc<Sandbox>, reading: Reading) -> io::Result<Changes> {
        let Next { since, index, below: mut layers, replaces, from, ahead } = self;
        let place = fs_dir(&sandbox.dir);
        let before = ahead.and_then(|ahead| ahead.of);
        let ahead = (reading == Reading::Moving).then_some(Ahead { of: before.or(since) });

        let writes = writes(&place)?;
        let synced_from = sandbox.quiet().synced_from.take();
        let unsure_from = match synced_from {
            Some(begin) => begin - FILE_CLOCK_LATE,
            None => SystemTime::now() - UNWRITTEN_MAX,
        };
        let unsure_from = unsure_from.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
        let unsure_from_ns = unsure_from.as_nanos() as i64;
        let mark: u64 = rand::random();
        let sandbox = sandbox.clone();
        let layer = stream(move |out| {
            let mut out = Counted { out, bytes: 0 };
            let upper = place.join("upper");
            let index = write_changes(&upper, &index, from, unsure_from_ns, reading, &mut out)?;
            layers.push(Span { from, bytes: out.bytes });
            Stored { index, layers, ahead }.save(&sandbox.dir, mark, [since, before])?;
            sandbox.quiet().since = writes.map(|writes| (mark, writes));
            Ok(())
        })?;
        Ok(Changes { layer, mark, replaces })
    }
}

impl Stored {
    /// Returns how many layers to retain below the next one.
    fn kept(&self, used_bytes: Option<u64>) -> usize {
        if self.ahead.is_some() {
            // Merging would reread the data that was just read ahead.
            return self.layers.len();
        }
        let all: u64 = self.layers.iter().map(|layer| layer.bytes).sum();
        let is_stale =
            used_bytes.is_some_and(|used| all > used.saturating_mul(2).saturating_add(SPARE_BYTES));
        if is_stale || self.layers.len() >= LAYERS_MAX {
            return 0;
        }
        let small_bytes = SMALL_BYTES_MIN.max(all / SMALL_SHARE);
        let mut bytes = 0;
        let again = self.layers.iter().rev().take_while(|layer| {
            bytes += layer.bytes;
            bytes <= small_bytes
        });
        self.layers.len() - again.count()
    }

    /// Returns `None` if the index is missing or unreadable, which results in a full checkpoint.
    fn load(dir: &Path, mark: u64) -> Option<Stored> {
        rmp_serde::from_slice(&fs::read(path(dir, mark)).ok()?).ok()
    }

    /// Saves the index and deletes all others, except those in `keep`.
    fn save(&self, dir: &Path, mark: u64, before: [Option<u64>; 2]) -> io::Result<()> {
        let bytes = rmp_serde::to_vec(self).map_err(io::Error::other)?;
        let target = path(dir, mark);
        let folder = dir.join(FOLDER);
        // Do not create parents, because the sandbox may have been removed concurrently.
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            _ => {}
        }
        let partial = target.with_extension("partial");
        fs::write(&partial, bytes)?;
        fs::rename(partial, &target)?;
        let stay: Vec<PathBuf> = before.into_iter().flatten().map(|mark| path(dir, mark)).collect();
        for entry in fs::read_dir(folder)? {
            let found = entry?.path();
            if found != target && !stay.contains(&found) {
                fs::remove_file(found)?;
            }
        }
        Ok(())
    }
}

const FOLDER: &str = "checkpoints";

fn path(dir: &Path, mark: u64) -> PathBuf {
    dir.join(FOLDER).join(format!("{mark:016x}"))
}

/// Returns the sectors written to the disk's block device, or `None` if it has no dedicated device.
fn writes(place: &Path) -> io::Result<Option<u64>> {
    let device = fs::metadata(place)?.dev();
    if device == fs::metadata(place.parent().unwrap_or(place))?.dev() {
        return Ok(None);
    }
    let (major, minor) = (rustix::fs::major(device), rustix::fs::minor(device));
    let stat = fs::read_to_string(format!("/sys/dev/block/{major}:{minor}/stat"))?;
    // Sectors written, as in Documentation/admin-guide/iostats.
    Ok(stat.split_whitespace().nth(6).and_then(|sectors| sectors.parse().ok()))
}

/// `None` if the disk has no file system of its own.
fn used_bytes(place: &Path) -> Option<u64> {
    writes(place).ok()??;
    let about = rustix::fs::statvfs(place).ok()?;
    Some((about.f_blocks - about.f_bfree) * about.f_frsize)
}

/// A writer that discards its input and fails once a size limit is exceeded.
struct Nothing {
    left: usize,
}

impl io::Write for Nothing {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.left = self.left.checked_sub(bytes.len()).ok_or(io::ErrorKind::StorageFull)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Counted<W> {
    out: W,
    bytes: u64,
}

impl<W: io::Write> io::Write for Counted<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(bytes)?;
        self.bytes += written as u64;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
