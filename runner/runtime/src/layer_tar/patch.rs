//! Patches: entries that take the unchanged ranges of a large file from the layers below. They are not part of OCI.
//!
//! A patch is a sparse file in PAX format 1.0 with its own entry type, so that other readers reject it. Its link name
//! is the path of its base. Its content is:
//!
//! ```text
//! the map of the stored ranges | the map of the inherited ranges | the stored data | the digest of the whole file
//! ```
//!
//! A range in neither map is a hole. The digest comes last, because a file may change while it is read.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use super::extended::SparseMap;
use super::reader::BLOCK;
use crate::image::Digest;

pub(super) const ENTRY_TYPE: u8 = b'P';
/// Follows the end marker of a layer with patches, so that such a layer is recognized without a scan.
pub(super) const LAYER_TRAILER: [u8; BLOCK] = [ENTRY_TYPE; BLOCK];
pub const DIGEST_BYTES: u64 = 32;
/// The unit in which files are compared. Stored digests depend on it.
pub const BLOCK_BYTES: u64 = 64 << 10;
static ZEROS: [u8; BLOCK_BYTES as usize] = [0; BLOCK_BYTES as usize];

/// An offset and a length. Lists of regions are sorted and do not overlap.
pub type Region = (u64, u64);
/// The first half of a block's SHA-256.
pub type BlockHash = [u64; 2];
/// Hashes by block number. Blocks of zeros are omitted, so it does not matter which of them are holes.
pub type BlockHashes = BTreeMap<u64, BlockHash>;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FilePatch {
    /// The path of the base in the layers below, not validated. Whiteouts in the patch's own layer do not hide it.
    pub base: Vec<u8>,
    /// The ranges that have the same content as in the base.
    pub inherited: SparseMap,
}

/// Returns whether an uncompressed layer that Atoll has written contains patches.
pub fn has_patches(layer: &File) -> io::Result<bool> {
    let Some(offset) = layer.metadata()?.len().checked_sub(BLOCK as u64) else { return Ok(false) };
    let mut last = [0; BLOCK];
    layer.read_exact_at(&mut last, offset)?;
    Ok(last == LAYER_TRAILER)
}

/// Hashes a file of `size` bytes that has zeros outside `regions`. `read` fills a buffer from an offset, and is called
/// for all bytes of the regions, in order.
pub fn hash_blocks(
    size: u64,
    regions: &[Region],
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<()>,
) -> io::Result<BlockHashes> {
    let (mut hashes, mut buffer) = (BlockHashes::new(), ZEROS.to_vec());
    let mut pieces = regions.iter().copied().flat_map(split_at_blocks).peekable();
    while let Some(number) = pieces.peek().map(|(offset, _)| offset / BLOCK_BYTES) {
        let (start, length) = block_region(number, size);
        let (block, zeros) = (&mut buffer[..length as usize], &ZEROS[..length as usize]);
        while let Some((offset, length)) = pieces.next_if(|(offset, _)| offset / BLOCK_BYTES == number) {
            read(offset, &mut block[(offset - start) as usize..][..length as usize])?;
        }
        if block != zeros {
            let digest = Digest::of(block);
            let (words, _) = digest.as_bytes().as_chunks::<8>();
            hashes.insert(number, [words[0], words[1]].map(u64::from_be_bytes));
            block.copy_from_slice(zeros);
        }
    }
    Ok(hashes)
}

/// Returns the digest with which a patch identifies the content of its file. `hashes` is in the order of the
/// block numbers.
pub fn file_digest(size: u64, hashes: impl IntoIterator<Item = (u64, BlockHash)>) -> Digest {
    let hashes = hashes.into_iter();
    let mut words = Vec::with_capacity(1 + 3 * hashes.size_hint().0);
    words.push(size.to_be_bytes());
    for (number, [high, low]) in hashes {
        words.extend([number, high, low].map(u64::to_be_bytes));
    }
    Digest::of(words.as_flattened())
}

/// Returns the bytes of a block that begins within a file of `size` bytes.
pub fn block_region(number: u64, size: u64) -> Region {
    let start = number * BLOCK_BYTES;
    (start, BLOCK_BYTES.min(size - start))
}

fn split_at_blocks((mut offset, mut remaining): Region) -> impl Iterator<Item = Region> {
    std::iter::from_fn(move || {
        let (start, length) = (offset, remaining.min(BLOCK_BYTES - offset % BLOCK_BYTES));
        (offset, remaining) = (offset + length, remaining - length);
        (length > 0).then_some((start, length))
    })
}

/// Returns the regions whose data an entry stores.
pub fn stored_regions(size: u64, sparse: Option<&SparseMap>) -> Vec<Region> {
    sparse.map_or_else(|| vec![(0, size)], |map| map.0.clone())
}

/// Returns the bytes that are in both lists. Each result lies within one region of either list.
pub fn intersect(mut left: &[Region], mut right: &[Region]) -> Vec<Region> {
    let mut common = Vec::new();
    while let ([a, left_rest @ ..], [b, right_rest @ ..]) = (left, right) {
        let (start, end) = (a.0.max(b.0), (a.0 + a.1).min(b.0 + b.1));
        if start < end {
            common.push((start, end - start));
        }
        (left, right) = if end == a.0 + a.1 { (left_rest, right) } else { (left, right_rest) };
    }
    common
}

/// Returns the bytes of `regions` that are not in `removed`.
pub fn subtract(regions: &[Region], removed: &[Region]) -> Vec<Region> {
    let starts = std::iter::once(0).chain(removed.iter().map(|(offset, length)| offset + length));
    let ends = removed.iter().map(|(offset, _)| *offset).chain([u64::MAX]);
    intersect(regions, &starts.zip(ends).map(|(start, end)| (start, end - start)).collect::<Vec<_>>())
}

/// Joins adjacent regions.
pub fn coalesce(regions: impl IntoIterator<Item = Region>) -> Vec<Region> {
    let mut joined: Vec<Region> = Vec::new();
    for (offset, length) in regions {
        match joined.last_mut() {
            Some(last) if last.0 + last.1 == offset => last.1 += length,
            _ => joined.push((offset, length)),
        }
    }
    joined
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn region_operations_agree_with_bit_operations() {
        let regions = |bits: u64| coalesce((0..6).filter(|bit| (bits >> bit) & 1 == 1).map(|bit| (bit, 1)));
        for (left, right) in (0..64).flat_map(|left| (0..64).map(move |right| (left, right))) {
            assert_eq!(intersect(&regions(left), &regions(right)), regions(left & right));
            assert_eq!(subtract(&regions(left), &regions(right)), regions(left & !right));
        }
    }

    #[test]
    fn the_digest_is_stable_and_does_not_depend_on_holes() {
        let mut content = vec![0; 200_000];
        content[65_535..65_538].copy_from_slice(b"abc");
        content[199_999] = b'd';
        for regions in [vec![(0, 200_000)], vec![(65_535, 2), (65_537, 1), (199_999, 1), (200_000, 0)]] {
            let hashes = hash_blocks(200_000, &regions, |offset, buffer| {
                buffer.copy_from_slice(&content[offset as usize..][..buffer.len()]);
                Ok(())
            });
            assert_eq!(
                file_digest(200_000, hashes.unwrap()).hex(),
                "be6a5c6e0793483722cc7a50bf3dd07796e38223f915663c59533c0495766426"
            );
        }
    }
}
