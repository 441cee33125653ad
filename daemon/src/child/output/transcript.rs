//! A process's captured output, both interleaved and per stream. The middle of oversized output is omitted.

use std::io;
use std::sync::Arc;

use futures_util::stream::{self, Stream};

use super::interleaved::Source;
use crate::sys::heap;

const BLOCK_BYTES: usize = 64 * 1024;
/// Bounds a block's metadata if a process alternates single bytes between the streams.
const BLOCK_RUNS_MAX: usize = 8 * 1024;

pub struct Transcript {
    half_bytes_max: usize,
    /// The head of the output, which is never evicted, followed by its tail.
    blocks: Vec<Block>,
    /// The number of blocks in the head. `None` until the head is full.
    head_blocks: Option<usize>,
    head_bytes: usize,
    omitted: [u64; 2],
}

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

    /// Removes up to `count` bytes from the start, and adds them to `omitted`.
    fn omit(&mut self, count: usize, omitted: &mut [u64; 2]) -> usize {
        let count = count.min(self.bytes.len());
        self.bytes.drain(..count);
        let mut remaining = count;
        for (source, length) in &mut self.runs {
            let removed = remaining.min(*length);
            *length -= removed;
            remaining -= removed;
            omitted[*source as usize] += removed as u64;
        }
        count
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

impl Drop for Transcript {
    fn drop(&mut self) {
        const TRIM_THRESHOLD_BLOCKS: usize = 16;
        if self.blocks.len() >= TRIM_THRESHOLD_BLOCKS {
            heap::release(std::mem::take(&mut self.blocks).into_iter().map(|block| block.bytes));
        }
    }
}

impl Transcript {
    /// Longer output than `bytes_max` keeps its head and tail, with half of that limit each.
    pub fn new(bytes_max: usize) -> Transcript {
        Transcript {
            half_bytes_max: bytes_max / 2,
            blocks: Vec::new(),
            head_blocks: None,
            head_bytes: 0,
            omitted: [0; 2],
        }
    }

    pub fn push(&mut self, source: Source, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            self.open_block();
            let block = self.blocks.last_mut().expect("there is at least one block");
            let mut length = bytes.len().min(BLOCK_BYTES - block.bytes.len());
            if self.head_blocks.is_none() {
                length = length.min(self.half_bytes_max - self.head_bytes);
                self.head_bytes += length;
            }
            block.push(source, &bytes[..length]);
            bytes = &bytes[length..];
        }
    }

    /// Appends a block if the last one is full. The tail keeps one block more than its limit needs.
    fn open_block(&mut self) {
        let half_blocks = self.half_bytes_max.div_ceil(BLOCK_BYTES);
        let is_head_full = self.head_blocks.is_none() && self.head_bytes == self.half_bytes_max;
        if !is_head_full && self.blocks.last().is_some_and(|block| !block.is_full()) {
            return;
        }
        match self.head_blocks {
            None if is_head_full || self.blocks.len() == half_blocks => {
                self.head_blocks = Some(self.blocks.len())
            }
            Some(head_blocks) if self.blocks.len() - head_blocks > half_blocks => {
                self.blocks.remove(head_blocks).omit(usize::MAX, &mut self.omitted);
            }
            _ => {}
        }
        // A growing vector can get twice the capacity that a block needs, and gVisor counts that as resident.
        // Most commands fill only a part of the first block.
        let capacity = if self.blocks.is_empty() { 0 } else { BLOCK_BYTES };
        self.blocks.push(Block { bytes: Vec::with_capacity(capacity), runs: Vec::new() });
    }

    /// Trims the tail to its limit. Call this after the last [`Transcript::push`].
    pub fn finish(mut self) -> Transcript {
        let head_blocks = self.head_blocks.unwrap_or(self.blocks.len());
        let tail = &mut self.blocks[head_blocks..];
        let tail_bytes: usize = tail.iter().map(|block| block.bytes.len()).sum();
        let mut excess = tail_bytes.saturating_sub(self.half_bytes_max);
        for block in tail {
            excess -= block.omit(excess, &mut self.omitted);
        }
        self
    }

    /// Converts both streams to text. Invalid UTF-8 becomes U+FFFD, and a marker line reports omitted bytes.
    pub fn into_text(self) -> String {
        let transcript = self.finish();
        let bytes: Vec<u8> =
            (0..transcript.blocks.len()).flat_map(|index| transcript.chunk(index, None)).collect();
        String::from_utf8(bytes)
            .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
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
        stream::iter((0..self.blocks.len()).map(move |index| Ok(transcript.chunk(index, filter))))
    }

    fn chunk(&self, index: usize, filter: Option<Source>) -> Vec<u8> {
        let omitted = filter.map_or(self.omitted_bytes(), |source| self.omitted[source as usize]);
        let mut chunk = match Some(index) == self.head_blocks && omitted > 0 {
            true => format!("\n[… {omitted} bytes omitted …]\n").into_bytes(),
            false => Vec::new(),
        };
        chunk.extend(self.blocks[index].select(filter));
        chunk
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
        let mut transcript = Transcript::new(64 * BLOCK_BYTES);
        for _ in 0..50_000 {
            transcript.push(Source::Stdout, b"o");
            transcript.push(Source::Stderr, b"ee");
        }
        let transcript = Arc::new(transcript.finish());

        assert!(text(&transcript, None) == "oee".repeat(50_000));
        assert!(text(&transcript, Some(Source::Stdout)) == "o".repeat(50_000));
        assert!(text(&transcript, Some(Source::Stderr)) == "ee".repeat(50_000));
        assert_eq!(transcript.omitted_bytes(), 0);
    }

    fn bounded(bytes_max: usize, pushes: &[&[u8]]) -> String {
        let mut transcript = Transcript::new(bytes_max);
        pushes.iter().for_each(|bytes| transcript.push(Source::Stdout, bytes));
        transcript.into_text()
    }

    #[test]
    fn head_and_tail_each_have_exactly_half_of_the_limit() {
        assert_eq!(bounded(8, &[b"abc", b"", b"defgh"]), "abcdefgh");
        assert_eq!(bounded(8, &[b"abc", b"de", b"fg", b"hijkl", b"m"]), "abcd\n[… 5 bytes omitted …]\njklm");
        for half in [2, BLOCK_BYTES, BLOCK_BYTES + 7] {
            for omitted in [1, BLOCK_BYTES, 3 * BLOCK_BYTES + 1] {
                let (head, middle, tail) = ("h".repeat(half), "m".repeat(omitted), "t".repeat(half));
                let text = bounded(2 * half, &[format!("{head}{middle}{tail}").as_bytes()]);
                assert!(
                    text == format!("{head}\n[… {omitted} bytes omitted …]\n{tail}"),
                    "{half}, {omitted}"
                );
            }
        }
    }

    #[test]
    fn later_blocks_have_no_spare_capacity() {
        let mut transcript = Transcript::new(64 * BLOCK_BYTES);
        for _ in 0..8 {
            transcript.push(Source::Stdout, &[b'x'; BLOCK_BYTES - 1]);
        }

        assert_eq!(transcript.blocks.len(), 8);
        assert!(transcript.blocks[1..].iter().all(|block| block.bytes.capacity() == BLOCK_BYTES));
    }

    #[test]
    fn invalid_utf8_is_replaced() {
        assert_eq!(bounded(8, &[b"a\xffb"]), "a\u{fffd}b");
    }

    #[test]
    fn alternating_single_bytes_use_a_bounded_number_of_blocks() {
        let mut transcript = Transcript::new(2 * BLOCK_BYTES);
        for _ in 0..4 * BLOCK_RUNS_MAX {
            transcript.push(Source::Stdout, b"o");
            transcript.push(Source::Stderr, b"e");
        }

        assert_eq!((transcript.blocks.len(), transcript.omitted_bytes()), (3, 5 * BLOCK_RUNS_MAX as u64));
    }

    #[test]
    fn omitted_bytes_are_counted_for_each_stream() {
        let mut transcript = Transcript::new(4 * BLOCK_BYTES);
        let lines: String = (0..100_000).map(|index| format!("{index:06}\n")).collect();
        transcript.push(Source::Stderr, b"first\n");
        transcript.push(Source::Stdout, lines.as_bytes());
        let transcript = Arc::new(transcript.finish());

        let (both, stdout) = (text(&transcript, None), text(&transcript, Some(Source::Stdout)));

        let omitted = transcript.omitted_bytes();
        let note = format!("\n[… {omitted} bytes omitted …]\n");
        assert!(omitted > 0 && both.contains(&note) && stdout.contains(&note));
        assert_eq!(both.len() + omitted as usize, "first\n".len() + lines.len() + note.len());
        assert!(both.starts_with("first\n000000\n") && both.ends_with("\n099999\n"));
        assert_eq!(text(&transcript, Some(Source::Stderr)), "first\n");
    }
}
