//! Exports and imports the parts of indexed layers.

use std::fs::File;
use std::io::{self, Seek, Write};

use zstd::stream::write::Encoder;

use super::objects::ObjectWriter;
use super::{INDEX, IndexedLayer, profile};
use crate::embedded::storage::layers::LayerStore;
use crate::image::{Compression, Layer};
use crate::layer_part::{LayerPart, OBJECTS_PER_PART_MAX, ObjectId};
use crate::layer_tar::LayerError;

/// The fastest regular level, because a sandbox is waiting.
const ZSTD_LEVEL: i32 = 1;
/// Maximum size of the objects of one layer that are fetched before a sandbox starts.
const PREFETCH_BYTES_MAX: u64 = 32 << 20;

/// Writes an exported part.
pub type PartWriter = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

impl LayerStore {
    /// Returns `None` unless this store has verified the whole layer against this very blob. Otherwise an
    /// image could obtain another image's files by listing its `diff_id`.
    pub fn export(&self, layer: &Layer, part: LayerPart) -> Option<PartWriter> {
        let indexed = self.indexed(&layer.diff_id).filter(IndexedLayer::is_complete)?;
        // Counts as a use, so that the layer is not evicted while a peer depends on it.
        self.path(&layer.diff_id).filter(|_| self.is_verified(layer))?;
        match part {
            LayerPart::Index => Some(Box::new(move |out| export_index(&indexed, out))),
            LayerPart::Objects(ids) if ids.len() <= OBJECTS_PER_PART_MAX => {
                Some(Box::new(move |out| export_objects(&indexed, &ids, out)))
            }
            LayerPart::Objects(_) | LayerPart::Blob => None,
        }
    }

    /// Verifies and stores a part. Returns the objects to prefetch.
    pub fn import(
        &self,
        layer: &Layer,
        part: &LayerPart,
        mut file: File,
    ) -> Result<Vec<ObjectId>, LayerError> {
        if !self.has_indexed_layers {
            return Err(LayerError::Io(io::Error::other("this host does not support indexed layers")));
        }
        file.rewind()?;
        match part {
            LayerPart::Blob => self.import_blob(layer, &file).map(|()| Vec::new()),
            LayerPart::Objects(ids) => self.import_objects(layer, ids, file).map(|()| Vec::new()),
            LayerPart::Index => {
                let profile = profile::receive(&mut file)?;
                self.import_index(layer, &file)?;
                Ok(self.plan_prefetch(layer, profile)?)
            }
        }
    }

    fn plan_prefetch(&self, layer: &Layer, mut ids: Vec<ObjectId>) -> io::Result<Vec<ObjectId>> {
        let Some(indexed) = self.indexed(&layer.diff_id) else { return Ok(Vec::new()) };
        indexed.profile().append(&ids)?;
        let mut budget = PREFETCH_BYTES_MAX;
        ids.retain(|id| match indexed.object(*id) {
            Ok(object) if object.bytes <= budget && !self.reuse_object(layer, *id) => {
                budget -= object.bytes;
                true
            }
            _ => false,
        });
        Ok(ids)
    }

    fn import_objects(&self, layer: &Layer, ids: &[ObjectId], file: File) -> Result<(), LayerError> {
        let indexed = self.indexed(&layer.diff_id).ok_or(io::Error::from(io::ErrorKind::NotFound))?;
        let mut content = self.reader(&Layer { compression: Compression::Zstd, ..*layer }, file)?;
        let mut objects = ObjectWriter::new(&self.pool, &indexed, self.limits.bytes);
        for id in ids {
            let expected = indexed.object(*id)?;
            let found =
                objects.write(&mut content, expected.bytes, |found| (found == expected).then_some(*id))?;
            if found != expected {
                let (found, expected) = (found.digest, expected.digest);
                return Err(LayerError::Bad(format!(
                    "a file's content is {found}, and should be {expected}"
                )));
            }
        }
        Ok(())
    }
}

fn export_index(indexed: &IndexedLayer, out: &mut dyn Write) -> io::Result<()> {
    profile::send(&indexed.profile().load(), out)?;
    io::copy(&mut File::open(indexed.dir.join(INDEX))?, out).map(drop)
}

fn export_objects(indexed: &IndexedLayer, ids: &[ObjectId], out: &mut dyn Write) -> io::Result<()> {
    let mut out = compress(out)?;
    for id in ids {
        io::copy(&mut File::open(indexed.object_path(*id))?, &mut out)?;
    }
    out.finish().map(drop)
}

pub(super) fn compress<W: Write>(out: W) -> io::Result<Encoder<'static, W>> {
    let mut encoder = Encoder::new(out, ZSTD_LEVEL)?;
    encoder.include_checksum(true)?;
    Ok(encoder)
}
