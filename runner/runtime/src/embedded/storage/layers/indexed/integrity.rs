//! Detects and repairs objects that were corrupted on disk.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::Path;

use ring::digest::{Context, SHA256};
use rustix::fs::FlockOperation;

use super::table::{Object, Table};
use super::{IndexedLayer, TABLE};
use crate::embedded::storage::layers::LayerStore;
use crate::image::Digest;
use crate::layer_tar::LayerError;

const CHUNK_BYTES: u64 = 128 * 1024;

impl LayerStore {
    /// Returns the `diff_id` of every indexed layer.
    pub fn list_indexed(&self) -> Result<Vec<Digest>, LayerError> {
        let layers = self.list()?.into_iter().map(|layer| layer.diff_id);
        Ok(layers.filter(|diff_id| self.indexed(diff_id).is_some()).collect())
    }

    /// Verifies the objects of an indexed layer, and returns the number of corrupt ones. They are removed, and the
    /// layer becomes incomplete, so that it is fetched again. This does not count as a use of the layer.
    pub fn verify(&self, diff_id: &Digest) -> Result<u64, LayerError> {
        let Some(layer) = self.indexed(diff_id) else { return Ok(0) };
        let mut corrupt = 0;
        for (id, object) in Table::load(&layer.dir.join(TABLE))?.iter() {
            let path = layer.object_path(id);
            let is_corrupt =
                || Ok::<_, io::Error>((layer.is_complete() || path.exists()) && !is_intact(object, &path)?);
            if !is_corrupt()? {
                continue;
            }
            let _lock = self.lock(diff_id, FlockOperation::LockExclusive)?;
            // The layer may have been repaired, removed or replaced in the meantime.
            if self.indexed(diff_id).is_some_and(|current| current.key == layer.key) && is_corrupt()? {
                tracing::warn!(%diff_id, object = %object.digest, "dropping an image file that is damaged on this host");
                layer.reopen()?;
                // The pool keeps its link, through which `repair` reaches the sandboxes that have the file open.
                remove_if_present(&path)?;
                corrupt += 1;
            }
        }
        Ok(corrupt)
    }
}

impl IndexedLayer {
    /// Marks the layer as incomplete. The mark must be durable before an object is removed.
    fn reopen(&self) -> io::Result<()> {
        if self.is_complete() {
            self.mark_incomplete()?;
            File::open(&self.dir)?.sync_all()?;
        }
        Ok(())
    }
}

/// Returns whether the file exists and has the object's content.
pub(super) fn is_intact(object: Object, path: &Path) -> io::Result<bool> {
    let hash = || {
        let (mut file, mut sha256) = (File::open(path)?, Context::new(&SHA256));
        let mut chunk = vec![0; object.bytes.clamp(1, CHUNK_BYTES) as usize];
        loop {
            match file.read(&mut chunk)? {
                0 => return io::Result::Ok(Digest::from_context(sha256)),
                count => sha256.update(&chunk[..count]),
            }
        }
    };
    match hash() {
        Ok(digest) => Ok(digest == object.digest),
        // EIO is a bad sector, or a checksum error of the file system.
        Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EIO)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Overwrites the file at `path` with `content` if it is corrupt, which repairs every layer that links to it. If
/// that fails, `path` is removed instead.
pub(super) fn repair(object: Object, path: &Path, content: &File) -> io::Result<()> {
    if !path.exists() || is_intact(object, path)? {
        return Ok(());
    }
    tracing::warn!(object = %object.digest, "repairing an image file that is damaged on this host");
    overwrite(path, content, object.bytes).or_else(|error| {
        tracing::warn!(object = %object.digest, %error, "cannot repair the file in place; replacing it");
        remove_if_present(path)
    })
}

/// Writes only the chunks that differ, so that holes stay holes.
fn overwrite(path: &Path, content: &File, bytes: u64) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let (mut expected, mut found) = (vec![0; CHUNK_BYTES as usize], vec![0; CHUNK_BYTES as usize]);
    for offset in (0..bytes).step_by(CHUNK_BYTES as usize) {
        let length = (bytes - offset).min(CHUNK_BYTES) as usize;
        let (expected, found) = (&mut expected[..length], &mut found[..length]);
        content.read_exact_at(expected, offset)?;
        if file.read_exact_at(found, offset).is_err() || found != expected {
            file.write_all_at(expected, offset)?;
        }
    }
    file.set_len(bytes)?;
    file.sync_all()
}

fn remove_if_present(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}
