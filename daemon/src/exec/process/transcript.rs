//! A process's captured output, both interleaved and per stream. The middle of oversized output is omitted.
#![allow(unsafe_code)]

use std::io;
use std::sync::Arc;

use futures_util::stream::{self, Stream};

use crate::child::output::interleaved::Source;

/// Maximum output per command. Longer output keeps its head and tail, with half of the limit each.
pub const OUTPUT_BYTES_MAX: usize = 32 * 1024 * 1024;
const BLOCK_BYTES: usize = 64 * 1024;
/// Bounds a block's metadata if a process alternates single bytes between the streams.
const BLOCK_RUNS_MAX: usize = 8 * 1024;

pub struct Transcript {
    half_blocks_max: usize,
    /// The first half holds the head of the output and is never evicted.
    blocks: Vec<Block>,
    omitted: [u64; 2],
}

#[derive(Default)]
struct Block {
    bytes: Vec<u8>,
    /// The stream and length of each run of bytes.
    runs: Vec<(Source, usize)>,
}

impl Block {
    fn is_full(&self) -> bool {
        self.bytes.len() >= BLOCK_BYTES || self.runs.len() >= BLOCK_RUNS_MAX
    }

    fn push(&mut self, source: Source, bytes: &[u8]) {
        self.bytes.extend_from_slice(bytes);
        match self.runs.last_mut() {
            Some((last, length)) if *last == source => *length += bytes.len(),
            _ => self.runs.push((source, bytes.len())),
        }
    }

    fn select(&self, filter: Option<Source>) -> Vec<u8> {
        let mut rest = self.bytes.as_slice();
        let mut found = Vec::new();
        for (source, length) in &self.runs {
            let (run, after) = rest.split_at(*length);
            rest = after;
            if filter.is_none_or(|filter| filter == *source) {
                found.extend_from_slice(run);
            }
        }
        found
    }
}

/// Returns memory to the kernel. The allocator retains small freed blocks, which would keep counting against
/// an idle sandbox.
impl Drop for Transcript {
    fn drop(&mut self) {
        const TRIM_THRESHOLD_BLOCKS: usize = 16;
        if std::mem::take(&mut self.blocks).len() >= TRIM_THRESHOLD_BLOCKS {
            // SAFETY: `malloc_trim` takes an integer and only releases unallocated memory.
            unsafe { nix::libc::malloc_trim(0) };
        }
    }
}

impl Transcript {
    pub fn new(bytes_max: usize) -> Transcript {
        Transcript { half_blocks_max: bytes_max / 2 / BLOCK_BYTES, blocks: Vec::new(), omitted: [0; 2] }
    }

    pub fn push(&mut self, source: Source, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let block = self.open_block();
            let (head, after) = bytes.split_at(bytes.len().min(BLOCK_BYTES - block.bytes.len()));
            block.push(source, head);
            bytes = after;
        }
    }

    /// Returns the last block, appending a new one if it is full.
    fn open_block(&mut self) -> &mut Block {
        if self.blocks.last().is_none_or(Block::is_full) {
            if self.blocks.len() == 2 * self.half_blocks_max {
                for (source, length) in self.blocks.remove(self.half_blocks_max).runs {
                    self.omitted[source as usize] += length as u64;
                }
            }
            self.blocks.push(Block::default());
        }
        self.blocks.last_mut().expect("there is at least one block")
    }

    pub fn last_byte(&self) -> Option<u8> {
        self.blocks.last()?.bytes.last().copied()
    }

    /// Returns the number of bytes omitted from both streams.
    pub fn omitted_bytes(&self) -> u64 {
        self.omitted.iter().sum()
    }

    /// Streams the output of one source, or of both in order. A marker line reports omitted bytes.
    pub fn chunks(
        self: &Arc<Self>,
        filter: Option<Source>,
    ) -> impl Stream<Item = io::Result<Vec<u8>>> + use<> {
        let transcript = self.clone();
        let omitted = filter.map_or(self.omitted_bytes(), |source| self.omitted[source as usize]);
        stream::iter((0..self.blocks.len()).map(move |index| {
            let mut chunk = match index == transcript.half_blocks_max && omitted > 0 {
                true => format!("\n[… {omitted} bytes omitted …]\n").into_bytes(),
                false => Vec::new(),
            };
            chunk.extend(transcript.blocks[index].select(filter));
            Ok(chunk)
        }))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::{FutureExt, StreamExt};

    use super::*;

    fn text(transcript: &Arc<Transcript>, filter: Option<Source>) -> String {
        let chunks: Vec<_> = transcript.chunks(filter).collect().now_or_never().unwrap();
        String::from_utf8(chunks.into_iter().flat_map(Result::unwrap).collect()).unwrap()
    }

    #[test]
    fn streams_are_available_merged_and_separately() {
        let mut transcript = Transcript::new(OUTPUT_BYTES_MAX);
        for _ in 0..50_000 {
            transcript.push(Source::Stdout, b"o");
            transcript.push(Source::Stderr, b"ee");
        }
        let transcript = Arc::new(transcript);

        assert!(text(&transcript, None) == "oee".repeat(50_000));
        assert!(text(&transcript, Some(Source::Stdout)) == "o".repeat(50_000));
        assert!(text(&transcript, Some(Source::Stderr)) == "ee".repeat(50_000));
        assert_eq!(transcript.omitted_bytes(), 0);
    }

    #[test]
    fn oversized_output_keeps_head_and_tail() {
        let mut transcript = Transcript::new(4 * BLOCK_BYTES);
        let lines: String = (0..100_000).map(|index| format!("{index:06}\n")).collect();
        transcript.push(Source::Stderr, b"first\n");
        transcript.push(Source::Stdout, lines.as_bytes());
        let transcript = Arc::new(transcript);

        let (both, stdout) = (text(&transcript, None), text(&transcript, Some(Source::Stdout)));

        let omitted = transcript.omitted_bytes();
        let note = format!("\n[… {omitted} bytes omitted …]\n");
        assert!(omitted > 0 && both.contains(&note) && stdout.contains(&note));
        assert_eq!(both.len() + omitted as usize, "first\n".len() + lines.len() + note.len());
        assert!(both.starts_with("first\n000000\n") && both.ends_with("\n099999\n"));
        assert_eq!(text(&transcript, Some(Source::Stderr)), "first\n");
    }
}
