//! Lists the entries of a layer, with the location of their content.

use std::cell::OnceCell;
use std::fs::File;
use std::io::{self, BufReader, Read, Seek};
use std::os::unix::fs::FileExt;
use std::rc::Rc;
use std::time::Duration;

use atoll_runtime::layer_tar::patch::DIGEST_BYTES;
use atoll_runtime::layer_tar::{BlobDecoder, Entry, LayerError, LinkResolver, TarReader};
use atoll_runtime::{Compression, Layer, RuntimeError};
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::ImageSource;

/// The memory that the entries of one merge or comparison may take.
const METADATA_BYTES_MAX: usize = 512 << 20;
/// The approximate memory per entry in addition to its variable fields.
const ENTRY_OVERHEAD_BYTES: usize = 384;
/// The uncompressed size of the largest layer that the runtime unpacks.
const TAR_BYTES_MAX: u64 = 72 << 30;

pub(super) struct OpenLayer {
    pub(super) blob: File,
    pub(super) compression: Compression,
}

impl OpenLayer {
    /// Reads the layer from its beginning.
    pub(super) fn stream(&self) -> io::Result<TarReader<BlobDecoder>> {
        let mut blob = self.blob.try_clone()?;
        blob.rewind()?;
        Ok(TarReader::new(BlobDecoder::new(blob, self.compression, TAR_BYTES_MAX)?))
    }
}

/// Opens the layers and then waits for a permit, so that a slow fetch does not delay other callers.
pub(super) async fn open_layers(
    source: &dyn ImageSource,
    layers: &[Layer],
    permits: &'static Semaphore,
    permit_timeout: Duration,
) -> Result<(Vec<OpenLayer>, SemaphorePermit<'static>), RuntimeError> {
    let mut opened = Vec::new();
    for layer in layers {
        opened.push(OpenLayer { blob: source.open(&layer.blob).await?, compression: layer.compression });
    }
    let permit = tokio::time::timeout(permit_timeout, permits.acquire())
        .await
        .map_err(|_| RuntimeError::TimedOut("the node is busy with other images; try again later".into()))?;
    Ok((opened, permit.expect("the semaphore is never closed")))
}

/// A tar entry. Hard links share one inode.
pub(super) struct Inode {
    pub(super) entry: Entry,
    /// `None` if the layer is compressed.
    pub(super) content: Option<Content>,
    pub(super) position: Position,
    /// The base of a patch, if the tree to which the patch was added had it.
    pub(super) base: OnceCell<Rc<Inode>>,
}

impl Inode {
    /// Returns this entry and its chain of bases, newest first.
    pub(super) fn versions(&self) -> impl Iterator<Item = &Inode> {
        std::iter::successors(Some(self), |inode| inode.base.get().map(Rc::as_ref))
    }
}

/// Identifies an entry among those that one [`Lister`] has listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// The number of layers that were listed earlier.
    pub(super) layer: usize,
    pub(super) entry: usize,
}

/// Reads the stored content of an entry.
#[derive(Clone)]
pub(super) struct Content {
    blob: Rc<File>,
    offset: u64,
    pub(super) remaining: u64,
}

impl Content {
    pub(super) fn slice(&self, start: u64, length: u64) -> Content {
        Content { blob: self.blob.clone(), offset: self.offset + start, remaining: length }
    }
}

impl Read for Content {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = self.remaining.min(buffer.len() as u64) as usize;
        let count = self.blob.read_at(&mut buffer[..wanted], self.offset)?;
        self.offset += count as u64;
        self.remaining -= count as u64;
        Ok(count)
    }
}

/// Lists layers within one memory limit.
#[derive(Default)]
pub(super) struct Lister {
    used_bytes: usize,
    listed_layers: usize,
}

impl Lister {
    pub(super) fn list(&mut self, layer: &OpenLayer) -> Result<Vec<Inode>, LayerError> {
        let (mut inodes, index) = (Vec::new(), self.listed_layers);
        self.listed_layers += 1;
        let mut links = LinkResolver::default();
        if layer.compression != Compression::None {
            let mut tar = layer.stream()?;
            while let Some(mut entry) = tar.next_entry()? {
                links.resolve(&mut entry)?;
                let position = Position { layer: index, entry: inodes.len() };
                inodes.push(Inode {
                    entry: self.charge(entry)?,
                    content: None,
                    position,
                    base: OnceCell::new(),
                });
            }
            return Ok(inodes);
        }
        let mut blob = layer.blob.try_clone()?;
        blob.rewind()?;
        let blob = Rc::new(blob);
        let mut tar = TarReader::with_patches(BufReader::new(&*blob));
        while let Some(mut entry) = tar.next_entry()? {
            links.resolve(&mut entry)?;
            let data =
                entry.sparse.as_ref().map_or(entry.size, |map| map.0.iter().map(|(_, length)| length).sum());
            let remaining = data + entry.patch.as_ref().map_or(0, |_| DIGEST_BYTES);
            let content = Content { blob: blob.clone(), offset: tar.skip_content()?, remaining };
            let position = Position { layer: index, entry: inodes.len() };
            inodes.push(Inode {
                entry: self.charge(entry)?,
                content: Some(content),
                position,
                base: OnceCell::new(),
            });
        }
        Ok(inodes)
    }

    fn charge(&mut self, entry: Entry) -> Result<Entry, LayerError> {
        let xattrs: usize =
            entry.xattrs.iter().map(|pair| size_of_val(pair) + pair.0.len() + pair.1.len()).sum();
        let regions = entry.sparse.as_ref().map_or(0, |map| size_of_val(map.0.as_slice()));
        self.used_bytes += entry
            .patch
            .as_ref()
            .map_or(0, |patch| patch.base.len() + size_of_val(patch.inherited.0.as_slice()));
        // The path is also a key in up to two trees.
        self.used_bytes += ENTRY_OVERHEAD_BYTES + 3 * entry.path.len() + entry.link.len() + xattrs + regions;
        if self.used_bytes > METADATA_BYTES_MAX {
            let limit = METADATA_BYTES_MAX >> 20;
            return Err(LayerError::Bad(format!("listing the files takes more than {limit} MiB")));
        }
        Ok(entry)
    }
}
