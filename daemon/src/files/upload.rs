//! Atomic file uploads. Data is streamed to a hidden sibling file, which is renamed when complete.
//!
//! One batch is written while the next is received. Single chunks are too small to be worth sending to a
//! worker.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::edit::create_temp_sibling;
use super::workers::{WorkHandle, Workers};

/// The size of a write batch. An upload buffers at most two batches.
const BATCH_BYTES: usize = 256 * 1024;

/// An upload in progress. Dropping it without [`Upload::commit`] removes the temporary file.
pub struct Upload {
    workers: Workers,
    target: PathBuf,
    temporary: Option<PathBuf>,
    file: Arc<File>,
    /// Chunks are copied into one buffer, because many small chunks would retain more memory than their
    /// length.
    batch: Vec<u8>,
    /// The write in progress. It returns its buffer for reuse, because a new allocation costs as much as the
    /// copy.
    writing: Option<WorkHandle<io::Result<Vec<u8>>>>,
    bytes: u64,
}

impl Upload {
    /// Starts an upload and creates missing parent directories. An existing regular file is replaced on
    /// commit; other file types are rejected.
    pub async fn begin(workers: &Workers, target: PathBuf) -> io::Result<Upload> {
        let path = target.clone();
        let create = move || {
            if let Some(parent) = path.parent() {
                fs::create_dir_all(parent)?;
            }
            match fs::metadata(&path) {
                Ok(metadata) if metadata.is_dir() => return Err(io::ErrorKind::IsADirectory.into()),
                Ok(metadata) if !metadata.is_file() => {
                    return Err(io::Error::new(io::ErrorKind::InvalidInput, "not a regular file"));
                }
                Ok(_) | Err(_) => {}
            }
            create_temp_sibling(&path)
        };
        let (temporary, file) = workers.run(create).await?;
        Ok(Upload {
            workers: workers.clone(),
            target,
            temporary: Some(temporary),
            file: Arc::new(file),
            batch: Vec::new(),
            writing: None,
            bytes: 0,
        })
    }

    /// Buffers a chunk. An error may come from the write of an earlier chunk.
    pub async fn write(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.bytes += chunk.len() as u64;
        if self.batch.len() + chunk.len() >= BATCH_BYTES {
            self.batch.reserve_exact(chunk.len());
        }
        self.batch.extend_from_slice(chunk);
        if self.batch.len() >= BATCH_BYTES { self.flush().await } else { Ok(()) }
    }

    /// Starts writing the current batch after the previous one has finished, to preserve their order.
    async fn flush(&mut self) -> io::Result<()> {
        let mut next = self.finish_write().await?;
        next.clear();
        let (file, batch) = (self.file.clone(), std::mem::replace(&mut self.batch, next));
        let write = move || (&*file).write_all(&batch).map(|()| batch);
        self.writing = Some(self.workers.submit(write).await);
        Ok(())
    }

    async fn finish_write(&mut self) -> io::Result<Vec<u8>> {
        match self.writing.take() {
            Some(writing) => writing.result().await,
            None => Ok(Vec::new()),
        }
    }

    /// Renames the file into place and returns its size.
    pub async fn commit(mut self) -> io::Result<u64> {
        self.flush().await?;
        self.finish_write().await?;
        let temporary = self.temporary.clone().expect("taken only here and in drop");
        let target = self.target.clone();
        let rename = move || fs::rename(temporary, destination(&target));
        self.workers.run(rename).await?;
        self.temporary = None;
        Ok(self.bytes)
    }
}

/// Resolves symlinks, as an ordinary write would.
fn destination(target: &Path) -> PathBuf {
    fs::canonicalize(target).unwrap_or_else(|_| target.to_owned())
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let Some(temporary) = self.temporary.take() {
            self.workers.detach(move || drop(fs::remove_file(temporary)));
        }
    }
}
