//! Writes a sandbox's writable layer (the overlay's upper directory) as an uncompressed OCI layer. The output
//! is deterministic.
//!
//! Sparse files use PAX sparse format 1.0, which GNU tar, Go's tar and Atoll's reader support, so holes take
//! no space. Timestamps have nanosecond precision. The layer omits sockets, devices, and files created by the
//! runtime and the daemon. Writing fails if the layer would exceed a limit of the unpacker.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::{self, Write};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd};

use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, SeekFrom, Stat, fstat, lgetxattr, llistxattr, openat, readlinkat, seek,
    statat,
};
use rustix::io::Errno;

use super::assembly::{LIST_BYTES_MAX, list_bytes};
use super::blocks::{BlockTable, FILE_BYTES_MIN, LargeFile, is_patchable};
use super::budget::Budget;
use super::index::{DirIndex, Index, IndexBuilder, Selection};
use super::overlay::{EntrySource, Origin, OverlayDirs, OverlayReader, join};
use super::unpack::{ID_MAX, Limits, proc_fd_path};
use crate::embedded::storage::write_tracking::Baseline;
use crate::embedded::sys;
use crate::image::LayerFormat;
use crate::layer_tar::patch::BLOCK_BYTES;
use crate::layer_tar::{
    EntryHeader, OPAQUE_NAME, PATH_BYTES_MAX, SparseMap, TarWriter, Type, WHITEOUT_PREFIX, escape_path,
};

/// Size of the empty layer that [`write_changes`] writes when nothing has changed. Such a layer must be
/// discarded, because its root would get the unpack time as its mtime.
pub const EMPTY_LAYER_BYTES: u64 = 1024;

const XATTR_BYTES_MAX: usize = 64 * 1024;
/// Mount points, which the sandbox cannot modify, and the daemon's state directory.
const EXCLUDED_PATHS: [&[u8]; 5] =
    [b".atoll", b"etc/hostname", b"etc/hosts", b"etc/resolv.conf", b"run/atoll-daemon"];
/// A file whose holes save less than this is written without a sparse map.
const HOLE_BYTES_MIN: u64 = 64 * 1024;

/// How the files of a layer are read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadMode {
    /// The files cannot change, because the sandbox is stopped or frozen.
    Quiesced,
    /// The sandbox keeps writing. Deleted files are skipped and truncated files are zero-padded. The next
    /// layer corrects both.
    Live,
    /// Writes arbitrary bytes instead of reading file contents, to measure the layer's size.
    SizeOnly,
    /// Like `SizeOnly`, but skips most small files in unchanged directories. The size is a lower bound, and the
    /// resulting index is incomplete.
    Estimate,
}

impl ReadMode {
    fn reads_content(self) -> bool {
        matches!(self, ReadMode::Quiesced | ReadMode::Live)
    }
}

/// Writes all changes in an overlay, whose sandbox must be stopped or frozen.
pub fn write_layer(overlay: &OverlayDirs, out: impl Write) -> io::Result<()> {
    write_changes(overlay, &Index::default(), 0, i64::MAX, ReadMode::Quiesced, out).map(drop)
}

/// Like [`write_layer`], but writes only the changes since checkpoint `from` of the index `before`, or
/// everything if `from` is 0. Entries changed at or after `racy_since_ns` could change again without a new
/// ctime, so the next checkpoint includes them too.
///
/// Fails if only some of a file's hard links have changed, for example after a directory move, because a
/// layer cannot link to a file in an older layer. The caller must then write the whole disk.
pub fn write_changes(
    overlay: &OverlayDirs,
    before: &Index,
    from: u32,
    racy_since_ns: i64,
    mode: ReadMode,
    out: impl Write,
) -> io::Result<Index> {
    write_changes_as(LayerFormat::Oci, overlay, before, from, racy_since_ns, mode, out)
}

/// Like [`write_changes`], in any format. A measurement omits the files that may become patches.
pub fn write_changes_as(
    format: LayerFormat,
    overlay: &OverlayDirs,
    before: &Index,
    from: u32,
    racy_since_ns: i64,
    mode: ReadMode,
    out: impl Write,
) -> io::Result<Index> {
    let reader = OverlayReader::open(overlay)?;
    let root = fstat(reader.open_topmost(b"")?)?;
    let builder = IndexBuilder::new(before, racy_since_ns);
    let tar = if mode == ReadMode::Live { TarWriter::with_padding(out) } else { TarWriter::new(out) };
    let (links, listed) = (HashMap::new(), HashSet::new());
    let budget = Budget::new(Limits::default());
    // Only a complete walk can measure the renamed directories.
    let inodes = overlay.changed_inodes.as_ref().filter(|_| from > 0 && before.renamed_bytes == 0);
    let mut walk = Walk {
        overlay,
        selection: inodes.map(|inodes| before.select(from, inodes)),
        reader,
        tar,
        mode,
        links,
        builder,
        from,
        listed,
        budget,
        format,
        patch_list_bytes: 0,
    };
    let root = walk.builder.entry_for(before.root.as_ref(), &root, false);
    walk.builder.current.root = Some(root);
    if root.changed > from {
        walk.write_dir(b"")?;
    }
    // Stack of directories to visit.
    let is_sampled = walk.selection.is_some() && root.changed <= before.number;
    let mut pending = vec![PendingDir { is_sampled, ..PendingDir::default() }];
    while let Some(dir) = pending.pop() {
        walk.visit_dir(&dir, &mut pending)?;
    }
    if from > 0 && walk.links.values().any(|links| links.written < links.total) {
        return Err(io::Error::other("only some of a file's hard links have changed"));
    }
    if walk.selection.is_some() && mode.reads_content() {
        walk.builder.copy_skipped(from);
    }
    walk.builder.current.has_patches = walk.tar.has_patches();
    walk.tar.finish()?;
    Ok(walk.builder.current)
}

struct Walk<'a, W: Write> {
    overlay: &'a OverlayDirs,
    /// If set, no other entry of an unchanged directory has changed.
    selection: Option<Selection<'a>>,
    reader: OverlayReader<'a>,
    tar: TarWriter<W>,
    budget: Budget,
    mode: ReadMode,
    format: LayerFormat,
    /// An upper bound for the memory that the unpacker needs for this layer's patches.
    patch_list_bytes: usize,
    /// Hard-linked files, by device and inode.
    links: HashMap<(u64, u64), HardLinks>,
    builder: IndexBuilder<'a>,
    from: u32,
    /// Directories already written. Parents must precede their entries.
    listed: HashSet<Vec<u8>>,
}

/// Endless content for a size measurement. It leaves the buffer as it is, because filling it with zeros takes
/// seconds for a large layer.
struct Placeholder;

impl io::Read for Placeholder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        Ok(buffer.len())
    }
}

struct HardLinks {
    first: Vec<u8>,
    written: u64,
    total: u64,
}

#[derive(Default)]
struct PendingDir {
    path: Vec<u8>,
    parent_origin: Option<Origin>,
    /// See [`IndexBuilder::replaces`].
    replaces: bool,
    /// See [`IndexBuilder::entry_for`].
    force_changed: bool,
    /// Whether an opaque ancestor hides older layers here.
    is_covered: bool,
    /// Whether to examine only the names in [`Walk::sample`].
    is_sampled: bool,
}

impl<W: Write> Walk<'_, W> {
    fn visit_dir(&mut self, dir: &PendingDir, pending: &mut Vec<PendingDir>) -> io::Result<()> {
        let PendingDir { path, parent_origin, replaces, force_changed, is_covered, is_sampled } = dir;
        let Some(dir) = self.skip_if_gone(self.reader.open_dir(path, parent_origin.as_ref()))? else {
            return Ok(());
        };
        let opaque = self.builder.opaque(path, dir.is_opaque, *replaces);
        let force_changed = *force_changed || opaque == self.builder.current.number;
        let is_covered = *is_covered || opaque > self.from;
        let mut dir_index = DirIndex { since: self.builder.since(path), opaque, ..DirIndex::default() };
        // Write the marker before the contents, so that a streaming unpacker does not delete new entries.
        if opaque > self.from {
            self.write_marker(path, OPAQUE_NAME)?;
        }
        let mut found = Vec::new();
        let sample = (*is_sampled && !force_changed).then(|| dir.upper_entries(self.sample(path)?)).flatten();
        let is_complete = sample.is_none();
        if let Some(before) = self.builder.before.dirs.get(path).filter(|_| !is_complete) {
            dir_index.removed.clone_from(&before.removed);
            if self.mode.reads_content() {
                dir_index.entries.clone_from(&before.entries);
            }
        }
        for (name, source) in sample.map_or_else(|| dir.entries(), Ok)? {
            let full_path = join(path, &name);
            if full_path.len() > PATH_BYTES_MAX {
                return Err(io::Error::other(format!(
                    "a path in the sandbox is longer than {PATH_BYTES_MAX} bytes and cannot be stored; shorten or remove /{}…",
                    full_path[..100].escape_ascii()
                )));
            }
            let stat = statat(source.dir, &name, AtFlags::SYMLINK_NOFOLLOW).map_err(io::Error::from);
            let Some(stat) = self.skip_if_gone(stat)? else { continue };
            if EXCLUDED_PATHS.contains(&full_path.as_slice()) || !is_stored(&stat) {
                continue;
            }
            if let Some(origin) = &dir.origin {
                match FileType::from_raw_mode(stat.st_mode) {
                    // A renamed directory is written in full, so its whiteouts have nothing left to hide.
                    FileType::CharacterDevice => continue,
                    FileType::Directory if source.is_lower => {
                        self.reader.add_lower_only(&full_path, origin)?
                    }
                    _ => {}
                }
            }
            if source.is_lower {
                // A stub has no blocks.
                self.builder.current.renamed_bytes += match stat.st_blocks {
                    0 if FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile => {
                        stat.st_size as u64
                    }
                    blocks => blocks as u64 * 512,
                };
            }
            let before = self.builder.before.dirs.get(path).and_then(|before| before.entries.get(&name));
            let index_entry = self.builder.entry_for(before, &stat, force_changed);
            dir_index.entries.insert(name.clone(), index_entry);
            found.push((name, source, full_path, stat, index_entry.changed));
        }
        if is_complete && !force_changed {
            dir_index.removed = self.builder.removed(path, &dir_index.entries);
        }
        // If no older layer has this directory, overlayfs would expose the whiteouts themselves.
        if !is_covered && dir_index.since <= self.from {
            let from = self.from;
            for (name, _) in dir_index.removed.iter().filter(|(_, number)| **number > from) {
                self.whiteout(path, name)?;
            }
        }
        let mut subdirs = Vec::new();
        for (name, source, full_path, stat, changed) in found {
            let has_changed = changed > self.from;
            if has_changed {
                self.write_entry(source, &name, &full_path, &stat, changed)?;
            } else if let Some(table) = self.builder.before.tables.get(&full_path) {
                self.builder.current.tables.insert(full_path.clone(), table.clone());
            }
            let is_skipped = !has_changed
                && self.builder.before.dirs.contains_key(&full_path)
                && self.selection.as_ref().is_some_and(|names| !names.contains_key(full_path.as_slice()));
            if FileType::from_raw_mode(stat.st_mode) == FileType::Directory && !is_skipped {
                let replaces = self.builder.replaces(path, &name, &full_path);
                let parent_origin = dir.origin.clone();
                subdirs.push(PendingDir {
                    path: full_path,
                    parent_origin,
                    replaces,
                    force_changed,
                    is_covered,
                    is_sampled: (self.mode == ReadMode::Estimate || self.selection.is_some())
                        && changed <= self.builder.before.number,
                });
            }
        }
        self.builder.current.dirs.insert(path.clone(), dir_index.seal());
        pending.extend(subdirs.into_iter().rev());
        Ok(())
    }

    /// Returns the names to examine in a directory that has the same names as at the last checkpoint.
    fn sample(&self, path: &[u8]) -> Option<Vec<Vec<u8>>> {
        let Some(selection) = &self.selection else { return self.builder.before.sample(path) };
        let names = selection.get(path).into_iter().flatten().map(|name| name.to_vec());
        self.builder.before.dirs.contains_key(path).then(|| names.collect())
    }

    /// `changed` is the checkpoint at which the entry last changed.
    fn write_entry(
        &mut self,
        source: EntrySource<'_>,
        name: &[u8],
        full_path: &[u8],
        stat: &Stat,
        changed: u32,
    ) -> io::Result<()> {
        let kind = FileType::from_raw_mode(stat.st_mode);
        if kind == FileType::CharacterDevice {
            let parent = &full_path[..full_path.len().saturating_sub(name.len() + 1)];
            return self.whiteout(parent, name);
        }
        self.write_parents(full_path)?;
        if kind == FileType::Directory {
            return self.write_dir(full_path);
        }
        if stat.st_nlink > 1
            && let Some(links) = self.links.get_mut(&(stat.st_dev, stat.st_ino))
        {
            links.written += 1;
            let head = EntryHeader {
                link: links.first.clone(),
                ..EntryHeader::new(Type::HardLink, &escape_path(full_path), stat)
            };
            return self.append(&head, None);
        }
        let Some((head, mut content, baseline)) =
            self.skip_if_gone(self.open_entry(source, name, full_path, stat))?
        else {
            return Ok(());
        };
        if stat.st_nlink > 1 {
            // The other names of a lower file may be outside the renamed directory, and stay in their layer.
            #[allow(clippy::useless_conversion, reason = "it has 32 bits on arm64")]
            let total = if source.is_lower { 1 } else { stat.st_nlink.into() };
            let links = HardLinks { first: head.path.clone(), written: 1, total };
            self.links.insert((stat.st_dev, stat.st_ino), links);
        }
        match &content {
            Some(file) if self.admit_large(&head, full_path, stat, changed) => {
                self.append_large(&head, file, full_path, changed, baseline)
            }
            _ => self.append(&head, content.as_mut()),
        }
    }

    /// Begins to track the writes to a large file that is about to be read.
    fn baseline(&self, source: EntrySource<'_>, stat: &Stat, file: &File) -> Option<Baseline> {
        let is_tracked = self.format == LayerFormat::Patches
            && self.mode.reads_content()
            && !source.is_lower
            && stat.st_size as u64 >= FILE_BYTES_MIN;
        let epoch = self.overlay.tracker.as_ref().filter(|_| is_tracked)?.begin_epoch(stat.st_dev)?;
        Baseline::new(epoch, file, stat.st_size as u64)
    }

    /// Returns whether the file may become a patch, and if so counts it against the unpacker's limit.
    fn admit_large(&mut self, head: &EntryHeader, path: &[u8], stat: &Stat, changed: u32) -> bool {
        // Package managers change the ctime of a file whenever they link to it.
        let is_edited = || stat.st_nlink == 1 && self.builder.is_edited(path, stat, changed);
        if self.format == LayerFormat::Oci || !is_patchable(head, is_edited) {
            return false;
        }
        let blocks = (head.stored_bytes() / BLOCK_BYTES) as usize;
        let regions = blocks + head.sparse.as_ref().map_or(1, |map| map.0.len());
        let links = (stat.st_nlink as usize).saturating_sub(1) * list_bytes(&[0; PATH_BYTES_MAX], b"", 0);
        self.patch_list_bytes += list_bytes(&head.path, &head.path, regions) + links;
        // The rest is left for merges of inherited layers.
        self.patch_list_bytes <= LIST_BYTES_MAX / 8
    }

    fn append_large(
        &mut self,
        head: &EntryHeader,
        file: &File,
        path: &[u8],
        changed: u32,
        baseline: Option<Baseline>,
    ) -> io::Result<()> {
        // A snapshot stores the whole file in this layer.
        self.budget.charge(head)?;
        let number = self.builder.current.number;
        let renamed =
            (changed == number).then(|| self.builder.renamed_table(path, file, head.size)).flatten();
        let before = renamed.as_ref().or(self.builder.before.tables.get(path));
        self.patch_list_bytes += before.and_then(|table| table.old_path(self.from)).map_or(0, <[u8]>::len);
        let may_inherit = before.is_none()
            && self.mode.reads_content()
            && (self.from == 0 || !self.builder.before.covers(path));
        let inherited =
            may_inherit.then(|| BlockTable::of_image(&self.overlay.lowers, path, head.size)).flatten();
        let large = LargeFile {
            head,
            file,
            before: before.or(inherited.as_ref()),
            is_modified: changed == number || inherited.is_some(),
            from: self.from,
            mode: self.mode,
            tracker: self.overlay.tracker.as_deref(),
        };
        match self.mode {
            ReadMode::SizeOnly | ReadMode::Estimate if large.has_base() => {
                self.builder.current.patch_read_bytes += large.bytes_to_read();
            }
            ReadMode::SizeOnly | ReadMode::Estimate => self.tar.append_stored(head, Placeholder)?,
            ReadMode::Quiesced | ReadMode::Live => {
                let table = large.write(&mut self.tar, number, baseline)?;
                self.builder.current.tables.insert(path.to_vec(), table);
            }
        }
        Ok(())
    }

    fn append(&mut self, head: &EntryHeader, content: Option<&mut File>) -> io::Result<()> {
        self.budget.charge(head)?;
        match self.mode {
            ReadMode::SizeOnly | ReadMode::Estimate => self.tar.append_stored(head, Placeholder),
            _ => self.tar.append(head, content),
        }
    }

    /// Opens a non-directory entry.
    fn open_entry(
        &self,
        source: EntrySource<'_>,
        name: &[u8],
        full_path: &[u8],
        stat: &Stat,
    ) -> io::Result<(EntryHeader, Option<File>, Option<Baseline>)> {
        let dir = source.dir;
        match FileType::from_raw_mode(stat.st_mode) {
            FileType::RegularFile => {
                let mut head = self.head(dir, name, full_path, Type::File, stat)?;
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let file = File::from(openat(dir, name, flags, Mode::empty())?);
                let file = self.reader.content(file, source, full_path)?;
                head.size = stat.st_size as u64;
                if self.mode == ReadMode::Quiesced && !source.is_lower {
                    // Write tracking would count a write that ends after the baseline as a change.
                    sys::clean_pages(&file, head.size >= FILE_BYTES_MIN)?;
                }
                let baseline = self.baseline(source, stat, &file);
                head.sparse = sparse_map(&file, head.size)?;
                Ok((head, Some(file), baseline))
            }
            FileType::Symlink => {
                let mut head = self.head(dir, name, full_path, Type::Symlink, stat)?;
                head.link = readlinkat(dir, name, Vec::new())?.into_bytes();
                Ok((head, None, None))
            }
            _ => Ok((self.head(dir, name, full_path, Type::Fifo, stat)?, None, None)),
        }
    }

    /// In live mode, returns `None` for an entry that was removed or replaced since its directory was listed.
    fn skip_if_gone<T>(&self, result: io::Result<T>) -> io::Result<Option<T>> {
        const GONE: [Errno; 6] =
            [Errno::NOENT, Errno::NOTDIR, Errno::LOOP, Errno::STALE, Errno::NXIO, Errno::SPIPE];
        match result {
            Err(error)
                if self.mode == ReadMode::Live
                    && Errno::from_io_error(&error).is_some_and(|errno| GONE.contains(&errno)) =>
            {
                Ok(None)
            }
            result => result.map(Some),
        }
    }

    /// Writes an entry's unchanged parent directories. Omitting them would reset their ownership.
    fn write_parents(&mut self, path: &[u8]) -> io::Result<()> {
        if self.from == 0 {
            // A full layer includes every directory anyway.
            return Ok(());
        }
        let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(offset, _)| offset);
        for end in std::iter::once(0).chain(ends) {
            if !self.listed.contains(&path[..end]) {
                self.write_dir(&path[..end])?;
            }
        }
        Ok(())
    }

    fn write_dir(&mut self, path: &[u8]) -> io::Result<()> {
        if self.from > 0 && !self.listed.insert(path.to_vec()) {
            return Ok(());
        }
        let Some(dir) = self.skip_if_gone(self.reader.open_topmost(path))? else { return Ok(()) };
        let head = self.head(dir.as_fd(), b".", path, Type::Dir, &fstat(&dir)?)?;
        self.append(&head, None)
    }

    fn head(
        &self,
        dir: BorrowedFd<'_>,
        name: &[u8],
        full_path: &[u8],
        kind: Type,
        stat: &Stat,
    ) -> io::Result<EntryHeader> {
        if stat.st_uid > ID_MAX || stat.st_gid > ID_MAX {
            return Err(io::Error::other(format!(
                "/{} belongs to {}:{}; a layer's ids are 0 to {ID_MAX}",
                full_path.escape_ascii(),
                stat.st_uid,
                stat.st_gid
            )));
        }
        let mut head = EntryHeader::new(kind, &escape_path(full_path), stat);
        head.xattrs = xattrs(dir, name)?;
        Ok(head)
    }

    /// Writes a whiteout or opaque marker.
    fn write_marker(&mut self, parent: &[u8], marker: &[u8]) -> io::Result<()> {
        self.write_parents(&join(parent, marker))?;
        self.append(&EntryHeader::marker(&join(&escape_path(parent), marker)), None)
    }

    fn whiteout(&mut self, parent: &[u8], deleted: &[u8]) -> io::Result<()> {
        self.write_marker(parent, &[WHITEOUT_PREFIX, &escape_path(deleted)].concat())
    }
}

/// Returns whether a layer can store this file type. A 0:0 character device is an overlayfs whiteout.
fn is_stored(stat: &Stat) -> bool {
    match FileType::from_raw_mode(stat.st_mode) {
        FileType::Directory | FileType::RegularFile | FileType::Symlink | FileType::Fifo => true,
        FileType::CharacterDevice => stat.st_rdev == 0,
        // A socket or a device.
        _ => false,
    }
}

/// Reads a file's xattrs, excluding overlayfs metadata and security module labels.
pub(super) fn xattrs(dir: BorrowedFd<'_>, name: &[u8]) -> io::Result<Vec<(Vec<u8>, Vec<u8>)>> {
    let path = proc_fd_path(&dir, name);
    // Zeroing this buffer would take longer than the rest of a small file's entry.
    let mut buffer = [MaybeUninit::uninit(); XATTR_BYTES_MAX];
    let list: &[u8] = match llistxattr(path.as_slice(), &mut buffer) {
        Ok((list, _)) => list,
        Err(Errno::OPNOTSUPP) => &[],
        Err(error) => return Err(error.into()),
    };
    let mut names: Vec<&[u8]> = list.split(|byte| *byte == 0).filter(|name| !name.is_empty()).collect();
    names.sort_unstable();
    let mut kept = Vec::new();
    for name in names {
        let wanted = name.starts_with(b"user.")
            || name == b"security.capability"
            || name.starts_with(b"system.posix_acl_");
        if wanted {
            let mut value = vec![0; XATTR_BYTES_MAX];
            let length = lgetxattr(path.as_slice(), name, value.as_mut_slice())?;
            value.truncate(length);
            kept.push((name.to_vec(), portable(name, value)));
        }
    }
    Ok(kept)
}

/// Converts version 3 (namespaced) file capabilities with root ID 0 to the equivalent version 2, which all
/// tools can read.
fn portable(name: &[u8], value: Vec<u8>) -> Vec<u8> {
    const REVISION_MASK: u8 = 0xff;
    let is_v3_of_root = name == b"security.capability"
        && value.len() == 24
        && value[3] & REVISION_MASK == 3
        && value[20..] == [0, 0, 0, 0];
    if !is_v3_of_root {
        return value;
    }
    let mut v2 = value[..20].to_vec();
    v2[3] = 2;
    v2
}

/// Returns `None` if the file's holes are too small for a map.
pub(super) fn sparse_map(file: &File, size: u64) -> io::Result<Option<SparseMap>> {
    let mut regions = Vec::new();
    let (mut offset, mut content) = (0, 0);
    while offset < size {
        let begin = match seek(file, SeekFrom::Data(offset)) {
            Ok(begin) => begin,
            Err(Errno::NXIO) => break,
            Err(error) => return Err(error.into()),
        };
        let end = seek(file, SeekFrom::Hole(begin))?.min(size);
        if begin >= end {
            break;
        }
        regions.push((begin, end - begin));
        content += end - begin;
        offset = end;
    }
    seek(file, SeekFrom::Start(0))?;
    if size - content < HOLE_BYTES_MIN {
        return Ok(None);
    }
    // The file ends with a hole. Without this entry GNU tar would cut it off.
    if offset < size {
        regions.push((size, 0));
    }
    Ok(Some(SparseMap(regions)))
}
