//! This node's image name records. Each is a separate small file, so that many can change concurrently.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_runtime::Digest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::reference::Reference;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameRecord {
    /// The complete name, as [`Reference`] prints it.
    pub name: String,
    /// Digest of a manifest or an index.
    pub digest: Digest,
    pub origin: Origin,
    /// When the name was set, in Unix milliseconds. Conflicts between nodes are resolved by last write wins.
    pub set_ms: u64,
}

/// How a name was created, which determines whether it can be evicted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Origin {
    /// Can be fetched again, so it is evicted under disk pressure.
    Fetched,
    /// Retained until explicitly removed. A digest-pinned name is retained only while it is needed or there
    /// is space.
    Given,
    /// Pushed and addressed by digest. Evicted under disk pressure unless a tag references its blobs.
    Untagged,
    /// A tombstone, retained for nodes that still have the name.
    Removed,
}

#[derive(Debug, Clone)]
pub struct Names {
    dir: PathBuf,
    /// Serializes read-modify-write updates.
    update_lock: Arc<Mutex<()>>,
}

impl Names {
    /// Opens the directory and removes incomplete writes of earlier processes.
    pub fn open(store_dir: &Path) -> io::Result<Names> {
        let dir = store_dir.join("names");
        fs::create_dir_all(&dir)?;
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.extension().is_some_and(|extension| extension == "new") {
                fs::remove_file(path)?;
            }
        }
        Ok(Names { dir, update_lock: Arc::default() })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub fn get(&self, name: &Reference) -> Option<NameRecord> {
        serde_json::from_slice(&fs::read(self.path(&name.to_string())).ok()?).ok()
    }

    /// Replaces the current record with the result of `f`, or keeps it if `f` returns `None`.
    pub fn update(
        &self,
        name: &Reference,
        f: impl FnOnce(Option<NameRecord>) -> Option<NameRecord>,
    ) -> io::Result<Option<NameRecord>> {
        let _guard = self.update_lock.lock();
        let updated = f(self.get(name));
        if let Some(record) = &updated {
            self.set(record)?;
        }
        Ok(updated)
    }

    pub fn set(&self, record: &NameRecord) -> io::Result<()> {
        let path = self.path(&record.name);
        let mut file = tempfile_in(&self.dir)?;
        file.1.write_all(&serde_json::to_vec(record)?)?;
        file.1.sync_all()?;
        fs::rename(&file.0, path)?;
        fs::File::open(&self.dir)?.sync_all()
    }

    /// Removes a record. Returns whether it existed.
    pub fn remove(&self, name: &str) -> io::Result<bool> {
        match fs::remove_file(self.path(name)) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub fn list(&self) -> io::Result<Vec<NameRecord>> {
        let mut names = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let path = entry?.path();
            if path.extension().is_some() {
                continue;
            }
            match fs::read(&path).map(|json| serde_json::from_slice(&json)) {
                Ok(Ok(record)) => names.push(record),
                Ok(Err(error)) => {
                    tracing::warn!(path = %path.display(), %error, "an image's name cannot be read")
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        names.sort_by(|a: &NameRecord, b| a.name.cmp(&b.name));
        Ok(names)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.join(Digest::of(name.as_bytes()).hex())
    }
}

pub fn now_ms() -> u64 {
    millis(SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default())
}

pub fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn tempfile_in(dir: &Path) -> io::Result<(PathBuf, fs::File)> {
    let mut random = [0u8; 16];
    rand::RngCore::fill_bytes(&mut rand::rng(), &mut random);
    let path = dir.join(format!("{}.new", hex::encode(random)));
    let file = fs::OpenOptions::new().write(true).create_new(true).open(&path)?;
    Ok((path, file))
}
