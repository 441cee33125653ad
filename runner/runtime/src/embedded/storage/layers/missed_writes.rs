//! Checks write tracking, by hashing the blocks that it considers unchanged. The files may be in use.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use rustix::fs::OFlags;

use super::assembly::open_file;
use super::blocks::BlockTable;
use super::index::Index;
use crate::embedded::storage::write_tracking::DiskTracker;
use crate::layer_tar::patch::{BlockHashes, block_region, hash_blocks, intersect};

impl Index {
    /// Returns whether a checkpoint after `verified` has missed a write to a file in `upper`. `pace` is called before
    /// each block is read, and can end the check with an error.
    pub(crate) fn has_missed_writes(
        &self,
        verified: u32,
        upper: &Path,
        tracker: &DiskTracker,
        mut pace: impl FnMut() -> io::Result<()>,
    ) -> io::Result<bool> {
        for (path, table) in self.tables.iter().filter(|(_, table)| table.tracked_in > verified) {
            if let Some(file) = open_file(upper, path, OFlags::RDONLY)?
                && differs(table, &file, tracker, &mut pace)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn differs(
    table: &BlockTable,
    file: &File,
    tracker: &DiskTracker,
    mut pace: impl FnMut() -> io::Result<()>,
) -> io::Result<bool> {
    let regions = table.unchanged(tracker, file, table.size);
    let found = hash_blocks(table.size, &regions, |offset, buffer| {
        pace()?;
        // A short read means that the block was truncated, which excludes it below.
        file.read_at(buffer, offset).map(drop)
    })?;
    let saved: BlockHashes = regions.iter().flat_map(|region| table.hashes_in(*region)).collect();
    let mut different: Vec<_> = found
        .keys()
        .chain(saved.keys())
        .filter(|block| found.get(*block) != saved.get(*block))
        .map(|block| block_region(*block, table.size))
        .collect();
    different.sort_unstable();
    different.dedup();
    // Only this second query covers the writes that happened while the file was read.
    let size = file.metadata()?.len();
    Ok(!intersect(&different, &table.unchanged(tracker, file, size)).is_empty())
}
