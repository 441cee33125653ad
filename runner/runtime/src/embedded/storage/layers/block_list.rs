//! The hashes of a large file's blocks.
//!
//! Every save loads, rebuilds and stores the whole list while the sandbox is frozen, and a file of 10 GiB has 160,000
//! blocks. The list is therefore a flat array, in memory and in the index.

use std::ops::Deref;

use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::layer_tar::patch::{BLOCK_BYTES, BlockHash, Region};

/// The stored size of a [`Block`].
const RECORD_BYTES: usize = 28;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Block {
    pub(super) number: u64,
    pub(super) hash: BlockHash,
    /// The checkpoint since which the block has had this hash.
    pub(super) since: u32,
}

impl Block {
    fn to_record(self) -> [u8; RECORD_BYTES] {
        let mut record = [0; RECORD_BYTES];
        let words = [self.number, self.hash[0], self.hash[1]].map(u64::to_le_bytes);
        record[..4].copy_from_slice(&self.since.to_le_bytes());
        record[4..].copy_from_slice(words.as_flattened());
        record
    }

    fn from_record(&[a, b, c, d, ref rest @ ..]: &[u8; RECORD_BYTES]) -> Block {
        let word = |index: usize| u64::from_le_bytes(rest.as_chunks::<8>().0[index]);
        Block { number: word(0), hash: [word(1), word(2)], since: u32::from_le_bytes([a, b, c, d]) }
    }
}

/// Blocks in the order of their numbers, which callers must not repeat.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BlockList(Vec<Block>);

impl BlockList {
    pub(super) fn new(blocks: Vec<Block>) -> BlockList {
        let mut list = BlockList(blocks);
        list.add([]);
        list
    }

    pub(super) fn add(&mut self, blocks: impl IntoIterator<Item = Block>) {
        self.0.extend(blocks);
        // The stable sort merges sorted runs in linear time.
        self.0.sort_by_key(|block| block.number);
    }

    pub(super) fn find(&self, number: u64) -> Option<Block> {
        self.0.binary_search_by_key(&number, |block| block.number).ok().map(|index| self.0[index])
    }

    /// Returns the blocks that overlap a region.
    pub(super) fn within(&self, (offset, length): Region) -> &[Block] {
        let index_of = |number: u64| self.0.partition_point(|block| block.number < number);
        &self.0[index_of(offset / BLOCK_BYTES)..index_of((offset + length).div_ceil(BLOCK_BYTES))]
    }

    pub(super) fn count_changed_after(&self, checkpoint: u32) -> usize {
        self.0.iter().filter(|block| block.since > checkpoint).count()
    }
}

impl Deref for BlockList {
    type Target = [Block];

    fn deref(&self) -> &[Block] {
        &self.0
    }
}

impl Serialize for BlockList {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let records: Vec<[u8; RECORD_BYTES]> = self.0.iter().map(|block| block.to_record()).collect();
        serializer.serialize_bytes(records.as_flattened())
    }
}

impl<'de> Deserialize<'de> for BlockList {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<BlockList, D::Error> {
        match <&[u8]>::deserialize(deserializer)?.as_chunks::<RECORD_BYTES>() {
            (records, []) => Ok(BlockList::new(records.iter().map(Block::from_record).collect())),
            _ => Err(D::Error::custom("the block list ends within a record")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn block(number: u64) -> Block {
        Block { number, hash: [!number, number << 32], since: number as u32 + 1 }
    }

    #[test]
    fn added_blocks_are_found_by_number_and_region() {
        let mut list = BlockList::new(vec![block(7), block(1)]);
        list.add([block(3)]);

        assert_eq!((list.find(3), list.find(4)), (Some(block(3)), None));
        assert_eq!(list.within((BLOCK_BYTES, 2 * BLOCK_BYTES + 1)), [block(1), block(3)]);
        assert!(list.within((4 * BLOCK_BYTES, 3 * BLOCK_BYTES)).is_empty());
        assert_eq!(list.count_changed_after(2), 2);
    }

    #[test]
    fn a_stored_list_is_read_back_unless_it_has_a_partial_record() {
        let list = BlockList::new(vec![block(1), block(1 << 30)]);
        let mut stored = rmp_serde::to_vec(&list).unwrap();
        assert_eq!(rmp_serde::from_slice::<BlockList>(&stored).unwrap(), list);

        // The second byte is the length of the binary value.
        stored[1] -= 1;
        stored.pop();
        assert!(rmp_serde::from_slice::<BlockList>(&stored).is_err());
    }
}
