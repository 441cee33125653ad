//! Image sources for runtimes, with or without a container engine that manages its own images.

use std::fs::File;

use async_trait::async_trait;
use atoll_runtime::{CommittedImage, Digest, DiskSpace, Image, Layer, LayerTar, RuntimeError};

use crate::store::{BlobWriter, InUseGuard, Reference, Store};

/// The source of this node's images: usually its store, which fetches missing ones from other nodes and registries.
#[async_trait]
pub trait ImageSource: Send + Sync + 'static {
    /// Resolves the `image` of a specification.
    async fn resolve(&self, reference: &str) -> Result<Image, RuntimeError>;
    /// Opens a blob at its beginning. Its content was checked against the digest.
    async fn open(&self, blob: &Digest) -> Result<File, RuntimeError>;
    /// Gives the runtime those layers that it can use without unpacking them.
    async fn index(&self, _image: &Image) -> Result<(), RuntimeError> {
        Ok(())
    }
    /// Re-verifies a blob and deletes it if it is corrupt. If this returns `true`, the next
    /// [`ImageSource::open`] fetches it again.
    async fn remove_if_corrupt(&self, _blob: &Digest) -> bool {
        false
    }
    /// Returns the space on the disk to which [`ImageSource::read_layer`] writes, if it is known.
    fn disk_space(&self) -> Option<DiskSpace> {
        None
    }
    /// Reads a layer into a pending blob. Nothing is persisted until [`ImageSource::stack`].
    async fn read_layer(&self, layer: LayerTar) -> Result<BlobWriter, RuntimeError>;
    /// Stores the layer and an image of `base`, the stored layers `below` and the new layer. Returns `name` pinned to
    /// the image's digest. The name is not stored: the image is retained while the cluster state references it.
    async fn stack(
        &self,
        base: &Image,
        below: &[Layer],
        layer: BlobWriter,
        name: &str,
    ) -> Result<CommittedImage, RuntimeError>;
    /// Returns layers with the same files as `layers`, of which a bounded number are captured from sandboxes.
    async fn compact(&self, layers: &[Layer]) -> Result<Vec<Layer>, RuntimeError> {
        Ok(layers.to_vec())
    }
    /// Protects an image from garbage collection until the guard is dropped.
    fn retain(&self, _image: &CommittedImage) -> Option<InUseGuard> {
        None
    }
    /// Like [`ImageSource::retain`], but returns `None` unless this node has all of the image's blobs.
    async fn retain_if_local(&self, _reference: &str) -> Option<InUseGuard> {
        None
    }
    /// Creates a file without a name, if `bytes` fit beside the blobs.
    fn temporary_file(&self, _bytes: u64) -> Result<File, RuntimeError> {
        Err(no_store())
    }
    /// Makes the image eligible for garbage collection regardless of its last use, unless it is still
    /// referenced.
    async fn release(&self, _image: &Image) {}
}

/// Image source for a container engine that has its own images, in addition to the node's optional store.
#[derive(Clone, Default)]
pub struct EngineImages {
    pub store: Option<Store>,
}

#[async_trait]
impl ImageSource for EngineImages {
    /// A bare digest refers to an image in Docker Engine. A name refers to the store if the store has it, or
    /// if it is pinned by digest and therefore identifies the same image on every node.
    async fn resolve(&self, reference: &str) -> Result<Image, RuntimeError> {
        let is_stored = |store: &&Store| match reference.parse::<Reference>() {
            Ok(_) if reference.parse::<Digest>().is_ok() => false,
            Ok(name) => name.digest().is_some() || store.local_name(&name).is_some(),
            Err(_) => false,
        };
        match self.store.as_ref().filter(is_stored) {
            Some(store) => Ok(store.resolve(reference).await?),
            None => Ok(Image::named(reference)),
        }
    }

    async fn open(&self, blob: &Digest) -> Result<File, RuntimeError> {
        match &self.store {
            Some(store) => ImageSource::open(store, blob).await,
            None => Err(RuntimeError::Host(format!("the blob {blob} is not on this node"))),
        }
    }

    async fn remove_if_corrupt(&self, blob: &Digest) -> bool {
        match &self.store {
            Some(store) => ImageSource::remove_if_corrupt(store, blob).await,
            None => false,
        }
    }

    async fn read_layer(&self, _layer: LayerTar) -> Result<BlobWriter, RuntimeError> {
        Err(no_store())
    }

    async fn stack(
        &self,
        _base: &Image,
        _below: &[Layer],
        _layer: BlobWriter,
        _name: &str,
    ) -> Result<CommittedImage, RuntimeError> {
        Err(no_store())
    }
}

fn no_store() -> RuntimeError {
    RuntimeError::Spec("the engine of this node keeps the disks of its sandboxes itself".into())
}
