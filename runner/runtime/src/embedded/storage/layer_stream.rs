//! Streams a layer tar to its reader while it is being written.

use std::io::{self, Write};

use bytes::Bytes;
use futures_util::stream::poll_fn;
use tokio::sync::mpsc;
use tokio_util::io::StreamReader;

use crate::runtime::LayerTar;

/// Number of buffered chunks before backpressure blocks the writer.
const CHANNEL_CAPACITY: usize = 4;
const CHUNK_BYTES: usize = 256 * 1024;
/// Checkpoints yield to the runner's other work, but not entirely, because the sandbox may be frozen.
const WRITER_NICE: i32 = 5;

/// Runs `write` on a dedicated thread and streams its output. The reader sees EOF only after `write` returns.
/// Dropping the reader stops the thread.
pub(crate) fn stream(
    write: impl FnOnce(&mut dyn Write) -> io::Result<()> + Send + 'static,
) -> io::Result<LayerTar> {
    let (chunks, mut receiver) = mpsc::channel(CHANNEL_CAPACITY);
    std::thread::Builder::new().name("commit".into()).spawn(move || {
        // On Linux, this affects only the calling thread. It fails only if the priority is lower already.
        let _ = rustix::process::setpriority_process(None, WRITER_NICE);
        let mut out = io::BufWriter::with_capacity(CHUNK_BYTES, ChunkWriter { chunks: chunks.clone() });
        if let Err(error) = write(&mut out).and_then(|()| out.flush()) {
            // Fails only if the reader was dropped.
            let _ = chunks.blocking_send(Err(error));
        }
    })?;
    let stream = poll_fn(move |context| receiver.poll_recv(context));
    Ok(Box::new(StreamReader::new(Box::pin(stream))))
}

struct ChunkWriter {
    chunks: mpsc::Sender<io::Result<Bytes>>,
}

impl Write for ChunkWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let sent = self.chunks.blocking_send(Ok(Bytes::copy_from_slice(bytes)));
        sent.map(|()| bytes.len()).map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
