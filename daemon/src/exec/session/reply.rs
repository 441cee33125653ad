//! Streams a command's log into a response, combined or per stream, without loading it into memory. The
//! middle of a very long log is omitted.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt};

use super::log::{FOLLOW_CHUNK_BYTES, Log, MARKER_BYTES, Source, next_marker};

/// A longer log is reduced to its head and tail, with half of this size each.
const REPLY_BYTES_MAX: u64 = 32 * 1024 * 1024;
/// Logs up to this size are read once and shared between the response fields.
const SHORT_BYTES_MAX: u64 = FOLLOW_CHUNK_BYTES as u64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// The raw log, with stream markers.
    Marked,
    /// Both streams, without the markers.
    Plain,
    Only(Source),
}

pub struct Reply {
    log: Arc<Log>,
    short: Option<Bytes>,
    begin: Range<u64>,
    end: Range<u64>,
}

impl Reply {
    pub async fn of(log: &Arc<Log>) -> io::Result<Reply> {
        let (log, length) = (log.clone(), log.length());
        if length <= REPLY_BYTES_MAX {
            let short = match length <= SHORT_BYTES_MAX {
                true => Some(log.read(0..length).await?.into()),
                false => None,
            };
            return Ok(Reply { log, short, begin: 0..length, end: length..length });
        }
        let half = REPLY_BYTES_MAX / 2;
        // Start the tail at a marker, so that its stream is known.
        let first = log.read(length - half..length - half + SHORT_BYTES_MAX).await?;
        let skipped = next_marker(&first).map_or(0, |(at, _)| at as u64);
        Ok(Reply { log, short: None, begin: 0..half, end: length - half + skipped..length })
    }

    /// Returns the number of bytes omitted from the middle or dropped because the log was full.
    pub fn omitted_bytes(&self) -> u64 {
        self.end.start - self.begin.end + self.log.dropped_bytes()
    }

    pub fn pieces(&self, part: Part) -> impl Stream<Item = io::Result<Vec<u8>>> + Send + use<> {
        let omitted = self.end.start - self.begin.end;
        let note = match omitted {
            0 => String::new(),
            omitted => format!("\n[… {omitted} bytes omitted …]\n"),
        };
        let note = stream::once(async { Ok(note.into_bytes()) });
        self.cut(self.begin.clone(), part).chain(note).chain(self.cut(self.end.clone(), part))
    }

    fn cut(&self, range: Range<u64>, part: Part) -> impl Stream<Item = io::Result<Vec<u8>>> + Send + use<> {
        let (log, short) = (self.log.clone(), self.short.clone());
        let offsets = range.clone().step_by(FOLLOW_CHUNK_BYTES);
        let chunks = stream::iter(offsets).then(move |offset| {
            let (log, short) = (log.clone(), short.clone());
            let end = range.end.min(offset + FOLLOW_CHUNK_BYTES as u64);
            async move {
                match short {
                    Some(short) => Ok(short[offset as usize..end as usize].to_vec()),
                    None => log.read(offset..end).await,
                }
            }
        });
        let mut cutter = Cutter::new(part);
        // Flush at the end, because the log may end with bytes that resemble a partial marker.
        chunks.map(|chunk| chunk.map(Some)).chain(stream::iter([Ok(None)])).map(move |chunk| {
            Ok(match chunk? {
                Some(chunk) => cutter.cut(chunk),
                None => cutter.finish(),
            })
        })
    }
}

/// Splits a chunked log by stream and strips the markers. Output before the first marker counts as stdout.
pub struct Pieces {
    source: Source,
    held: Vec<u8>,
}

impl Default for Pieces {
    fn default() -> Pieces {
        Pieces { source: Source::Stdout, held: Vec::new() }
    }
}

impl Pieces {
    pub fn cut(&mut self, chunk: Vec<u8>) -> Vec<(Source, Vec<u8>)> {
        let mut held = std::mem::take(&mut self.held);
        held.extend(chunk);
        let (mut raw, mut found) = (held.as_slice(), Vec::new());
        while let Some((at, next)) = next_marker(raw) {
            self.take(&raw[..at], &mut found);
            raw = &raw[at + MARKER_BYTES..];
            self.source = next;
        }
        // Hold back trailing bytes that could start a marker. They do not occur in ordinary text.
        let is_held = |byte: &u8| matches!(byte, 1 | 2);
        let held = raw.iter().rev().take(MARKER_BYTES - 1).take_while(|byte| is_held(byte)).count();
        let (now, later) = raw.split_at(raw.len() - held);
        self.take(now, &mut found);
        self.held = later.to_vec();
        found
    }

    /// Flushes trailing bytes that turned out not to be a marker.
    pub fn finish(&mut self) -> Vec<(Source, Vec<u8>)> {
        let (held, mut found) = (std::mem::take(&mut self.held), Vec::new());
        self.take(&held, &mut found);
        found
    }

    fn take(&self, piece: &[u8], found: &mut Vec<(Source, Vec<u8>)>) {
        if !piece.is_empty() {
            found.push((self.source, piece.to_vec()));
        }
    }
}

/// Extracts one [`Part`] from a chunked log.
struct Cutter {
    part: Part,
    pieces: Pieces,
}

impl Cutter {
    fn new(part: Part) -> Cutter {
        Cutter { part, pieces: Pieces::default() }
    }

    fn cut(&mut self, chunk: Vec<u8>) -> Vec<u8> {
        if self.part == Part::Marked {
            return chunk;
        }
        let found = self.pieces.cut(chunk);
        self.wanted(found)
    }

    fn finish(&mut self) -> Vec<u8> {
        let found = self.pieces.finish();
        self.wanted(found)
    }

    fn wanted(&self, found: Vec<(Source, Vec<u8>)>) -> Vec<u8> {
        let is_wanted = |source| self.part != Part::Only(other(source));
        found.into_iter().filter(|(source, _)| is_wanted(*source)).flat_map(|(_, piece)| piece).collect()
    }
}

fn other(source: Source) -> Source {
    match source {
        Source::Stdout => Source::Stderr,
        Source::Stderr => Source::Stdout,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOG: &[u8] = b"\x01\x01\x01a\n\x01\x01\x01b\x02\x02\x02oh\n\x01\x01\x01c\x01\n\x01\x01";

    #[test]
    fn streams_are_told_apart_wherever_the_pieces_end() {
        for (part, expected) in [
            (Part::Marked, LOG),
            (Part::Plain, b"a\nboh\nc\x01\n\x01\x01"),
            (Part::Only(Source::Stdout), b"a\nbc\x01\n\x01\x01"),
            (Part::Only(Source::Stderr), b"oh\n"),
        ] {
            for length in 1..=LOG.len() {
                let mut cutter = Cutter::new(part);
                let mut found: Vec<u8> =
                    LOG.chunks(length).flat_map(|piece| cutter.cut(piece.to_vec())).collect();
                found.extend(cutter.finish());
                assert_eq!(found, expected, "{part:?} by {length}");
            }
        }
    }

    #[test]
    fn a_log_without_markers_is_stdout() {
        assert_eq!(Cutter::new(Part::Only(Source::Stdout)).cut(b"plain".to_vec()), b"plain");
        assert_eq!(Cutter::new(Part::Only(Source::Stderr)).cut(b"plain".to_vec()), b"");
    }
}
