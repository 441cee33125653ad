//! Creates an indexed layer from its blob or from its index, and completes the latter.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Write};
use std::os::fd::AsFd;
use std::path::Path;

use rustix::fs::{FlockOperation, syncfs};

use super::objects::ObjectWriter;
use super::pipeline::{Tee, pipeline};
use super::read_ahead::read_ahead;
use super::table::{Object, Table};
use super::transfer::compress;
use super::{INCOMPLETE, INDEX, IndexedLayer, Stubs, TABLE};
use crate::disk_space::{DiskSpace, SpaceMeter};
use crate::embedded::storage::layers::{
    BLOBS, LayerInfo, LayerStore, UNLISTED, create_root, unlisted, unpack, verify_blob, write_info,
};
use crate::image::{Compression, Digest, Layer};
use crate::layer_part::ObjectId;
use crate::layer_tar::{BlobReader, LayerError, TarReader, split};

/// The index that is computed from the blob, for comparison with a peer's.
const RECOMPUTED_INDEX: &str = "index.recomputed";
/// Half of a pipe's capacity, so that both threads of the pipeline can make progress.
const INDEX_BUFFER_BYTES: usize = 32 * 1024;

impl LayerStore {
    /// Indexes the blob, or uses it to complete the layer.
    pub(super) fn import_blob(&self, layer: &Layer, blob: &File) -> Result<(), LayerError> {
        if self.is_incomplete(layer) {
            self.complete(layer, blob)?;
        }
        self.ensure(&layer.diff_id, |partial| {
            let indexed = IndexedLayer::create(partial)?;
            fs::create_dir(partial.join(BLOBS))?;
            let mut table = Table::default();
            let mut identify = |object: Object| Some(table.insert(object));
            let info = pipeline(
                |index| self.split_blob(layer, blob, &indexed, INDEX, index, &mut identify),
                |index| self.create_stubs(&indexed, index),
            )?;
            write_indexed_info(partial, info)?;
            self.publish_objects(&indexed, &table)
        })
    }

    /// Creates an incomplete layer. The exporting node has verified the blob against the `diff_id`, and
    /// [`LayerStore::complete`] repeats that check.
    pub(super) fn import_index(&self, layer: &Layer, mut index: &File) -> Result<(), LayerError> {
        self.ensure(&layer.diff_id, |partial| {
            let indexed = IndexedLayer::create(partial)?;
            indexed.mark_incomplete()?;
            DiskSpace::of(partial)?.ensure(index.metadata()?.len())?;
            io::copy(&mut index, &mut File::create(partial.join(INDEX))?)?;
            let info = self.create_stubs(&indexed, &mut self.open_index(layer, &partial.join(INDEX))?)?;
            write_indexed_info(partial, info)?;
            fs::create_dir(partial.join(BLOBS))?;
            let marker = File::create(partial.join(BLOBS).join(layer.blob.hex()))?;
            Ok(syncfs(marker)?)
        })
    }

    /// Adds all missing objects. Removes the layer if its index does not describe the blob.
    fn complete(&self, layer: &Layer, blob: &File) -> Result<(), LayerError> {
        let _lock = self.lock(&layer.diff_id, FlockOperation::LockExclusive)?;
        let Some(indexed) = self.indexed(&layer.diff_id).filter(|indexed| !indexed.is_complete()) else {
            return Ok(());
        };
        let table = Table::load(&indexed.dir.join(TABLE))?;
        let recomputed = indexed.dir.join(RECOMPUTED_INDEX);
        let expected = self
            .split_blob(layer, blob, &indexed, RECOMPUTED_INDEX, &mut io::sink(), &mut |object| {
                table.id(object)
            })
            .and_then(|()| self.index_digest(layer, &recomputed));
        let removed = fs::remove_file(&recomputed);
        if expected? != self.index_digest(layer, &indexed.dir.join(INDEX))? {
            tracing::error!(
                diff_id = %layer.diff_id,
                "replacing a layer whose index does not match its blob; restart the sandboxes that use it"
            );
            return Ok(self.remove_dir(&layer.diff_id, &indexed.dir)?);
        }
        removed?;
        self.publish_objects(&indexed, &table)?;
        fs::remove_file(indexed.dir.join(INCOMPLETE))?;
        // A marker that reappeared after a power loss would discard the layer's objects.
        Ok(File::open(&indexed.dir)?.sync_all()?)
    }

    /// Verifies the blob while it stores the objects and writes the index, which begins with the `diff_id`.
    /// `index_copy` receives the uncompressed index without that prefix.
    fn split_blob(
        &self,
        layer: &Layer,
        mut blob: &File,
        indexed: &IndexedLayer,
        index_name: &str,
        index_copy: &mut dyn Write,
        identify: &mut dyn FnMut(Object) -> Option<ObjectId>,
    ) -> Result<(), LayerError> {
        io::Seek::rewind(&mut blob)?;
        let mut tar = self.reader(layer, blob.try_clone()?)?;
        let mut index = compress(File::create(indexed.dir.join(index_name))?)?;
        index.write_all(layer.diff_id.as_bytes())?;
        let mut index = BufWriter::with_capacity(INDEX_BUFFER_BYTES, Tee(index, index_copy));
        let mut objects = ObjectWriter::new(&self.pool, indexed, self.limits.bytes);
        let mut files = 0;
        let mut store = |content: &mut dyn Read, bytes| {
            files += 1;
            if files > self.limits.entries {
                return Err(LayerError::Bad(format!("it has more than {} entries", self.limits.entries)));
            }
            Ok(objects.write(content, bytes, &mut *identify)?.digest)
        };
        read_ahead(&mut tar, |tar| split(tar, &mut index, &mut store))?;
        let Tee(encoder, _) = index.into_inner().map_err(io::Error::from)?;
        encoder.finish()?;
        verify_blob(layer, tar.digest(), &indexed.dir)
    }

    /// Unpacks the index, with the same checks as any other untrusted tar.
    fn create_stubs(&self, indexed: &IndexedLayer, index: &mut dyn Read) -> Result<LayerInfo, LayerError> {
        let dir = &indexed.dir;
        let mut tar = TarReader::for_index(BufReader::with_capacity(INDEX_BUFFER_BYTES, index));
        let mut stubs = Stubs { key: &indexed.key, table: Table::default() };
        let (root, meter) = (create_root(dir)?, SpaceMeter::new(dir));
        let unpacked = unpack::unpack(&mut tar, root.as_fd(), self.limits, Some(&mut stubs), Some(meter))?;
        // Verifies the zstd checksum of a peer's index.
        tar.drain()?;
        stubs.table.save(&dir.join(TABLE))?;
        unlisted::write(&dir.join(UNLISTED), &unpacked.unlisted)?;
        let object_bytes = stubs.table.iter().map(|(_, object)| object.bytes).fold(0, u64::saturating_add);
        Ok(LayerInfo {
            disk_bytes: unpacked.disk_bytes,
            entries: unpacked.entries,
            object_bytes: object_bytes.min(self.limits.bytes),
        })
    }

    fn publish_objects(&self, indexed: &IndexedLayer, table: &Table) -> Result<(), LayerError> {
        syncfs(File::open(&indexed.dir)?)?;
        Ok(table.iter().try_for_each(|(id, object)| self.pool.publish(object, &indexed.object_path(id)))?)
    }

    fn open_index(&self, layer: &Layer, path: &Path) -> Result<BlobReader, LayerError> {
        let mut index =
            self.reader(&Layer { compression: Compression::Zstd, ..*layer }, File::open(path)?)?;
        let mut diff_id = [0; 32];
        index.read_exact(&mut diff_id)?;
        if Digest::new(diff_id) != layer.diff_id {
            return Err(LayerError::Bad(format!("its index belongs to {}", Digest::new(diff_id))));
        }
        Ok(index)
    }

    /// Hashes the uncompressed index, which does not depend on the version of zstd.
    fn index_digest(&self, layer: &Layer, path: &Path) -> Result<Digest, LayerError> {
        let mut index = self.open_index(layer, path)?;
        io::copy(&mut index, &mut io::sink())?;
        Ok(index.digest())
    }
}

/// Writes `info` after adding the sizes of the finished index and table.
fn write_indexed_info(dir: &Path, mut info: LayerInfo) -> Result<(), LayerError> {
    info.disk_bytes += fs::metadata(dir.join(INDEX))?.len() + fs::metadata(dir.join(TABLE))?.len();
    write_info(dir, info)
}
