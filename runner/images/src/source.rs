//! Where a runtime gets its images, with or without an engine that has images of its own.

use std::fs::File;

use async_trait::async_trait;
use atoll_runtime::{Digest, Image, Kept, Layer, LayerTar, RuntimeError};

use crate::store::{BlobWriter, Reference, Store};

/// The source of this node's images: usually its store, which fetches missing ones from other nodes and registries.
#[async_trait]
pub trait ImageSource: Send + Sync + 'static {
    /// Resolves the `image` of a specification.
    async fn resolve(&self, reference: &str) -> Result<Image, RuntimeError>;
    /// Opens a blob at its beginning. Its content was checked against the digest.
    async fn open(&self, blob: &Digest) -> Result<File, RuntimeError>;
    /// Checks a blob again. If that returns `true`, the next [`ImageSource::open`] fetches it anew.
    async fn drop_if_damaged(&self, _blob: &Digest) -> bool {
        false
    }
    /// Reads a layer to its end. Nothing is kept before [`ImageSource::keep`].
    async fn read_layer(&self, layer: LayerTar) -> Result<BlobWriter, RuntimeError>;
    /// Stores the layer, and an image that adds it to `base`, under `name` pinned by the image's digest.
    async fn keep(&self, base: &Image, layer: BlobWriter, name: &str) -> Result<Kept, RuntimeError>;
    /// Like [`ImageSource::keep`], with stored layers between the base and this one. The name is not kept: the image stays for as long as
    /// the cluster's records refer to it.
    async fn stack(
        &self,
        base: &Image,
        below: &[Layer],
        layer: BlobWriter,
        name: &str,
    ) -> Result<Kept, RuntimeError>;
    /// Nobody needs the image any more whose records do not refer to it: it may go however lately it was used.
    async fn let_go(&self, _image: &Image) {}
}

/// For a runtime whose engine has images of its own, besides those of the node's store if there is one.
#[derive(Clone, Default)]
pub struct EngineImages {
    pub store: Option<Store>,
}

#[async_trait]
impl ImageSource for EngineImages {
    /// A bare digest refers to an image of the engine. A name refers to the store if the store knows it, or if it is
    /// pinned by a digest and so means the same everywhere.
    async fn resolve(&self, reference: &str) -> Result<Image, RuntimeError> {
        let is_stored = |store: &&Store| match reference.parse::<Reference>() {
            Ok(_) if reference.parse::<Digest>().is_ok() => false,
            Ok(name) => name.digest().is_some() || store.name_here(&name).is_some(),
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

    async fn drop_if_damaged(&self, blob: &Digest) -> bool {
        match &self.store {
            Some(store) => ImageSource::drop_if_damaged(store, blob).await,
            None => false,
        }
    }

    async fn read_layer(&self, _layer: LayerTar) -> Result<BlobWriter, RuntimeError> {
        Err(no_store())
    }

    async fn keep(&self, _base: &Image, _layer: BlobWriter, _name: &str) -> Result<Kept, RuntimeError> {
        Err(no_store())
    }

    async fn stack(
        &self,
        _base: &Image,
        _below: &[Layer],
        _layer: BlobWriter,
        _name: &str,
    ) -> Result<Kept, RuntimeError> {
        Err(no_store())
    }
}

fn no_store() -> RuntimeError {
    RuntimeError::Spec("the engine of this node keeps the disks of its sandboxes itself".into())
}
