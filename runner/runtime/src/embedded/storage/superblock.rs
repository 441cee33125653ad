//! Reads the state of an ext4 image from its superblock.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const OFFSET: u64 = 1024;
/// The offsets of `s_state`, `s_feature_compat` and `s_feature_incompat`, which are little-endian.
const STATE: usize = 0x3a;
const COMPATIBLE_FEATURES: usize = 0x5c;
const INCOMPATIBLE_FEATURES: usize = 0x60;
const STATE_VALID: u8 = 1;
const HAS_JOURNAL: u8 = 4;
const NEEDS_RECOVERY: u8 = 4;

pub(super) struct Superblock([u8; 128]);

impl Superblock {
    pub(super) fn read(image: &Path) -> io::Result<Superblock> {
        let mut bytes = [0; 128];
        File::open(image)?.read_exact_at(&mut bytes, OFFSET)?;
        Ok(Superblock(bytes))
    }

    /// Returns whether the file system was unmounted or made read-only without errors.
    pub(super) fn is_clean(&self) -> bool {
        self.0[STATE] == STATE_VALID && self.0[INCOMPATIBLE_FEATURES] & NEEDS_RECOVERY == 0
    }

    pub(super) fn has_journal(&self) -> bool {
        self.0[COMPATIBLE_FEATURES] & HAS_JOURNAL != 0
    }
}
