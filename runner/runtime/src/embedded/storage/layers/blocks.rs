//! Writes large files as patches, by comparing the hashes of their blocks with those of the last checkpoint.
//!
//! A table always describes the bytes that were written to the layers, even if the file changed while it was read. The
//! next checkpoint therefore corrects a torn read. Blocks that write tracking knows to be unchanged are not read.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;

use rustix::fs::{AtFlags, StatxFlags, statx};
use serde::{Deserialize, Serialize};

use super::assembly::verified_base;
use super::block_list::{Block, BlockList};
use super::diff::ReadMode;
use crate::embedded::storage::write_tracking::{Baseline, DiskTracker};
use crate::layer_tar::patch::{
    BLOCK_BYTES, BlockHash, FilePatch, Region, block_region, coalesce, file_digest, hash_blocks, intersect,
    stored_regions, subtract,
};
use crate::layer_tar::{EntryHeader, SparseMap, TarWriter, escape_path};

/// A file of this size gets a table at its first save, and its writes are tracked.
pub(super) const FILE_BYTES_MIN: u64 = 8 << 20;
/// A file of this size gets a table once it is edited in place, like a write-ahead log. A smaller file must stay whole,
/// because a diff of checkpoints reads its stored bytes as text.
pub(super) const EDITED_FILE_BYTES_MIN: u64 = (1 << 20) + 1;
/// A base is looked up by its path on the host, which must stay below `PATH_MAX`.
const PATH_BYTES_MAX: usize = 2048;
/// A patch inherits at least the file's blocks divided by this. Less would not justify keeping the base.
const INHERITED_DIVISOR: usize = 4;

/// The saved content of one path. It must be dropped if a checkpoint lacks the path or writes it in another way.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlockTable {
    pub(super) size: u64,
    blocks: BlockList,
    #[serde(default)]
    baseline: Option<Baseline>,
    /// The last checkpoint that may have relied on write tracking, or 0.
    #[serde(default)]
    pub(super) tracked_in: u32,
    #[serde(default)]
    pub(super) file_id: Option<FileId>,
    #[serde(default)]
    rename: Option<Rename>,
}

/// An inode number and a creation time. It only suggests a base, whose blocks are compared like any others.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub(super) struct FileId(u64, i64, u32);

impl FileId {
    pub(super) fn of(file: &File) -> Option<FileId> {
        let stat = statx(file, "", AtFlags::EMPTY_PATH, StatxFlags::INO | StatxFlags::BTIME).ok()?;
        Some(FileId(stat.stx_ino, stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec))
    }
}

/// The checkpoints before `checkpoint` have a table's blocks at `old_path`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Rename {
    checkpoint: u32,
    old_path: Vec<u8>,
}

impl BlockTable {
    /// Describes the version in the image's layers of a file that now has `size` bytes. The image is checkpoint 0.
    pub(super) fn of_image(lowers: &[PathBuf], path: &[u8], size: u64) -> Option<BlockTable> {
        let (size, hashes) = verified_base(lowers, path, size.saturating_mul(INHERITED_DIVISOR as u64))?;
        let blocks = BlockList::new(
            hashes.into_iter().map(|(number, hash)| Block { number, hash, since: 0 }).collect(),
        );
        Some(BlockTable { size, blocks, baseline: None, tracked_in: 0, file_id: None, rename: None })
    }

    /// Returns this table of `old_path` as the table of the path that its file has from `checkpoint` on.
    pub(super) fn renamed(&self, old_path: &[u8], checkpoint: u32) -> BlockTable {
        // Only one old path is recorded, so the checkpoints before an earlier rename can no longer be a base.
        let earliest = self.rename.as_ref().map_or(0, |rename| rename.checkpoint);
        let blocks = self.blocks.iter().map(|block| Block { since: block.since.max(earliest), ..*block });
        BlockTable {
            blocks: BlockList::new(blocks.collect()),
            baseline: self.baseline.clone(),
            rename: Some(Rename { checkpoint, old_path: old_path.to_vec() }),
            ..*self
        }
    }

    /// Returns the path at which checkpoint `from` has the blocks, if the file was renamed later.
    pub(super) fn old_path(&self, from: u32) -> Option<&[u8]> {
        self.rename
            .as_ref()
            .filter(|rename| from < rename.checkpoint)
            .map(|rename| rename.old_path.as_slice())
    }

    /// Returns the blocks of `file` that are known to still have their saved content.
    pub(super) fn unchanged(&self, tracker: &DiskTracker, file: &File, size: u64) -> Vec<Region> {
        self.baseline.as_ref().map(|baseline| tracker.unchanged(baseline, file, size)).unwrap_or_default()
    }

    /// Returns about how much of the file a layer with the changes after checkpoint `from` stores.
    pub(super) fn bytes_since(&self, from: u32) -> u64 {
        let changed = self.blocks.count_changed_after(from);
        let is_whole = (self.blocks.len() - changed) * INHERITED_DIVISOR <= self.blocks.len();
        if is_whole { self.size } else { changed as u64 * BLOCK_BYTES }
    }

    /// Returns the hashes in a region that begins with a block.
    pub(super) fn hashes_in(&self, region: Region) -> impl Iterator<Item = (u64, BlockHash)> {
        self.blocks.within(region).iter().map(|block| (block.number, block.hash))
    }
}

/// Returns whether a regular file gets a [`BlockTable`].
pub(super) fn is_patchable(head: &EntryHeader, is_edited: impl FnOnce() -> bool) -> bool {
    // Assembling a file writes to it, which can clear these privileges.
    let is_privileged =
        head.mode & 0o6000 != 0 || head.xattrs.iter().any(|(name, _)| name == b"security.capability");
    // Each region costs the hash of a whole block.
    let regions_max = (head.stored_bytes() + FILE_BYTES_MIN) / BLOCK_BYTES;
    let is_scattered = head.sparse.as_ref().is_some_and(|map| map.0.len() as u64 > regions_max);
    let is_large = head.size >= FILE_BYTES_MIN || head.size >= EDITED_FILE_BYTES_MIN && is_edited();
    is_large && head.path.len() <= PATH_BYTES_MAX && !is_privileged && !is_scattered
}

/// A file that belongs in the layer with the changes after checkpoint `from`.
pub(super) struct LargeFile<'a> {
    pub(super) head: &'a EntryHeader,
    pub(super) file: &'a File,
    pub(super) before: Option<&'a BlockTable>,
    /// False if the file is only written because its layer is being merged.
    pub(super) is_modified: bool,
    pub(super) from: u32,
    pub(super) mode: ReadMode,
    pub(super) tracker: Option<&'a DiskTracker>,
}

impl LargeFile<'_> {
    /// Returns whether the retained layers have a block of this file.
    pub(super) fn has_base(&self) -> bool {
        self.before.is_some_and(|table| table.blocks.iter().any(|block| block.since <= self.from))
    }

    /// Returns about how much [`LargeFile::write`] would read. It is never 0, which would mean that nothing has changed.
    pub(super) fn bytes_to_read(&self) -> u64 {
        let Some(before) = self.before else { return self.head.size };
        let data = stored_regions(self.head.size, self.head.sparse.as_ref());
        let unknown: u64 =
            subtract(&data, &self.known_regions(before)).iter().map(|(_, length)| length).sum();
        let merged = before.blocks.count_changed_after(self.from) as u64;
        (unknown + merged * BLOCK_BYTES).max(1)
    }

    /// Returns the regions whose hashes in `before` are still valid.
    fn known_regions(&self, before: &BlockTable) -> Vec<Region> {
        match self.tracker {
            _ if !self.is_modified && before.size == self.head.size => vec![(0, before.size)],
            Some(tracker) => before.unchanged(tracker, self.file, self.head.size),
            None => Vec::new(),
        }
    }

    /// Writes the file, whole or as a patch, and returns its table for the checkpoint `number`.
    pub(super) fn write(
        &self,
        tar: &mut TarWriter<impl Write>,
        number: u32,
        baseline: Option<Baseline>,
    ) -> io::Result<BlockTable> {
        let size = self.head.size;
        let (head, mut blocks) =
            self.plan_patch(number)?.unwrap_or_else(|| (self.head.clone(), BlockList::default()));
        tar.append_with(&head, |out| {
            let stored = hash_blocks(size, &stored_regions(size, head.sparse.as_ref()), |offset, buffer| {
                self.read(offset, buffer)?;
                out.write_all(buffer)
            })?;
            blocks.add(stored.into_iter().map(|hashed| self.dated(hashed, number)));
            let hashes = blocks.iter().map(|block| (block.number, block.hash));
            match head.patch {
                Some(_) => out.write_all(file_digest(size, hashes).as_bytes()),
                None => Ok(()),
            }
        })?;
        let baseline = match self.before {
            // Nothing was compared, so a write since the file's `stat` is only covered by the earlier baseline.
            Some(before) if !self.is_modified => {
                before.baseline.clone().filter(|old| baseline.is_some_and(|new| new.has_same_extents(old)))
            }
            _ => baseline,
        };
        let tracked_in = match self.before {
            Some(before) if head.patch.is_some() && !self.is_modified => before.tracked_in,
            Some(before) if head.patch.is_some() && before.baseline.is_some() => number,
            _ => 0,
        };
        let rename = self.before.and_then(|before| before.rename.clone());
        Ok(BlockTable { size, blocks, baseline, tracked_in, file_id: FileId::of(self.file), rename })
    }

    /// Returns the header of a patch and its inherited blocks, or `None` to write the whole file.
    fn plan_patch(&self, number: u32) -> io::Result<Option<(EntryHeader, BlockList)>> {
        let Some(before) = self.before.filter(|_| self.has_base()) else { return Ok(None) };
        let size = self.head.size;
        let data = stored_regions(size, self.head.sparse.as_ref());
        let known = self.known_regions(before);
        let hashed = hash_blocks(size, &subtract(&data, &known), |offset, buffer| self.read(offset, buffer))?;
        let kept = known.iter().flat_map(|region| before.blocks.within(*region)).copied();
        let current = kept.chain(hashed.into_iter().map(|hashed| self.dated(hashed, number)));
        let (inherited, changed) = current.partition(|block| block.since <= self.from);
        let (inherited, changed) = (BlockList::new(inherited), BlockList::new(changed));
        if inherited.len() * INHERITED_DIVISOR <= inherited.len() + changed.len() {
            return Ok(None);
        }
        let regions =
            |blocks: &BlockList| coalesce(blocks.iter().map(|block| block_region(block.number, size)));
        let head = EntryHeader {
            sparse: Some(SparseMap(intersect(&data, &regions(&changed)))),
            patch: Some(FilePatch {
                base: before.old_path(self.from).map_or_else(|| self.head.path.clone(), escape_path),
                inherited: SparseMap(regions(&inherited)),
            }),
            ..self.head.clone()
        };
        Ok(Some((head, inherited)))
    }

    /// Returns the saved block if it has this hash, or else one that is new in `checkpoint`.
    fn dated(&self, (number, hash): (u64, BlockHash), checkpoint: u32) -> Block {
        let saved = self.before.and_then(|table| table.blocks.find(number));
        saved.filter(|block| block.hash == hash).unwrap_or(Block { number, hash, since: checkpoint })
    }

    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        match self.file.read_exact_at(buffer, offset) {
            // The truncation has marked the file as changed.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof && self.mode == ReadMode::Live => {
                buffer.fill(0);
                Ok(())
            }
            read => read,
        }
    }
}
