//! Indexed layers, whose files are stubs that overlayfs redirects to shared objects. Such a layer can be
//! mounted before its objects have arrived. See `docs/internals/lazy-images.md`.
//!
//! ```text
//! <dir>/<hex>.indexed/       like an unpacked layer
//!     root/                  the lower directory, with a stub for each file that has an object
//!     index                  see layer_tar::split; compressed with zstd
//!     table                  the digest and size of each object
//!     profile                the objects that sandboxes opened soon after they started
//!     incomplete             exists while the layer needs its blob; contains a boot ID
//!     data -> ../data/<key>
//! <dir>/data/<key>/<object>  the overlay's data-only layer; hard links into objects/
//! <dir>/objects/<sha256>     verified and synced objects
//! ```

mod import;
mod integrity;
mod objects;
mod pipeline;
mod profile;
mod read_ahead;
mod request;
mod stub;
mod table;
mod transfer;

use std::fs;
use std::io;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::FlockOperation;
use serde::{Deserialize, Serialize};

pub(super) use self::objects::ObjectPool;
pub(crate) use self::profile::Profile;
pub use self::request::ObjectRequester;
pub(crate) use self::stub::redirect;
pub(super) use self::stub::{Stubs, open_content};
use self::table::Object;
use super::{LayerStore, touch};
use crate::boot_id::BootId;
use crate::image::{Digest, Image, Layer};
use crate::layer_part::ObjectId;
use crate::layer_tar::LayerError;

pub(super) const SUFFIX: &str = ".indexed";
const DATA: &str = "data";
const INCOMPLETE: &str = "incomplete";
const INDEX: &str = "index";
const OBJECTS: &str = "objects";
const PROFILE: &str = "profile";
const TABLE: &str = "table";

/// The directory of an indexed layer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct IndexedLayer {
    dir: PathBuf,
    /// The name of the layer's data directory. It is random, so that no image can choose another's.
    key: String,
}

impl IndexedLayer {
    /// Returns `None` unless `dir` is an indexed layer, or the remains of one.
    pub(super) fn open(dir: &Path) -> Option<IndexedLayer> {
        let key = fs::read_link(dir.join(DATA)).ok()?.file_name()?.to_str()?.to_owned();
        Some(IndexedLayer { dir: dir.to_owned(), key })
    }

    fn create(dir: &Path) -> io::Result<IndexedLayer> {
        let layer = IndexedLayer { dir: dir.to_owned(), key: format!("{:016x}", rand::random::<u64>()) };
        // The link comes first, so that a crash cannot leak the data directory.
        symlink(format!("../{DATA}/{}", layer.key), dir.join(DATA))?;
        fs::create_dir(layer.data_dir())?;
        Ok(layer)
    }

    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    pub(crate) fn is_complete(&self) -> bool {
        !self.dir.join(INCOMPLETE).exists()
    }

    pub(crate) fn has_object(&self, id: ObjectId) -> bool {
        self.object_path(id).exists()
    }

    pub(crate) fn object(&self, id: ObjectId) -> io::Result<Object> {
        table::get(&self.dir.join(TABLE), id)
    }

    pub(crate) fn profile(&self) -> Profile {
        Profile::new(self.dir.join(PROFILE))
    }

    fn data_dir(&self) -> PathBuf {
        self.dir.with_file_name(DATA).join(&self.key)
    }

    fn object_path(&self, id: ObjectId) -> PathBuf {
        self.data_dir().join(format!("{:x}", id.0))
    }

    /// Returns the size of the pooled objects that no other layer uses.
    pub(super) fn exclusive_bytes(&self) -> u64 {
        let entries = fs::read_dir(self.data_dir()).into_iter().flatten().flatten();
        let objects = entries.filter_map(|entry| entry.metadata().ok());
        objects.filter(|object| object.nlink() == 2).map(|object| object.blocks() * 512).sum()
    }

    /// Unlinks the layer's objects. The next [`ObjectPool::sweep`] frees those that became unused.
    pub(super) fn remove_data(&self) -> io::Result<()> {
        super::remove_tree(&self.data_dir())?;
        touch(&self.dir.with_file_name(OBJECTS));
        Ok(())
    }

    fn mark_incomplete(&self) -> io::Result<()> {
        fs::write(self.dir.join(INCOMPLETE), String::from(BootId::current()?))
    }
}

impl LayerStore {
    /// Makes indexed layers visible. Call this only if the kernel can mount them.
    pub fn with_indexed_layers(self) -> Result<LayerStore, LayerError> {
        let store = LayerStore { has_indexed_layers: true, ..self };
        fs::create_dir_all(store.dir.join(DATA))?;
        fs::create_dir_all(store.dir.join(OBJECTS))?;
        for entry in fs::read_dir(&store.dir)? {
            let name = entry?.file_name();
            if let Some(diff_id) = name.to_str().and_then(|name| super::parse_hex(name.strip_suffix(SUFFIX)?))
            {
                store.discard_unsynced_objects(&diff_id)?;
            }
        }
        Ok(store)
    }

    /// The objects of an incomplete layer are not synced, so they cannot be trusted after a reboot.
    fn discard_unsynced_objects(&self, diff_id: &Digest) -> Result<(), LayerError> {
        let Some(layer) = IndexedLayer::open(&self.indexed_dir(diff_id)) else { return Ok(()) };
        let boot_id = BootId::current()?;
        let is_stale =
            || !layer.is_complete() && BootId::read(&layer.dir.join(INCOMPLETE)).ok() != Some(boot_id);
        if !is_stale() {
            return Ok(());
        }
        let _lock = self.lock(diff_id, FlockOperation::LockExclusive)?;
        if is_stale() {
            layer.remove_data()?;
            fs::create_dir(layer.data_dir())?;
            layer.mark_incomplete()?;
        }
        Ok(())
    }

    /// Returns the directory to which all stubs are redirected.
    pub(crate) fn data_dir(&self) -> PathBuf {
        self.dir.join(DATA)
    }

    pub(super) fn indexed_dir(&self, diff_id: &Digest) -> PathBuf {
        self.dir.join(diff_id.hex() + SUFFIX)
    }

    fn indexed(&self, diff_id: &Digest) -> Option<IndexedLayer> {
        self.has_indexed_layers.then(|| IndexedLayer::open(&self.indexed_dir(diff_id))).flatten()
    }

    /// Returns those of the image's layers that are indexed.
    pub(crate) fn indexed_layers(&self, image: &Image) -> Vec<(Layer, IndexedLayer)> {
        image.layers.iter().filter_map(|layer| Some((*layer, self.indexed(&layer.diff_id)?))).collect()
    }

    /// Returns whether the layer can be mounted, but may lack objects.
    pub fn is_incomplete(&self, layer: &Layer) -> bool {
        self.indexed(&layer.diff_id).is_some_and(|indexed| !indexed.is_complete())
    }

    /// Returns the image's layers that [`LayerStore::import`] can add or complete.
    pub fn importable(&self, image: &Image) -> Vec<Layer> {
        let is_wanted = |layer: &Layer| self.path(&layer.diff_id).is_none() || self.is_incomplete(layer);
        image.layers.iter().copied().filter(|layer| self.has_indexed_layers && is_wanted(layer)).collect()
    }

    /// Gives the layer an object that another layer already has. Returns false if it must be fetched.
    pub fn reuse_object(&self, layer: &Layer, id: ObjectId) -> bool {
        self.indexed(&layer.diff_id).is_some_and(|indexed| {
            indexed.has_object(id)
                || indexed.object(id).is_ok_and(|object| self.pool.link(object, &indexed.object_path(id)))
        })
    }
}
