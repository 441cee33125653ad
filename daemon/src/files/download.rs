//! File downloads. A file is opened as the user and streamed in chunks.

use std::fs::{File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, stream};
use rustix::fs::OFlags;

use crate::sys::workers::Workers;

const CHUNK_BYTES: u64 = 64 * 1024;

pub struct Download {
    workers: Workers,
    file: File,
    first_chunk: Bytes,
    /// The exact number of bytes that will be sent, or `None` for a large file that does not report its size.
    pub length: Option<u64>,
}

impl Download {
    pub async fn open(workers: &Workers, path: PathBuf) -> io::Result<Download> {
        let own_workers = workers.clone();
        let open = move || {
            // Without `O_NONBLOCK`, a FIFO would block a worker forever.
            let file =
                OpenOptions::new().read(true).custom_flags(OFlags::NONBLOCK.bits() as i32).open(path)?;
            let metadata = file.metadata()?;
            if metadata.is_dir() {
                return Err(io::ErrorKind::IsADirectory.into());
            }
            if !metadata.is_file() {
                return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
            }
            // Files in `/proc` report a size of 0, and those in `/sys` a page, whatever they contain.
            let first_chunk = read_chunk(&file, CHUNK_BYTES)?;
            let length = match first_chunk.len() as u64 {
                read @ ..CHUNK_BYTES => Some(read),
                read => Some(metadata.len()).filter(|size| *size >= read),
            };
            Ok(Download { workers: own_workers, file, first_chunk, length })
        };
        workers.run(open).await
    }

    /// Streams the contents. Fails if the file has shrunk, so that the client sees an error instead of a
    /// truncated file.
    pub fn stream(self) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
        let Download { workers, file, first_chunk, length } = self;
        let rest = stream::try_unfold((file, first_chunk.len() as u64), move |(file, sent)| {
            let workers = workers.clone();
            async move {
                let wanted = length.map_or(CHUNK_BYTES, |length| (length - sent).min(CHUNK_BYTES));
                if wanted == 0 {
                    return Ok(None);
                }
                let (chunk, file) = workers.run(move || (read_chunk(&file, wanted), file)).await;
                let chunk = chunk?;
                match (chunk.len() as u64, length) {
                    (0, Some(_)) => Err(io::ErrorKind::UnexpectedEof.into()),
                    (0, None) => Ok(None),
                    (read, _) => Ok(Some((chunk, (file, sent + read)))),
                }
            }
        });
        stream::iter([Ok(first_chunk)]).chain(rest)
    }
}

/// Returns fewer than `limit` bytes only at the end of the file.
fn read_chunk(mut file: &File, limit: u64) -> io::Result<Bytes> {
    // `read_to_end` would start with several small reads, and system calls are slow on gVisor.
    let (mut chunk, mut filled) = (vec![0; limit as usize], 0);
    while filled < chunk.len() {
        match file.read(&mut chunk[filled..])? {
            0 => break,
            read => filled += read,
        }
    }
    chunk.truncate(filled);
    Ok(chunk.into())
}
