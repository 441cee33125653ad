//! Unpacks image layers once, for all sandboxes and all processes that share the directory. [`diff`] does the
//! reverse: it writes a sandbox's writable layer as a tar. Runs in the root process; calls block.
//!
//! ```text
//! <dir>/                     0700
//!     <hex of diff_id>/      complete as soon as it has this name
//!         root/              the overlayfs lower directory, with the image's user ids
//!         about.json         size on disk; its mtime is the layer's last use
//!         blobs/<hex>        compressed blobs verified to have this content
//!         unlisted           directories that exist only as parents of entries
//!         hard-links         the names of hard-linked files, if there are few; see hard_links.rs
//!         patches assembled/ the patched and deferred files, and which are complete; see assembly.rs
//!         orphaned           its blob was deleted; see orphans.rs
//!     <hex of a stack>/      the same for a stack's top layer (see unlisted.rs); root/ only if needed
//!         top                marks a top layer, which no image may refer to
//!     <hex>.indexed/         a layer whose content is in data/ and objects/; see indexed.rs
//!     .<hex>.partial/        being unpacked, or left by a process that died
//!     .<hex>.removed/        being removed
//!     locks/<hex>            locked while a layer is created or removed
//!     holders/<name>         one process's state directory, and the layers of its sandboxes (running or not)
//!     holders/<name>-<sandbox>   the same for one new sandbox
//! ```

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Seek, Write};
use std::os::fd::{AsFd, AsRawFd};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

use crate::disk_space::{DiskSpace, SpaceMeter};
use crate::image::{Compression, Digest, Image, Layer};
use crate::layer_tar::{BlobReader, LayerError, TarReader};
use assembly::{Blobs, deferred};
use hard_links::Paths;
use indexed::{IndexedLayer, ObjectPool};
use oversized::OversizedLayers;

mod assembly;
mod block_list;
mod blocks;
mod budget;
mod hard_links;
mod index;
mod lookup;
mod missed_writes;
mod orphans;
mod oversized;
mod sudo;
mod unpack;

pub mod diff;
pub(crate) mod indexed;
pub mod overlay;
pub(crate) mod unlisted;

pub use index::Index;
pub(crate) use index::file_clock_ns;
pub use unpack::Limits;
pub(crate) use unpack::OPAQUE_XATTR;

/// Recently used layers are kept even if unclaimed, because they may be about to be mounted.
const GRACE: Duration = Duration::from_secs(3 * 60);
/// A holder's claims expire unless they are renewed within this time.
const HOLDER_MAX_AGE: Duration = Duration::from_secs(30 * 24 * 3600);
/// A shorter expiry for holders whose state directory is gone, such as a killed test cluster. It is not zero,
/// because the directory may be visible only to a live holder that keeps renewing its claims.
const ORPHAN_MAX_AGE: Duration = Duration::from_secs(3600);
const HOME: &str = "home ";
pub(crate) const BLOBS: &str = "blobs";
pub(crate) const TOP: &str = "top";
pub(crate) const UNLISTED: &str = "unlisted";
/// A layer up to this size is synced file by file, so that it does not wait for other writers' dirty data.
const FSYNC_ENTRIES_MAX: u64 = 32;
/// Maximum size of a tar beyond the content of its files.
const OVERHEAD_BYTES_MAX: u64 = 8 << 30;

/// Any number of handles may be open, also in several processes.
#[derive(Debug, Clone)]
pub struct LayerStore {
    dir: PathBuf,
    limits: Limits,
    has_indexed_layers: bool,
    pool: ObjectPool,
    oversized: OversizedLayers,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LayerInfo {
    disk_bytes: u64,
    entries: u64,
    /// The size of an indexed layer's objects, which `disk_bytes` excludes.
    #[serde(default)]
    object_bytes: u64,
}

struct StoredLayer {
    diff_id: Digest,
    dir: PathBuf,
    /// The size on disk, without pooled objects.
    bytes: u64,
    used: SystemTime,
}

impl LayerStore {
    /// Opens the store, creating its root-only directory if needed.
    pub fn open(dir: &Path) -> Result<LayerStore, LayerError> {
        for dir in [dir, &dir.join("locks"), &dir.join("holders")] {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
        }
        fs::set_permissions(dir, fs::Permissions::from_mode(0o700))?;
        Ok(LayerStore {
            dir: dir.to_owned(),
            limits: Limits::default(),
            has_indexed_layers: false,
            pool: ObjectPool::new(dir),
            oversized: OversizedLayers::default(),
        })
    }

    pub fn with_limits(self, limits: Limits) -> LayerStore {
        LayerStore { limits, ..self }
    }

    fn layer_dir(&self, diff_id: &Digest) -> PathBuf {
        let indexed = self.has_indexed_layers.then(|| self.indexed_dir(diff_id));
        indexed.filter(|dir| dir.exists()).unwrap_or_else(|| self.dir.join(diff_id.hex()))
    }

    /// Returns the root directory of an unpacked layer. The layer is kept for at least 2 more minutes, and
    /// for as long as a holder claims it ([`LayerStore::collect`]).
    pub fn path(&self, diff_id: &Digest) -> Option<PathBuf> {
        let dir = self.layer_dir(diff_id);
        let info = fs::metadata(dir.join("about.json")).ok()?;
        let used = info.modified().ok()?;
        if SystemTime::now().duration_since(used).map_or(true, |age| age > GRACE / 15) {
            touch(&dir.join("about.json"));
        }
        Some(dir.join("root"))
    }

    /// Returns the root directories of the image's layers, lowest first, or `None` if any is missing.
    pub fn paths(&self, image: &Image) -> Option<Vec<PathBuf>> {
        image.layers.iter().map(|layer| self.path(&layer.diff_id)).collect()
    }

    /// Returns the distinct blobs that must be passed to [`LayerStore::add`] to complete `image`.
    pub fn missing(&self, image: &Image) -> Vec<Digest> {
        let mut seen = BTreeSet::new();
        let missing = image
            .layers
            .iter()
            .filter(|layer| self.path(&layer.diff_id).is_none() || !self.is_verified(layer));
        missing.map(|layer| layer.blob).filter(|blob| seen.insert(*blob)).collect()
    }

    /// Returns whether the blob was verified against the layer's `diff_id`. Without this check, an image
    /// could access another image's layer by listing its digest.
    fn is_verified(&self, layer: &Layer) -> bool {
        let blobs = self.layer_dir(&layer.diff_id).join(BLOBS);
        !self.is_top(layer) && (layer.blob == layer.diff_id || blobs.join(layer.blob.hex()).exists())
    }

    fn is_top(&self, layer: &Layer) -> bool {
        self.layer_dir(&layer.diff_id).join(TOP).exists()
    }

    /// Returns the overlay lower directories for `image`, lowest first, or `None` if a layer is missing. See
    /// [`LayerStore::path`] for how long they are kept.
    ///
    /// A duplicate layer is used only at its topmost position. Lower copies would be hidden anyway, and the
    /// kernel rejects duplicate directories.
    pub fn stack(&self, image: &Image) -> Result<Option<Vec<PathBuf>>, LayerError> {
        let layers = unique_layers(image);
        let roots: Option<Vec<PathBuf>> = layers.iter().map(|diff_id| self.path(diff_id)).collect();
        let Some(mut stack) = roots else { return Ok(None) };
        self.assemble(image, &Blobs::new())?;
        if self.is_all_listed(&layers[1..])? {
            return Ok(Some(stack));
        }
        let top = top_digest(&layers);
        self.ensure(&top, |partial| self.create_top(&layers, partial))?;
        stack.extend(self.path(&top).filter(|root| root.exists()));
        Ok(Some(stack))
    }

    /// The digests to pass to [`LayerStore::collect`] for an image that is in use.
    pub fn used_by(image: &Image) -> BTreeSet<Digest> {
        let layers = unique_layers(image);
        let top = (layers.len() > 1).then(|| top_digest(&layers));
        layers.into_iter().chain(top).collect()
    }

    /// Unpacks `blob`, or only verifies it if the layer exists. Waits for any concurrent unpack.
    pub fn add(&self, layer: &Layer, blob: File) -> Result<(), LayerError> {
        self.add_below(layer, blob, &Paths::new())
    }

    /// Like [`LayerStore::add`], for a layer below patches with these `bases`.
    fn add_below(&self, layer: &Layer, mut blob: File, bases: &Paths) -> Result<(), LayerError> {
        if self.is_top(layer) {
            return Err(LayerError::Bad(format!("{} is not the digest of a layer", layer.diff_id)));
        }
        blob.rewind()?;
        if self.path(&layer.diff_id).is_none() {
            DiskSpace::of(&self.dir)?.ensure(blob.metadata()?.len())?;
        }
        self.ensure(&layer.diff_id, |partial| self.unpack(layer, blob.try_clone()?, bases, partial))?;
        if self.is_verified(layer) {
            return Ok(());
        }
        let mut content = self.reader(layer, blob)?;
        TarReader::new(&mut content).drain()?;
        verify_blob(layer, content.digest(), &self.layer_dir(&layer.diff_id))
    }

    fn reader(&self, layer: &Layer, blob: File) -> Result<BlobReader, LayerError> {
        let bytes_max = self.limits.bytes.saturating_add(OVERHEAD_BYTES_MAX);
        Ok(BlobReader::new(blob, layer.compression, bytes_max)?)
    }

    fn ensure(
        &self,
        digest: &Digest,
        fill: impl FnOnce(&Path) -> Result<(), LayerError>,
    ) -> Result<(), LayerError> {
        if self.path(digest).is_some() {
            return Ok(());
        }
        let _lock = self.lock(digest, FlockOperation::LockExclusive)?;
        if self.path(digest).is_some() {
            return Ok(());
        }
        let hex = digest.hex();
        let partial = self.dir.join(format!(".{hex}.partial"));
        remove_tree(&partial)?;
        DiskSpace::of(&self.dir)?.ensure(self.oversized.bytes_needed(digest))?;
        fs::DirBuilder::new().mode(0o700).create(&partial)?;
        match fill(&partial) {
            Ok(()) => {
                let suffix = IndexedLayer::open(&partial).map_or("", |_| indexed::SUFFIX);
                fs::rename(&partial, self.dir.join(hex + suffix))?;
                File::open(&self.dir)?.sync_all()?;
                Ok(())
            }
            Err(error) => {
                self.oversized.record(*digest, &error);
                if let Err(error) = remove_tree(&partial) {
                    tracing::warn!(path = %partial.display(), %error, "cannot remove a half-unpacked layer");
                }
                Err(error)
            }
        }
    }

    /// Whether `sudo` could make its caller root in a sandbox of `image`. It works only without `no_new_privs`. All
    /// layers must be unpacked.
    pub fn has_sudo(&self, image: &Image) -> Result<bool, LayerError> {
        let paths = self.paths(image).ok_or_else(|| {
            LayerError::Io(io::Error::new(io::ErrorKind::NotFound, "a layer is not unpacked yet"))
        })?;
        Ok(sudo::has_sudo(&paths)?)
    }

    /// Replaces the claims of `holder`, and removes unclaimed orphans. Then evicts other unclaimed layers, least
    /// recently used first, until the store fits in `budget_bytes`. Returns the number of bytes that this frees.
    ///
    /// `holder` identifies a process across restarts, and `home` is its state directory. Call this first at
    /// startup, and then periodically.
    pub fn collect(
        &self,
        holder: &str,
        home: &Path,
        used: &BTreeSet<Digest>,
        budget_bytes: u64,
    ) -> Result<u64, LayerError> {
        // A full disk has no space for the claims until layers have been removed.
        let is_claimed = self.claim(holder, home, used).is_ok();
        let mut needed = self.claimed()?;
        needed.extend(used);
        let mut layers = Vec::new();
        for layer in self.list()? {
            if needed.contains(&layer.diff_id) || !self.remove_if_orphaned(&layer.diff_id, &layer.dir)? {
                layers.push(layer);
            }
        }
        layers.sort_by_key(|layer| layer.used);
        let total = layers.iter().map(|layer| layer.bytes).sum::<u64>() + self.pool.sweep()?;
        let mut freed = 0;
        for layer in layers.iter().filter(|layer| !needed.contains(&layer.diff_id)) {
            if total.saturating_sub(freed) <= budget_bytes {
                break;
            }
            if let Some(object_bytes) = self.remove(&layer.diff_id, &layer.dir, GRACE)? {
                freed += layer.bytes + object_bytes;
            }
        }
        self.clear_leftovers()?;
        self.pool.sweep()?;
        if !is_claimed {
            self.claim(holder, home, used)?;
        }
        Ok(freed)
    }

    fn unpack(&self, layer: &Layer, blob: File, bases: &Paths, partial: &Path) -> Result<(), LayerError> {
        let root = create_root(partial)?;
        let may_defer = !bases.is_empty() && deferred::saves_a_copy(layer, partial);
        let mut blob = self.reader(layer, blob)?;
        let mut tar = match layer.compression {
            Compression::None => TarReader::with_patches(&mut blob),
            Compression::Gzip | Compression::Zstd => TarReader::new(&mut blob),
        };
        let meter = Some(SpaceMeter::new(partial));
        let unpacked =
            unpack::unpack_deferring(&mut tar, root.as_fd(), self.limits, None, meter, |entry, blob| {
                (may_defer && deferred::is_base(entry, bases)).then(|| blob.position())
            })?;
        tar.drain()?;
        fs::create_dir(partial.join(BLOBS))?;
        verify_blob(layer, blob.digest(), partial)?;
        unlisted::write(&partial.join(UNLISTED), &unpacked.unlisted)?;
        hard_links::record(partial, &unpacked.hard_links)?;
        unpacked.patches.save(partial)?;
        write_info(
            partial,
            LayerInfo { disk_bytes: unpacked.disk_bytes, entries: unpacked.entries, object_bytes: 0 },
        )?;
        if unpacked.entries <= FSYNC_ENTRIES_MAX {
            return Ok(fsync_tree(partial)?);
        }
        // One sync for the whole file system. Syncing each file would take minutes.
        Ok(rustix::fs::syncfs(&root)?)
    }

    fn create_top(&self, layers: &[Digest], partial: &Path) -> Result<(), LayerError> {
        let layer = |diff_id: &Digest| {
            let dir = self.layer_dir(diff_id);
            Ok(unlisted::Layer { root: dir.join("root"), unlisted: unlisted::read(&dir.join(UNLISTED))? })
        };
        let layers: Vec<_> = layers.iter().map(layer).collect::<io::Result<_>>()?;
        let entries = unlisted::create_top(&layers, &partial.join("root"))?;
        File::create(partial.join(TOP))?;
        write_info(partial, LayerInfo { disk_bytes: 4096 * (entries + 2), entries, object_bytes: 0 })
    }

    fn is_all_listed(&self, layers: &[Digest]) -> io::Result<bool> {
        for diff_id in layers {
            if fs::metadata(self.layer_dir(diff_id).join(UNLISTED))?.len() > 0 {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The lock is held until the returned file is dropped.
    fn lock(&self, diff_id: &Digest, operation: FlockOperation) -> Result<File, LayerError> {
        let path = self.dir.join("locks").join(diff_id.hex());
        loop {
            let file =
                fs::OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path)?;
            loop {
                match rustix::fs::flock(&file, operation) {
                    Err(rustix::io::Errno::INTR) => {}
                    result => break result?,
                }
            }
            // Removing a layer unlinks its lock file, so check that we locked the current one.
            match fs::metadata(&path) {
                Ok(current) if current.ino() == file.metadata()?.ino() => return Ok(file),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error.into()),
            }
        }
    }

    /// Drops the claims of a holder that is shutting down permanently.
    pub fn release(&self, holder: &str) -> io::Result<()> {
        match fs::remove_file(self.dir.join("holders").join(hex::encode(holder))) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    fn claim(&self, holder: &str, home: &Path, used: &BTreeSet<Digest>) -> Result<(), LayerError> {
        let name = hex::encode(holder);
        let temp_path = self.dir.join("holders").join(format!(".{name}"));
        let mut file =
            fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&temp_path)?;
        file.write_all(claim_text(home, used).as_bytes())?;
        file.sync_all()?;
        fs::rename(&temp_path, self.dir.join("holders").join(name))?;
        Ok(())
    }

    fn claimed(&self) -> Result<BTreeSet<Digest>, LayerError> {
        let mut claimed = BTreeSet::new();
        for holder in fs::read_dir(self.dir.join("holders"))? {
            let holder = holder?;
            if holder.file_name().as_encoded_bytes().starts_with(b".") {
                continue;
            }
            let Ok(renewed_at) = holder.metadata().and_then(|info| info.modified()) else { continue };
            let age = SystemTime::now().duration_since(renewed_at).unwrap_or_default();
            let lines = match fs::read_to_string(holder.path()) {
                // The holder was released concurrently.
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read?,
            };
            let home = lines.lines().find_map(|line| line.strip_prefix(HOME));
            let is_orphan = home.is_some_and(|home| !Path::new(home).exists());
            if age > HOLDER_MAX_AGE || is_orphan && age > ORPHAN_MAX_AGE {
                fs::remove_file(holder.path())?;
                continue;
            }
            claimed.extend(lines.lines().filter_map(|line| line.parse::<Digest>().ok()));
        }
        Ok(claimed)
    }

    fn list(&self) -> Result<Vec<StoredLayer>, LayerError> {
        let mut layers = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let digest =
                entry.file_name().to_str().and_then(|name| parse_hex(name.trim_end_matches(indexed::SUFFIX)));
            let Some(digest) = digest else { continue };
            let info_path = entry.path().join("about.json");
            let (Ok(json), Ok(metadata)) = (fs::read(&info_path), fs::metadata(&info_path)) else {
                continue;
            };
            let info: LayerInfo = serde_json::from_slice(&json).unwrap_or_default();
            let dir = entry.path();
            // An incomplete layer is charged for the size that it will reach.
            let is_incomplete =
                info.object_bytes > 0 && IndexedLayer::open(&dir).is_some_and(|layer| !layer.is_complete());
            let bytes = info.disk_bytes
                + assembly::assembled_bytes(&dir)
                + if is_incomplete { info.object_bytes } else { 0 };
            layers.push(StoredLayer { diff_id: digest, dir, bytes, used: metadata.modified()? });
        }
        Ok(layers)
    }

    /// Records a use of the layer and prevents its removal until the returned file is dropped. The layer may
    /// already be gone.
    pub fn hold(&self, diff_id: &Digest) -> Result<File, LayerError> {
        let lock = self.lock(diff_id, FlockOperation::LockShared)?;
        let info = self.layer_dir(diff_id).join("about.json");
        if info.exists() {
            touch(&info);
        }
        Ok(lock)
    }

    /// Removes an unpacked layer regardless of the budget, unless it is locked or was used within `grace`.
    pub fn discard(&self, diff_id: &Digest, grace: Duration) -> Result<(), LayerError> {
        self.remove(diff_id, &self.dir.join(diff_id.hex()), grace).map(drop)
    }

    /// Returns the size of the objects that became unused, or `None` if the layer is locked, gone, or was used
    /// within `grace`.
    fn remove(&self, diff_id: &Digest, dir: &Path, grace: Duration) -> Result<Option<u64>, LayerError> {
        let Ok(_lock) = self.lock(diff_id, FlockOperation::NonBlockingLockExclusive) else {
            return Ok(None);
        };
        let used = match fs::metadata(dir.join("about.json")) {
            Ok(info) => info.modified()?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if SystemTime::now().duration_since(used).map_or(true, |age| age < grace) {
            return Ok(None);
        }
        let object_bytes = IndexedLayer::open(dir).map_or(0, |layer| layer.exclusive_bytes());
        self.remove_dir(diff_id, dir)?;
        fs::remove_file(self.dir.join("locks").join(diff_id.hex()))?;
        Ok(Some(object_bytes))
    }

    /// The caller must hold the layer's lock.
    fn remove_dir(&self, diff_id: &Digest, dir: &Path) -> io::Result<()> {
        let removed = self.removed_dir(diff_id);
        remove_tree(&removed)?;
        fs::rename(dir, &removed)?;
        remove_tree(&removed)
    }

    fn removed_dir(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join(format!(".{}.removed", diff_id.hex()))
    }

    /// Removes temporary directories left by crashed processes.
    fn clear_leftovers(&self) -> Result<(), LayerError> {
        for entry in fs::read_dir(&self.dir)? {
            let entry = entry?;
            let name = entry.file_name();
            let hex = name.to_str().and_then(|name| {
                let name = name.strip_prefix('.')?;
                name.strip_suffix(".partial").or(name.strip_suffix(".removed"))
            });
            let Some(diff_id) = hex.and_then(parse_hex) else { continue };
            if let Ok(_lock) = self.lock(&diff_id, FlockOperation::NonBlockingLockExclusive) {
                remove_tree(&entry.path())?;
            }
        }
        Ok(())
    }
}

fn claim_text(home: &Path, used: &BTreeSet<Digest>) -> String {
    let digests: String = used.iter().map(|digest| format!("{digest}\n")).collect();
    format!("{HOME}{}\n{digests}", home.display())
}

fn create_root(partial: &Path) -> io::Result<File> {
    let root_path = partial.join("root");
    fs::DirBuilder::new().mode(0o755).create(&root_path)?;
    let root = File::open(&root_path)?;
    // The mode given to `create` is subject to the umask.
    root.set_permissions(fs::Permissions::from_mode(0o755))?;
    Ok(root)
}

pub(crate) fn parse_hex(hex: &str) -> Option<Digest> {
    format!("sha256:{hex}").parse().ok()
}

/// Checks the content digest and records the blob as verified.
fn verify_blob(layer: &Layer, found: Digest, dir: &Path) -> Result<(), LayerError> {
    if found != layer.diff_id {
        return Err(LayerError::Bad(format!("its content is {found}, and should be {}", layer.diff_id)));
    }
    if layer.blob != layer.diff_id {
        File::create(dir.join(BLOBS).join(layer.blob.hex()))?;
    }
    Ok(())
}

/// Returns the layer digests, lowest first, keeping only the topmost of any duplicates.
fn unique_layers(image: &Image) -> Vec<Digest> {
    let mut seen = BTreeSet::new();
    let mut layers: Vec<Digest> = image.layers.iter().rev().map(|layer| layer.diff_id).collect();
    layers.retain(|diff_id| seen.insert(*diff_id));
    layers.reverse();
    layers
}

/// Returns the digest under which the stack's synthetic top layer is stored.
fn top_digest(layers: &[Digest]) -> Digest {
    let lines: String = layers.iter().map(|diff_id| format!("{diff_id}\n")).collect();
    Digest::of(format!("top of\n{lines}").as_bytes())
}

fn write_info(partial: &Path, info: LayerInfo) -> Result<(), LayerError> {
    let json = serde_json::to_vec(&info).expect("integers always serialize");
    let mut options = fs::OpenOptions::new();
    let mut file = options.write(true).create_new(true).mode(0o600).open(partial.join("about.json"))?;
    Ok(file.write_all(&json)?)
}

/// Syncs files and directories. Other entries cannot be opened, and are synced with their directory.
fn fsync_tree(dir: &Path) -> io::Result<()> {
    fn sync(dir: &File) -> io::Result<()> {
        // A path from the store's directory could exceed PATH_MAX.
        for entry in fs::read_dir(format!("/proc/self/fd/{}", dir.as_raw_fd()))? {
            let entry = entry?;
            match entry.file_type()? {
                kind if kind.is_dir() => sync(&File::open(entry.path())?)?,
                kind if kind.is_file() => File::open(entry.path())?.sync_all()?,
                _ => {}
            }
        }
        dir.sync_all()
    }
    sync(&File::open(dir)?)
}

fn touch(path: &Path) {
    let now = fs::FileTimes::new().set_modified(SystemTime::now());
    let touched = File::open(path).and_then(|file| file.set_times(now));
    if let Err(error) = touched {
        tracing::warn!(path = %path.display(), %error, "cannot update a layer's last-use time");
    }
}

/// Deletes a directory tree if it exists, with its objects if it is an indexed layer.
fn remove_tree(path: &Path) -> io::Result<()> {
    if let Some(layer) = IndexedLayer::open(path) {
        layer.remove_data()?;
    }
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests;
