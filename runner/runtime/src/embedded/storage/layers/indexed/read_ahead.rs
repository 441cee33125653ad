//! Reads on a second thread, so that decompressing a layer overlaps with storing its files.

use std::io::{self, Cursor, Read, Take};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};

const CHUNK_BYTES: usize = 256 * 1024;
const CHUNKS_QUEUED_MAX: usize = 16;

/// A buffer, limited to its unread bytes.
type Chunk = Take<Cursor<Vec<u8>>>;

/// Calls `consume` with a reader that returns the same bytes and errors as `input`.
pub(super) fn read_ahead<T>(input: &mut (dyn Read + Send), consume: impl FnOnce(&mut dyn Read) -> T) -> T {
    let (sender, chunks) = sync_channel(CHUNKS_QUEUED_MAX);
    // Buffers are reused, because jemalloc zeroes a large allocation by discarding its pages.
    let (recycler, spare_buffers) = sync_channel(CHUNKS_QUEUED_MAX);
    std::thread::scope(|scope| {
        scope.spawn(move || {
            loop {
                let mut buffer: Vec<u8> = spare_buffers.try_recv().unwrap_or_default();
                buffer.resize(CHUNK_BYTES, 0);
                let read = input.read(&mut buffer);
                let is_last = !matches!(read, Ok(1..));
                let chunk = read.map(|count| Cursor::new(buffer).take(count as u64));
                if sender.send(chunk).is_err() || is_last {
                    break;
                }
            }
        });
        let mut reader = ChunkReader { chunks, recycler, current: Cursor::default().take(0) };
        consume(&mut reader)
    })
}

struct ChunkReader {
    chunks: Receiver<io::Result<Chunk>>,
    recycler: SyncSender<Vec<u8>>,
    current: Chunk,
}

impl Read for ChunkReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        if self.current.limit() == 0
            && let Ok(chunk) = self.chunks.recv()
        {
            let consumed = std::mem::replace(&mut self.current, chunk?);
            let _ = self.recycler.try_send(consumed.into_inner().into_inner());
        }
        self.current.read(buffer)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reused_buffers_return_no_stale_bytes() {
        let long = vec![1; 2 * CHUNKS_QUEUED_MAX * CHUNK_BYTES];
        let parts: [&[u8]; 3] = [&long, b"short", b"end"];
        let mut output = Vec::new();

        read_ahead(&mut parts[0].chain(parts[1]).chain(parts[2]), |input| input.read_to_end(&mut output))
            .unwrap();

        assert!(output == parts.concat());
    }
}
