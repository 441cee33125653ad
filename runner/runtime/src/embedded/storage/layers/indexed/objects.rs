//! Stores file contents once per host. Layers hold hard links, so an object's link count is its reference
//! count, and no race with garbage collection can take an object from a layer.
//!
//! An object is verified before another layer links to it, so that damage does not spread to new images.

use std::fs::{self, File};
use std::io::{self, Read};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use parking_lot::Mutex;
use ring::digest::{Context, SHA256};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, linkat, open};
use rustix::io::Errno;

use super::integrity::{is_intact, repair};
use super::table::Object;
use super::{IndexedLayer, OBJECTS};
use crate::disk_space::SpaceMeter;
use crate::embedded::sys;
use crate::image::Digest;
use crate::layer_part::ObjectId;
use crate::layer_tar::LayerError;

/// Objects up to this size are hashed before they are written, so a duplicate is never written.
const BUFFER_BYTES: usize = 1 << 20;
/// Writeback of larger objects starts immediately, which shortens the layer's final sync. Smaller objects
/// are left to that sync, which batches their I/O.
const WRITEBACK_BYTES_MIN: u64 = 512 * 1024;
/// An aligned run of this many zeros becomes a hole.
static HOLE: [u8; 64 * 1024] = [0; _];

#[derive(Debug, Clone)]
pub struct ObjectPool {
    dir: PathBuf,
    /// The directory's mtime before the last sweep, and the size that the sweep found.
    swept: Arc<Mutex<Option<(SystemTime, u64)>>>,
}

impl ObjectPool {
    pub fn new(store_dir: &Path) -> ObjectPool {
        ObjectPool { dir: store_dir.join(OBJECTS), swept: Arc::default() }
    }

    /// Links the object to `path`. Returns false if the pool has no intact copy.
    pub(super) fn link(&self, object: Object, path: &Path) -> bool {
        let pooled = self.path(object);
        is_intact(object, &pooled).unwrap_or(false) && fs::hard_link(pooled, path).is_ok()
    }

    fn path(&self, object: Object) -> PathBuf {
        self.dir.join(object.digest.hex())
    }

    /// Shares the object at `path`, which must be synced. If the pool has another copy, that copy replaces it.
    pub(super) fn publish(&self, object: Object, path: &Path) -> io::Result<()> {
        match fs::hard_link(path, self.path(object)) {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            linked => return linked,
        }
        let replacement = path.with_extension("pooled");
        if fs::metadata(path)?.nlink() == 1 && self.link(object, &replacement) {
            fs::rename(replacement, path)?;
        }
        Ok(())
    }

    /// Deletes the objects that no layer uses, and returns the size of the others. Does not scan an
    /// unchanged pool.
    pub fn sweep(&self) -> io::Result<u64> {
        let modified = match fs::metadata(&self.dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
            metadata => metadata?.modified()?,
        };
        let mut swept = self.swept.lock();
        if let Some((_, bytes)) = swept.filter(|(at, _)| *at == modified) {
            return Ok(bytes);
        }
        let mut bytes = 0;
        for entry in fs::read_dir(&self.dir)? {
            match sweep_object(&entry?) {
                // Another process is sweeping too.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                kept => bytes += kept?,
            }
        }
        *swept = Some((modified, bytes));
        Ok(bytes)
    }
}

fn sweep_object(entry: &fs::DirEntry) -> io::Result<u64> {
    let metadata = entry.metadata()?;
    if metadata.nlink() > 1 { Ok(metadata.blocks() * 512) } else { fs::remove_file(entry.path()).map(|()| 0) }
}

/// Adds objects to a layer. An object gets its name only after it has been hashed and written completely.
pub(super) struct ObjectWriter<'a> {
    pool: &'a ObjectPool,
    layer: &'a IndexedLayer,
    buffer: Vec<u8>,
    bytes: u64,
    bytes_max: u64,
    meter: SpaceMeter,
}

impl<'a> ObjectWriter<'a> {
    /// `bytes_max` limits the total size without holes.
    pub(super) fn new(pool: &'a ObjectPool, layer: &'a IndexedLayer, bytes_max: u64) -> ObjectWriter<'a> {
        let meter = SpaceMeter::new(&layer.dir);
        ObjectWriter { pool, layer, buffer: vec![0; BUFFER_BYTES], bytes: 0, bytes_max, meter }
    }

    /// Reads an object, and stores it under the ID that `identify` returns, if any.
    pub(super) fn write(
        &mut self,
        content: &mut dyn Read,
        bytes: u64,
        identify: impl FnOnce(Object) -> Option<ObjectId>,
    ) -> Result<Object, LayerError> {
        let mut sha256 = Context::new(&SHA256);
        let spilled = (bytes > BUFFER_BYTES as u64).then(|| self.create_unnamed()).transpose()?;
        for offset in (0..bytes).step_by(BUFFER_BYTES) {
            let length = self.read_chunk(content, bytes - offset)?;
            let chunk = &self.buffer[..length];
            sha256.update(chunk);
            if let Some(file) = &spilled {
                write_sparse(file, offset, chunk, &mut self.meter)?;
            }
        }
        let object = Object { digest: Digest::from_context(sha256), bytes };
        let Some(path) = identify(object).map(|id| self.layer.object_path(id)) else { return Ok(object) };
        if is_intact(object, &path)? || self.pool.link(object, &path) {
            return Ok(object);
        }
        let file = match spilled {
            Some(file) => file,
            None => {
                let file = self.create_unnamed()?;
                write_sparse(&file, 0, &self.buffer[..bytes as usize], &mut self.meter)?;
                file
            }
        };
        for copy in [&path, &self.pool.path(object)] {
            repair(object, copy, &file)?;
        }
        match linkat(&file, "", CWD, &path, AtFlags::EMPTY_PATH) {
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        if bytes >= WRITEBACK_BYTES_MIN {
            sys::start_writeback(&file)?;
        }
        Ok(object)
    }

    /// Fills the buffer, and returns the length of the chunk.
    fn read_chunk(&mut self, content: &mut dyn Read, remaining: u64) -> Result<usize, LayerError> {
        let chunk = &mut self.buffer[..remaining.min(BUFFER_BYTES as u64) as usize];
        content.read_exact(chunk)?;
        self.bytes += extents(chunk).map(|(_, data)| data.len() as u64).sum::<u64>();
        if self.bytes > self.bytes_max {
            return Err(LayerError::Bad(format!("it holds more than {} bytes", self.bytes_max)));
        }
        Ok(chunk.len())
    }

    fn create_unnamed(&self) -> io::Result<File> {
        let flags = OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC;
        Ok(open(self.layer.data_dir(), flags, Mode::from_raw_mode(0o444))?.into())
    }
}

/// Returns the parts of `chunk` that are not holes, with their offsets.
fn extents(chunk: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    (0..).step_by(HOLE.len()).zip(chunk.chunks(HOLE.len())).filter(|(_, data)| *data != HOLE)
}

fn write_sparse(file: &File, offset: u64, chunk: &[u8], meter: &mut SpaceMeter) -> io::Result<()> {
    if chunk.ends_with(&HOLE) {
        file.set_len(offset + chunk.len() as u64)?;
    }
    extents(chunk).try_for_each(|(at, data)| {
        meter.charge(data.len().next_multiple_of(4096) as u64)?;
        file.write_all_at(data, offset + at)
    })
}
