//! Merges stdout and stderr when the order of the writes is known, but not their lengths.
//!
//! Each stream's lines are divided evenly among its writes. The result is exact if a batch has one run of
//! consecutive writes per stream, or if a stream's writes have equally many lines. Otherwise a line may be
//! misplaced relative to the other stream. Bytes are never lost or reordered within a stream.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{BOTH, Source};

#[derive(Default)]
pub struct Batch {
    pub writes: Vec<Source>,
    /// Indexed by [`Source`].
    pub output: [Vec<u8>; 2],
}

impl Batch {
    /// Returns whether the order is affected by a line whose write may not have been reported yet.
    pub fn may_lack_a_write(&self) -> bool {
        let has_extra_line =
            |source| count_lines(&self.output[source as usize]) == count_writes(&self.writes, source) + 1;
        self.output.iter().all(|bytes| !bytes.is_empty()) && BOTH.into_iter().any(has_extra_line)
    }

    pub fn merge(mut self) -> VecDeque<(Source, Bytes)> {
        let runs = || self.writes.chunk_by(PartialEq::eq);
        let mut streams = BOTH.map(|source| {
            let bytes = Bytes::from(std::mem::take(&mut self.output[source as usize]));
            Remainder {
                lines: count_lines(&bytes),
                writes: count_writes(&self.writes, source),
                runs: runs().filter(|run| run[0] == source).count(),
                bytes,
            }
        });
        let mut merged = VecDeque::new();
        // `sendfile`, which BusyBox's `cat` uses, is not reported. Output usually precedes errors.
        let stdout = &mut streams[Source::Stdout as usize];
        if stdout.writes == 0 {
            merged.push_back((Source::Stdout, std::mem::take(&mut stdout.bytes)));
        }
        merged.extend(runs().map(|run| (run[0], streams[run[0] as usize].take_run(run.len()))));
        merged.extend(BOTH.into_iter().zip(streams.map(|stream| stream.bytes)));
        merged.retain(|(_, bytes)| !bytes.is_empty());
        merged
    }
}

/// The part of one stream that has not been merged yet.
struct Remainder {
    bytes: Bytes,
    lines: usize,
    writes: usize,
    runs: usize,
}

impl Remainder {
    fn take_run(&mut self, writes: usize) -> Bytes {
        let mut lines = self.lines * writes / self.writes;
        self.writes -= writes;
        self.runs -= 1;
        if self.runs == 0 {
            return std::mem::take(&mut self.bytes);
        }
        // If there are enough lines, every run gets at least one.
        if self.lines > self.runs {
            lines = lines.clamp(1, self.lines - self.runs);
        }
        self.lines -= lines;
        let length = self.bytes.split_inclusive(|byte| *byte == b'\n').take(lines).map(<[u8]>::len).sum();
        self.bytes.split_to(length)
    }
}

fn count_lines(bytes: &[u8]) -> usize {
    memchr::memchr_iter(b'\n', bytes).count() + usize::from(bytes.last().is_some_and(|last| *last != b'\n'))
}

fn count_writes(writes: &[Source], source: Source) -> usize {
    writes.iter().filter(|write| **write == source).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_are_divided_among_writes() {
        for (writes, stdout, stderr, expected) in [
            ("ooeoe", "a\nb\nc\n", "X\nY\n", "a\nb\nX\nc\nY\n"),
            ("eo", "a\nb", "X", "Xa\nb"),
            ("oeo", "a\nb\nc\nd\n", "X\n", "a\nb\nX\nc\nd\n"),
            // Unbuffered Python writes each newline separately.
            ("oeeooe", "\nb\n", "X\nY", "\nX\nb\nY"),
            // The bytes of the first write were in the previous batch.
            ("oeo", "b\n", "X\n", "X\nb\n"),
            ("e", "a\n", "", "a\n"),
            ("e", "a\n", "X\n", "a\nX\n"),
        ] {
            let writes = writes.chars().map(|write| BOTH[usize::from(write == 'e')]).collect();

            let merged = Batch { writes, output: [stdout.into(), stderr.into()] }.merge();

            assert_eq!(
                merged.into_iter().flat_map(|(_, bytes)| bytes).collect::<Vec<_>>(),
                expected.as_bytes()
            );
        }
    }
}
