//! Shared code of the fuzz targets.
//!
//! The edge's I/O-free modules are compiled from their source files, under the same module paths as in
//! `atoll-edge`. Depending on that crate would build Pingora, and would need its internals to be public. The
//! runtime's tar parser is included in the same way.

#[path = "../../../edge/src"]
mod edge {
    pub mod fast_path {
        pub mod framing;
    }
    pub mod message;
    pub mod refusal;
}

pub use edge::{fast_path, message, refusal};

#[path = "../../../runner/runtime/src"]
mod runtime {
    pub mod image;
    pub mod layer_tar {
        mod entry_path;
        mod error;
        mod extended;
        pub mod patch;
        mod reader;
        mod split;

        pub use self::entry_path::*;
        pub use self::error::LayerError;
        pub use self::reader::TarReader;
        pub use self::split::split;
    }
}

pub use runtime::{image, layer_tar};

#[path = "../../../edge/src/policy/e2b/link.rs"]
pub mod e2b_link;
#[path = "../../../daemon/src/e2b/envelope.rs"]
pub mod envelope;
pub mod reference;

/// Limits the work per input, because a short head is parsed again after every read.
const READS_MAX: usize = 128;

/// Splits `input` into reads of varying length. The lengths depend only on the input, so a failure can be
/// reproduced from the input alone, and every mutation moves the boundaries.
pub fn split_into_reads(input: &[u8]) -> Vec<&[u8]> {
    let mut state = input.iter().fold(1_u32, |hash, byte| hash.wrapping_mul(31).wrapping_add((*byte).into()));
    let longest = 1 + 2 * input.len() / READS_MAX + state as usize % 8;
    let (mut reads, mut rest) = (Vec::new(), input);
    while !rest.is_empty() {
        state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        let (read, tail) = rest.split_at(rest.len().min(1 + (state >> 16) as usize % longest));
        reads.push(read);
        rest = tail;
    }
    reads
}

const HEADER_BYTES: usize = 512;
const MAGIC_OFFSET: usize = 257;
const CHECKSUM_OFFSET: usize = 148;

/// Lets mutated tar headers pass the checksum test. They are found by their magic, because an index is not aligned.
pub fn with_valid_checksums(input: &[u8]) -> Vec<u8> {
    let (mut bytes, mut at) = (input.to_vec(), 0);
    while let Some(header) = bytes.get_mut(at..at + HEADER_BYTES) {
        if !header[MAGIC_OFFSET..].starts_with(b"ustar") {
            at += 1;
            continue;
        }
        header[CHECKSUM_OFFSET..][..8].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[CHECKSUM_OFFSET..][..8].copy_from_slice(format!("{sum:07o}\0").as_bytes());
        at += HEADER_BYTES;
    }
    bytes
}
