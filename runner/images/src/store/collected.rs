//! A journal of the blobs that garbage collection has removed. An entry stays until the runtime has been told to
//! remove the blob's layer, so that neither a restart nor an unavailable runner leaves the layer behind.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use atoll_runtime::Digest;

use super::Store;

#[derive(Debug)]
pub(super) struct Journal {
    dir: PathBuf,
}

impl Journal {
    pub(super) fn open(store_dir: &Path) -> io::Result<Journal> {
        let dir = store_dir.join("collected");
        fs::create_dir_all(&dir).map(|()| Journal { dir })
    }

    /// A failure is only logged, because garbage collection must work on a full disk.
    pub(super) fn record(&self, digest: &Digest) {
        if let Err(error) = File::create(self.dir.join(digest.hex())) {
            tracing::warn!(%digest, %error, "cannot record a removed blob; its layer stays until it is evicted");
        }
    }
}

impl Store {
    /// Returns up to `limit` blobs that were collected and have not been stored again. Blocks on disk I/O.
    pub fn collected_blobs(&self, limit: usize) -> io::Result<Vec<Digest>> {
        let mut collected = Vec::new();
        for entry in fs::read_dir(&self.journal().dir)? {
            let entry = entry?;
            match entry.file_name().to_str().and_then(|hex| format!("sha256:{hex}").parse().ok()) {
                Some(_) if collected.len() == limit => break,
                Some(digest) if !self.has_blob(&digest) => collected.push(digest),
                _ => fs::remove_file(entry.path())?,
            }
        }
        Ok(collected)
    }

    /// Removes entries that [`Store::collected_blobs`] has returned. Blocks on disk I/O.
    pub fn forget_collected(&self, blobs: &[Digest]) -> io::Result<()> {
        blobs.iter().try_for_each(|digest| fs::remove_file(self.journal().dir.join(digest.hex())))
    }
}
