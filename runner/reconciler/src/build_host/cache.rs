//! An LRU cache of step results on disk: one small file per step, named by the step's key. Bounded by the number of
//! entries and the bytes of their layers. Does not check whether a layer is still in the store. Functions block briefly
//! on disk I/O.

use std::collections::{BTreeSet, HashMap};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use atoll_runtime::{Digest, Layer};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use atoll_images::build::StepOutput;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CacheLimits {
    pub entries_max: usize,
    /// Maximum total stored size of all layers.
    pub bytes_max: u64,
}

impl Default for CacheLimits {
    fn default() -> CacheLimits {
        CacheLimits { entries_max: 10_000, bytes_max: 20 << 30 }
    }
}

#[derive(Debug)]
pub struct StepCache {
    dir: PathBuf,
    limits: CacheLimits,
    entries: Mutex<HashMap<Digest, Entry>>,
}

#[derive(Debug, Clone, Copy)]
struct Entry {
    output: StepOutput,
    last_used: SystemTime,
}

/// The content of an entry's file.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    layer: Option<Layer>,
}

impl StepCache {
    /// Opens the cache and removes unreadable entries, whose steps will run again.
    pub fn open(dir: PathBuf, limits: CacheLimits) -> io::Result<StepCache> {
        fs::create_dir_all(&dir)?;
        let mut entries = HashMap::new();
        for file in fs::read_dir(&dir)? {
            let path = file?.path();
            match read(&path) {
                Some((key, entry)) => drop(entries.insert(key, entry)),
                None => fs::remove_file(&path)?,
            }
        }
        let cache = StepCache { dir, limits, entries: Mutex::new(entries) };
        cache.evict(&mut cache.entries.lock());
        Ok(cache)
    }

    /// Looks up a step and marks it as recently used.
    pub fn get(&self, key: &Digest) -> Option<StepOutput> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(key)?;
        entry.last_used = SystemTime::now();
        let touched = fs::File::open(self.path(key)).and_then(|file| file.set_modified(entry.last_used));
        if let Err(error) = touched {
            tracing::debug!(%key, %error, "cannot update the cached step's last use");
        }
        Some(entry.output)
    }

    pub fn put(&self, key: &Digest, output: &StepOutput) -> io::Result<()> {
        let json = serde_json::to_vec(&Record { layer: *output }).map_err(io::Error::other)?;
        let mut entries = self.entries.lock();
        // If a crash leaves this file behind, the next `open` removes it, because its name is not a key.
        let temp_path = self.dir.join(format!("{}.new", key.hex()));
        fs::write(&temp_path, json)?;
        fs::rename(&temp_path, self.path(key))?;
        entries.insert(*key, Entry { output: *output, last_used: SystemTime::now() });
        self.evict(&mut entries);
        Ok(())
    }

    pub fn invalidate(&self, key: &Digest) {
        self.remove(&mut self.entries.lock(), key);
    }

    /// The blobs of all layers in the cache.
    pub fn blobs(&self) -> BTreeSet<Digest> {
        self.entries.lock().values().filter_map(|entry| Some(entry.output?.blob)).collect()
    }

    fn evict(&self, entries: &mut HashMap<Digest, Entry>) {
        let bytes_of = |entry: &Entry| entry.output.map_or(0, |layer| layer.blob_bytes);
        let mut bytes: u64 = entries.values().map(bytes_of).sum();
        if entries.len() <= self.limits.entries_max && bytes <= self.limits.bytes_max {
            return;
        }
        let mut by_use: Vec<(SystemTime, Digest, u64)> =
            entries.iter().map(|(key, entry)| (entry.last_used, *key, bytes_of(entry))).collect();
        by_use.sort_unstable();
        for (_, key, entry_bytes) in by_use {
            if entries.len() <= self.limits.entries_max && bytes <= self.limits.bytes_max {
                break;
            }
            self.remove(entries, &key);
            bytes -= entry_bytes;
        }
    }

    fn remove(&self, entries: &mut HashMap<Digest, Entry>, key: &Digest) {
        entries.remove(key);
        match fs::remove_file(self.path(key)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(%key, %error, "cannot evict a cached build step");
            }
            _ => {}
        }
    }

    fn path(&self, key: &Digest) -> PathBuf {
        self.dir.join(key.hex())
    }
}

fn read(path: &Path) -> Option<(Digest, Entry)> {
    let key = format!("sha256:{}", path.file_name()?.to_str()?).parse().ok()?;
    let record: Record = serde_json::from_slice(&fs::read(path).ok()?).ok()?;
    let last_used = fs::metadata(path).and_then(|metadata| metadata.modified()).ok()?;
    Some((key, Entry { output: record.layer, last_used }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use atoll_runtime::Compression;

    const LARGE_LIMITS: CacheLimits = CacheLimits { entries_max: 100, bytes_max: 100 };

    fn key(number: u8) -> Digest {
        Digest::of(&[number])
    }

    fn layer(number: u8, blob_bytes: u64) -> StepOutput {
        let digest = Digest::of(&[b'l', number]);
        Some(Layer { diff_id: digest, blob: digest, blob_bytes, compression: Compression::None })
    }

    fn cached_keys(cache: &StepCache) -> Vec<u8> {
        (0..10).filter(|number| cache.entries.lock().contains_key(&key(*number))).collect()
    }

    #[test]
    fn entries_survive_reopen() {
        let dir = tempfile::tempdir().unwrap();
        let cache = StepCache::open(dir.path().into(), LARGE_LIMITS).unwrap();
        cache.put(&key(1), &layer(1, 5)).unwrap();
        cache.put(&key(2), &None).unwrap();
        cache.put(&key(3), &layer(3, 5)).unwrap();
        cache.invalidate(&key(3));
        fs::write(dir.path().join(key(4).hex()), "no JSON").unwrap();
        fs::write(dir.path().join("x.new"), "left behind").unwrap();

        let reopened = StepCache::open(dir.path().into(), LARGE_LIMITS).unwrap();

        assert_eq!((reopened.get(&key(1)), reopened.get(&key(2))), (Some(layer(1, 5)), Some(None)));
        assert_eq!((reopened.get(&key(3)), reopened.get(&key(4))), (None, None));
        assert_eq!(reopened.blobs(), [layer(1, 5).unwrap().blob].into());
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn least_recently_used_entry_is_evicted() {
        let dir = tempfile::tempdir().unwrap();
        let limits = CacheLimits { entries_max: 3, bytes_max: 10 };
        let cache = StepCache::open(dir.path().into(), limits).unwrap();
        for number in 1..=3 {
            cache.put(&key(number), &layer(number, 3)).unwrap();
        }
        cache.get(&key(1)).unwrap();

        cache.put(&key(4), &None).unwrap();
        assert_eq!(cached_keys(&cache), [1, 3, 4]);
        cache.put(&key(5), &layer(5, 8)).unwrap();
        assert_eq!(cached_keys(&cache), [4, 5]);

        let smaller = CacheLimits { entries_max: 1, ..limits };
        assert_eq!(cached_keys(&StepCache::open(dir.path().into(), smaller).unwrap()), [5]);
    }
}
