//! Blobs on disk. A file with a digest as its name is complete and was verified.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use atoll_runtime::{Digest, SpaceMeter};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinHandle;

use super::StoreError;
use super::hasher::Hasher;

/// The last use of a blob is recorded at most this often.
const USE_RESOLUTION: Duration = Duration::from_secs(60);
const CHUNK_BYTES: usize = 128 * 1024;
/// A large blob is written back in steps of this size, so that its final sync is short.
const WRITEBACK_BYTES: u64 = 32 << 20;

#[derive(Debug, Clone)]
pub struct Blobs {
    dir: PathBuf,
    ingest: PathBuf,
    reserve: Reserve,
    added_bytes: Arc<AtomicU64>,
}

/// Whether writes must leave the [disk reserve](SpaceMeter) free.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reserve {
    Keep,
    Ignore,
}

impl Blobs {
    /// Opens the directory and removes incomplete writes of earlier processes, except resumable downloads.
    pub fn open(store_dir: &Path, reserve: Reserve) -> io::Result<Blobs> {
        let (dir, ingest) = (store_dir.join("blobs/sha256"), store_dir.join("ingest"));
        let blobs = Blobs { dir, ingest, reserve, added_bytes: Arc::default() };
        fs::create_dir_all(&blobs.dir)?;
        fs::create_dir_all(&blobs.ingest)?;
        for entry in fs::read_dir(&blobs.ingest)? {
            let path = entry?.path();
            if path.extension().is_none_or(|extension| extension != "partial") {
                fs::remove_file(path)?;
            }
        }
        Ok(blobs)
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn added_bytes(&self) -> u64 {
        self.added_bytes.load(Ordering::Relaxed)
    }

    pub fn path(&self, digest: &Digest) -> PathBuf {
        self.dir.join(digest.hex())
    }

    /// Opens a blob and records its use.
    pub fn open_blob(&self, digest: &Digest) -> Option<(File, u64)> {
        let file = File::open(self.path(digest)).ok()?;
        let metadata = file.metadata().ok()?;
        let now = SystemTime::now();
        if metadata
            .modified()
            .is_ok_and(|used| now.duration_since(used).is_ok_and(|ago| ago > USE_RESOLUTION))
            && let Err(error) = file.set_modified(now)
        {
            tracing::debug!(%digest, %error, "cannot update the blob's last use");
        }
        Some((file, metadata.len()))
    }

    /// Lists each blob with its length and last use. The metadata is read lazily during iteration.
    pub fn list(&self) -> io::Result<impl Iterator<Item = io::Result<(Digest, u64, SystemTime)>>> {
        let read = |entry: io::Result<fs::DirEntry>| {
            let entry = entry?;
            let digest = entry.file_name().to_str().and_then(|hex| format!("sha256:{hex}").parse().ok());
            let (Some(digest), Ok(metadata)) = (digest, entry.metadata()) else { return Ok(None) };
            Ok(Some((digest, metadata.len(), metadata.modified()?)))
        };
        Ok(fs::read_dir(&self.dir)?.filter_map(move |entry| read(entry).transpose()))
    }

    pub fn remove(&self, digest: &Digest) -> io::Result<()> {
        match fs::remove_file(self.path(digest)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            done => done,
        }
    }

    /// Removes incomplete blobs that were not written for `age`, including downloads that could be resumed.
    pub fn remove_partials_older_than(&self, age: Duration) -> io::Result<()> {
        for entry in fs::read_dir(&self.ingest)? {
            let entry = entry?;
            let changed = entry.metadata()?.modified()?;
            if SystemTime::now().duration_since(changed).is_ok_and(|since| since > age) {
                fs::remove_file(entry.path())?;
            }
        }
        Ok(())
    }

    fn create_ingest_file(&self) -> io::Result<(File, PathBuf)> {
        let mut random = [0u8; 16];
        rand::RngCore::fill_bytes(&mut rand::rng(), &mut random);
        let path = self.ingest.join(hex::encode(random));
        let file = fs::OpenOptions::new().read(true).write(true).create_new(true).open(&path)?;
        Ok((file, path))
    }

    pub fn temporary_file(&self) -> io::Result<File> {
        let (file, path) = self.create_ingest_file()?;
        fs::remove_file(path).map(|()| file)
    }

    /// Begins a new blob of at most `bytes_max`.
    pub fn writer(&self, bytes_max: u64) -> io::Result<BlobWriter> {
        let (file, path) = self.create_ingest_file()?;
        Ok(BlobWriter {
            file: Some(tokio::fs::File::from_std(file)),
            path,
            blobs: self.clone(),
            sha256: Hasher::new(),
            written: 0,
            bytes_max,
            meter: SpaceMeter::new(&self.ingest),
            resumable: false,
            writeback: None,
        })
    }

    /// Length of an interrupted download of `digest`.
    pub fn partial_bytes(&self, digest: &Digest) -> u64 {
        fs::metadata(self.partial(digest)).map_or(0, |metadata| metadata.len())
    }

    fn partial(&self, digest: &Digest) -> PathBuf {
        self.ingest.join(format!("{}.partial", digest.hex()))
    }

    /// Resumes an interrupted download of `digest`, or begins a new one. Only one caller at a time may do so.
    /// If the rest of the blob does not fit on the disk, fails and deletes the partial download.
    pub async fn resume_writer(&self, digest: &Digest, bytes_max: u64) -> io::Result<BlobWriter> {
        let path = self.partial(digest);
        let file = fs::OpenOptions::new().read(true).write(true).create(true).truncate(false).open(&path)?;
        let mut file = tokio::fs::File::from_std(file);
        let mut sha256 = Hasher::new();
        let mut written = 0;
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = file.read(&mut chunk).await?;
            if count == 0 {
                break;
            }
            sha256.update(&chunk[..count]).await?;
            written += count as u64;
        }
        let mut writer = BlobWriter {
            file: Some(file),
            path,
            blobs: self.clone(),
            sha256,
            written,
            bytes_max,
            meter: SpaceMeter::resume(&self.ingest, written),
            resumable: false,
            writeback: None,
        };
        writer.meter.ensure(bytes_max.saturating_sub(written))?;
        writer.resumable = true;
        Ok(writer)
    }
}

/// A blob that is being written. Dropping it unfinished removes its file, unless it is a download that can be resumed.
/// A write fails with [`io::ErrorKind::StorageFull`] before it reaches the disk reserve.
pub struct BlobWriter {
    /// `None` once the blob is finished.
    file: Option<tokio::fs::File>,
    path: PathBuf,
    blobs: Blobs,
    sha256: Hasher,
    written: u64,
    bytes_max: u64,
    meter: SpaceMeter,
    resumable: bool,
    writeback: Option<JoinHandle<()>>,
}

impl BlobWriter {
    pub fn written(&self) -> u64 {
        self.written
    }

    /// The digest of what was written so far.
    pub fn digest(&self) -> Digest {
        self.sha256.digest()
    }

    pub async fn write(&mut self, bytes: &[u8]) -> Result<(), StoreError> {
        self.written += bytes.len() as u64;
        if self.written > self.bytes_max {
            self.resumable = false;
            return Err(StoreError::Invalid(format!("a blob is larger than {} bytes", self.bytes_max)));
        }
        if self.written % WRITEBACK_BYTES < bytes.len() as u64 {
            self.start_writeback().await;
        }
        self.sha256.update(bytes).await?;
        let Some(file) = &mut self.file else {
            return Err(StoreError::Invalid("the blob is finished".to_owned()));
        };
        let charged = match self.blobs.reserve {
            Reserve::Keep => self.meter.charge(bytes.len() as u64),
            Reserve::Ignore => Ok(()),
        };
        let written = match charged {
            Ok(()) => file.write_all(bytes).await,
            no_space => no_space,
        };
        self.resumable &= written.is_ok();
        Ok(written?)
    }

    /// Waits for the previous step. On a slow disk, the steps would otherwise grow until one fills the disk's queue,
    /// which stalls Raft.
    async fn start_writeback(&mut self) {
        if let Some(previous) = self.writeback.take() {
            let _ = previous.await;
        }
        // The kernel reports a write error once per open file, so a duplicated descriptor would hide it from `finish`.
        let path = self.path.clone();
        self.writeback = Some(tokio::task::spawn_blocking(move || {
            let _ = File::open(path).and_then(|file| file.sync_data());
        }));
    }

    pub async fn copy_from(&mut self, mut reader: impl AsyncRead + Unpin) -> Result<(), StoreError> {
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let count = reader.read(&mut chunk).await?;
            if count == 0 {
                return Ok(());
            }
            self.write(&chunk[..count]).await?;
        }
    }

    /// Flushes pending writes to the file.
    pub async fn flush(&mut self) -> io::Result<()> {
        match &mut self.file {
            Some(file) => file.flush().await,
            None => Ok(()),
        }
    }

    /// Discards the written data and starts over.
    pub async fn restart(&mut self) -> io::Result<()> {
        use tokio::io::AsyncSeekExt;
        if let Some(file) = &mut self.file {
            file.set_len(0).await?;
            file.rewind().await?;
        }
        (self.sha256, self.written) = (Hasher::new(), 0);
        self.meter = SpaceMeter::new(&self.blobs.ingest);
        Ok(())
    }

    /// Stores the blob durably under its digest. Fails if that is not `expected`.
    pub async fn finish(mut self, expected: Option<&Digest>) -> Result<(Digest, u64), StoreError> {
        let digest = self.digest();
        if expected.is_some_and(|expected| *expected != digest) {
            self.resumable = false;
            let expected = expected.map(Digest::to_string).unwrap_or_default();
            return Err(StoreError::Invalid(format!("expected digest {expected}, but got {digest}")));
        }
        let Some(file) = &mut self.file else {
            return Err(StoreError::Invalid("the blob is finished".to_owned()));
        };
        // After a failed sync, the content on the disk is unknown.
        let synced = file.flush().await.and(file.sync_all().await);
        self.resumable &= synced.is_ok();
        synced?;
        self.file = None;
        tokio::fs::rename(&self.path, self.blobs.path(&digest)).await?;
        self.blobs.added_bytes.fetch_add(self.written, Ordering::Relaxed);
        tokio::fs::File::open(&self.blobs.dir).await?.sync_all().await?;
        Ok((digest, self.written))
    }
}

impl Drop for BlobWriter {
    fn drop(&mut self) {
        if self.file.is_some() && (!self.resumable || self.written == 0) {
            let _ = fs::remove_file(&self.path);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_writer_waits_while_the_disk_is_a_step_behind() {
        let dir = tempfile::tempdir().unwrap();
        let mut writer = Blobs::open(dir.path(), Reserve::Ignore).unwrap().writer(u64::MAX).unwrap();
        let slow_disk = tokio::spawn(std::future::pending::<()>());
        let step = slow_disk.abort_handle();
        (writer.written, writer.writeback) = (2 * WRITEBACK_BYTES - 1, Some(slow_disk));
        let mut write = std::pin::pin!(writer.write(b"x"));

        assert!(tokio::time::timeout(Duration::from_millis(20), &mut write).await.is_err());
        step.abort();
        write.await.unwrap();
    }
}
