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
    cached: Option<Bytes>,
    head: Range<u64>,
    tail: Range<u64>,
}

impl Reply {
    pub async fn open(log: &Arc<Log>) -> io::Result<Reply> {
        let (log, length) = (log.clone(), log.length());
        if length <= REPLY_BYTES_MAX {
            let cached = match length <= SHORT_BYTES_MAX {
                true => Some(log.read(0..length).await?.into()),
                false => None,
            };
            return Ok(Reply { log, cached, head: 0..length, tail: length..length });
        }
        let half = REPLY_BYTES_MAX / 2;
        // Start the tail at a marker, so that its stream is known.
        let first = log.read(length - half..length - half + SHORT_BYTES_MAX).await?;
        let skipped = next_marker(&first).map_or(0, |(at, _)| at as u64);
        let last_chunk = half - FOLLOW_CHUNK_BYTES as u64;
        let head_end = last_chunk + log.read_at(last_chunk).await?.len() as u64;
        Ok(Reply { log, cached: None, head: 0..head_end, tail: length - half + skipped..length })
    }

    /// Returns the number of bytes omitted from the middle or dropped because the log was full.
    pub fn omitted_bytes(&self) -> u64 {
        self.tail.start - self.head.end + self.log.dropped_bytes()
    }

    pub fn chunks(&self, part: Part) -> impl Stream<Item = io::Result<Vec<u8>>> + Send + use<> {
        let omitted = self.tail.start - self.head.end;
        let note = match omitted {
            0 => String::new(),
            omitted => format!("\n[… {omitted} bytes omitted …]\n"),
        };
        let note = stream::once(async { Ok(note.into_bytes()) });
        self.read_range(self.head.clone(), part).chain(note).chain(self.read_range(self.tail.clone(), part))
    }

    fn read_range(
        &self,
        range: Range<u64>,
        part: Part,
    ) -> impl Stream<Item = io::Result<Vec<u8>>> + Send + use<> {
        let (log, cached) = (self.log.clone(), self.cached.clone());
        let offsets = range.clone().step_by(FOLLOW_CHUNK_BYTES);
        let chunks = stream::iter(offsets).then(move |offset| {
            let (log, cached) = (log.clone(), cached.clone());
            let end = range.end.min(offset + FOLLOW_CHUNK_BYTES as u64);
            async move {
                match cached {
                    Some(cached) => Ok(cached[offset as usize..end as usize].to_vec()),
                    None => log.read(offset..end).await,
                }
            }
        });
        let mut filter = PartFilter::new(part);
        // Flush at the end, because the log may end with bytes that resemble a partial marker.
        chunks.map(|chunk| chunk.map(Some)).chain(stream::iter([Ok(None)])).map(move |chunk| {
            Ok(match chunk? {
                Some(chunk) => filter.push(chunk),
                None => filter.finish(),
            })
        })
    }
}

/// Splits a chunked log by stream and strips the markers. Output before the first marker counts as stdout.
pub struct Demuxer {
    source: Source,
    pending: Vec<u8>,
}

impl Default for Demuxer {
    fn default() -> Demuxer {
        Demuxer { source: Source::Stdout, pending: Vec::new() }
    }
}

impl Demuxer {
    pub fn push(&mut self, chunk: Vec<u8>) -> Vec<(Source, Vec<u8>)> {
        let mut pending = std::mem::take(&mut self.pending);
        pending.extend(chunk);
        let (mut raw, mut segments) = (pending.as_slice(), Vec::new());
        while let Some((at, next)) = next_marker(raw) {
            self.emit(&raw[..at], &mut segments);
            raw = &raw[at + MARKER_BYTES..];
            self.source = next;
        }
        // Hold back trailing bytes that could start a marker. They do not occur in ordinary text.
        let is_marker_byte = |byte: &u8| matches!(byte, 1 | 2);
        let pending = raw.iter().rev().take(MARKER_BYTES - 1).take_while(|byte| is_marker_byte(byte)).count();
        let (ready, partial) = raw.split_at(raw.len() - pending);
        self.emit(ready, &mut segments);
        self.pending = partial.to_vec();
        segments
    }

    /// Flushes trailing bytes that turned out not to be a marker.
    pub fn finish(&mut self) -> Vec<(Source, Vec<u8>)> {
        let (pending, mut segments) = (std::mem::take(&mut self.pending), Vec::new());
        self.emit(&pending, &mut segments);
        segments
    }

    fn emit(&self, piece: &[u8], segments: &mut Vec<(Source, Vec<u8>)>) {
        if !piece.is_empty() {
            segments.push((self.source, piece.to_vec()));
        }
    }
}

/// Extracts one [`Part`] from a chunked log.
struct PartFilter {
    part: Part,
    demuxer: Demuxer,
}

impl PartFilter {
    fn new(part: Part) -> PartFilter {
        PartFilter { part, demuxer: Demuxer::default() }
    }

    fn push(&mut self, chunk: Vec<u8>) -> Vec<u8> {
        if self.part == Part::Marked {
            return chunk;
        }
        let segments = self.demuxer.push(chunk);
        self.select(segments)
    }

    fn finish(&mut self) -> Vec<u8> {
        let segments = self.demuxer.finish();
        self.select(segments)
    }

    fn select(&self, segments: Vec<(Source, Vec<u8>)>) -> Vec<u8> {
        let is_selected = |source| self.part != Part::Only(other(source));
        segments.into_iter().filter(|(source, _)| is_selected(*source)).flat_map(|(_, piece)| piece).collect()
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
    fn demuxing_is_independent_of_chunk_boundaries() {
        for (part, expected) in [
            (Part::Marked, LOG),
            (Part::Plain, b"a\nboh\nc\x01\n\x01\x01"),
            (Part::Only(Source::Stdout), b"a\nbc\x01\n\x01\x01"),
            (Part::Only(Source::Stderr), b"oh\n"),
        ] {
            for length in 1..=LOG.len() {
                let mut filter = PartFilter::new(part);
                let mut segments: Vec<u8> =
                    LOG.chunks(length).flat_map(|piece| filter.push(piece.to_vec())).collect();
                segments.extend(filter.finish());
                assert_eq!(segments, expected, "{part:?} by {length}");
            }
        }
    }

    #[test]
    fn unmarked_log_is_stdout() {
        assert_eq!(PartFilter::new(Part::Only(Source::Stdout)).push(b"plain".to_vec()), b"plain");
        assert_eq!(PartFilter::new(Part::Only(Source::Stderr)).push(b"plain".to_vec()), b"");
    }
}
