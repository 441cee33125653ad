//! OCI layouts on this machine: the store's seeds, which are read in place, and layouts to import.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use atoll_runtime::Digest;

use super::manifest::{Descriptor, Index};
use super::reference::Reference;
use super::{MANIFEST_BYTES_MAX, StoreError};

/// Some tools write the complete name here, others only a tag; `deploy/base/build.sh` writes the image's short name.
pub const REF_NAME: &str = "org.opencontainers.image.ref.name";
/// The complete name, as containerd and Docker write it.
const IMAGE_NAME: &str = "io.containerd.image.name";

#[derive(Debug, Clone)]
pub struct Layout {
    dir: PathBuf,
}

impl Layout {
    /// Creates a handle without reading the directory, which need not exist yet.
    pub fn new(dir: &Path) -> Layout {
        Layout { dir: dir.to_owned() }
    }

    pub fn open_blob(&self, digest: &Digest) -> Option<(File, u64)> {
        let file = File::open(self.blob_path(digest)).ok()?;
        let metadata = file.metadata().ok().filter(fs::Metadata::is_file)?;
        Some((file, metadata.len()))
    }

    pub fn find(&self, name: &Reference) -> Option<Digest> {
        let entries = self.entries().ok()?;
        entries.into_iter().find(|entry| names_of(entry).contains(name)).map(|entry| entry.digest)
    }

    /// Returns the entries of `index.json`.
    pub fn entries(&self) -> Result<Vec<Descriptor>, StoreError> {
        let mut json = Vec::new();
        File::open(self.dir.join("index.json"))?.take(MANIFEST_BYTES_MAX).read_to_end(&mut json)?;
        let index: Index = serde_json::from_slice(&json).map_err(super::manifest::malformed)?;
        Ok(index.manifests)
    }

    fn blob_path(&self, digest: &Digest) -> PathBuf {
        self.dir.join("blobs/sha256").join(digest.hex())
    }
}

/// Returns the names of an `index.json` entry.
pub fn names_of(entry: &Descriptor) -> Vec<Reference> {
    let annotation = |key| entry.annotations.get(key).filter(|name| !is_bare_tag(name))?.parse().ok();
    annotation(IMAGE_NAME).or_else(|| annotation(REF_NAME)).into_iter().collect()
}

/// Returns whether `name` is a bare tag (`latest`, `3.12`), which tools write when they have no image name.
fn is_bare_tag(name: &str) -> bool {
    !name.contains(['/', ':']) && (name == "latest" || name.starts_with(|first: char| first.is_ascii_digit()))
}

/// Reads a file of at most `bytes_max` and verifies its digest.
pub fn read_small(file: File, digest: &Digest, bytes_max: u64) -> Result<Vec<u8>, StoreError> {
    let mut bytes = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Err(StoreError::Invalid(format!(
            "{digest} should be JSON, and is larger than {bytes_max} bytes"
        )));
    }
    if Digest::of(&bytes) != *digest {
        return Err(StoreError::Io(io::Error::other(format!("the blob {digest} is damaged; remove it"))));
    }
    Ok(bytes)
}
