//! Maps the ranges of a file to those of its device.

use std::fs::File;
use std::io;

use serde::{Deserialize, Serialize};

use crate::embedded::sys::fiemap;
use crate::layer_tar::patch::{BLOCK_BYTES, Region, coalesce, subtract};

/// Bounds the size of the index. A more fragmented file is hashed.
const EXTENTS_MAX: usize = 1 << 18;
/// Other flags mark data that is not on the device, such as delayed or preallocated ranges.
const FIEMAP_EXTENT_LAST: u32 = 1;

/// The bytes `start..end` of a file, which begin at the offset `physical` of its device.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Extent {
    start: u64,
    end: u64,
    physical: u64,
}

/// Lists the written extents below `size`. They are sorted and do not overlap, even if the file changes meanwhile.
pub(super) fn list(file: &File, size: u64, mut flags: u32) -> io::Result<Vec<Extent>> {
    let (mut extents, mut offset, mut count) = (Vec::new(), 0, 0);
    while offset < size {
        let batch = fiemap(file, offset, size - offset, std::mem::take(&mut flags))?;
        if batch.is_empty() {
            break;
        }
        count += batch.len();
        if count > EXTENTS_MAX {
            return Err(io::Error::other("the file has too many extents"));
        }
        for found in batch {
            let (start, end) = (found.logical.max(offset), (found.logical + found.length).min(size));
            if start < end && found.flags & !FIEMAP_EXTENT_LAST == 0 {
                extents.push(Extent { start, end, physical: found.physical + (start - found.logical) });
            }
            offset = offset.max(end);
        }
    }
    Ok(extents)
}

/// Returns the whole blocks that have the same place in both lists, outside the `written` regions of the device.
pub(super) fn unchanged_blocks(mut before: &[Extent], mut now: &[Extent], written: &[Region]) -> Vec<Region> {
    let mut unchanged: Vec<Region> = Vec::new();
    while let ([old, before_rest @ ..], [new, now_rest @ ..]) = (before, now) {
        let (start, end) = (old.start.max(new.start), old.end.min(new.end));
        let physical = old.physical + (start - old.start);
        if start < end && physical == new.physical + (start - new.start) {
            let first = written.partition_point(|(offset, length)| offset + length <= physical);
            let last = written.partition_point(|(offset, _)| *offset < physical + (end - start));
            let pieces = subtract(&[(physical, end - start)], &written[first..last]);
            unchanged
                .extend(pieces.into_iter().map(|(offset, length)| (start + (offset - physical), length)));
        }
        (before, now) = if end == old.end { (before_rest, now) } else { (before, now_rest) };
    }
    let whole_blocks = |(offset, length): Region| {
        let (start, end) =
            (offset.next_multiple_of(BLOCK_BYTES), (offset + length) / BLOCK_BYTES * BLOCK_BYTES);
        (start < end).then(|| (start, end - start))
    };
    coalesce(unchanged).into_iter().filter_map(whole_blocks).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const B: u64 = BLOCK_BYTES;

    fn extent(start: u64, end: u64, physical: u64) -> Extent {
        Extent { start, end, physical }
    }

    #[test]
    fn a_block_is_unchanged_only_if_all_of_it_stayed_in_place_and_unwritten() {
        let before = [extent(0, 3 * B + 1, 10 * B)];
        let split = [extent(0, 512, 10 * B), extent(512, 5 * B, 10 * B + 512)];
        let punched = [extent(0, B, 10 * B), extent(B + 512, 3 * B, 11 * B + 512)];
        let written = [(0, 10 * B), (11 * B + 512, 512), (13 * B, B)];

        assert_eq!(unchanged_blocks(&before, &split, &[]), [(0, 3 * B)]);
        assert_eq!(unchanged_blocks(&before, &punched, &[]), [(0, B), (2 * B, B)]);
        assert_eq!(unchanged_blocks(&before, &before, &written), [(0, B), (2 * B, B)]);
        assert!(unchanged_blocks(&before, &[extent(B, 4 * B, 10 * B)], &[]).is_empty());
    }
}
