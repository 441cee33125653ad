//! The store's implementation of [`ImageSource`].

use std::fs::File;

use async_trait::async_trait;
use atoll_runtime::{CommittedImage, Digest, DiskSpace, Image, Layer, LayerTar, RuntimeError};

use super::Store;
use crate::source::ImageSource;
use crate::store::{BlobWriter, InUseGuard, Progress, Reference, StoreError};

#[async_trait]
impl ImageSource for Store {
    async fn resolve(&self, reference: &str) -> Result<Image, RuntimeError> {
        Ok(Store::resolve(self, reference).await?)
    }

    async fn open(&self, blob: &Digest) -> Result<File, RuntimeError> {
        let (remote, bytes) = self.0.remote_of(blob).unzip();
        Ok(self.fetch(*blob, bytes, remote, &Progress::default()).await?.0)
    }

    async fn index(&self, image: &Image) -> Result<(), RuntimeError> {
        let Some(indexer) = self.indexer() else { return Ok(()) };
        indexer.index(image).await
    }

    async fn remove_if_corrupt(&self, blob: &Digest) -> bool {
        Store::remove_if_corrupt(self, *blob).await
    }

    fn disk_space(&self) -> Option<DiskSpace> {
        DiskSpace::of(self.0.blobs.dir()).ok()
    }

    async fn read_layer(&self, layer: LayerTar) -> Result<BlobWriter, RuntimeError> {
        let mut writer = self.writer()?;
        writer.copy_from(layer).await?;
        Ok(writer)
    }

    async fn compact(&self, layers: &[Layer]) -> Result<Vec<Layer>, RuntimeError> {
        crate::history::compact(self, layers).await
    }

    fn retain(&self, image: &CommittedImage) -> Option<InUseGuard> {
        Some(self.mark_in_use(image.reference.parse::<Reference>().ok()?.digest()?))
    }

    async fn retain_if_local(&self, reference: &str) -> Option<InUseGuard> {
        let (store, manifest) = (self.clone(), reference.parse::<Reference>().ok()?.digest()?);
        let guard = self.mark_in_use(manifest);
        tokio::task::spawn_blocking(move || store.has_replica(manifest)).await.ok()?.then_some(guard)
    }

    fn temporary_file(&self, bytes: u64) -> Result<File, RuntimeError> {
        let (file, space) = Store::temporary_file(self).map_err(StoreError::Io)?;
        space.ensure(bytes).map_err(StoreError::Io)?;
        Ok(file)
    }

    async fn stack(
        &self,
        base: &Image,
        below: &[Layer],
        layer: BlobWriter,
        name: &str,
    ) -> Result<CommittedImage, RuntimeError> {
        let name: Reference = name.parse()?;
        let (digest, bytes) = self.commit_capture(base, below, layer).await?;
        self.unnamed().insert(&name.repository, digest);
        Ok(CommittedImage { reference: name.pinned(digest).to_string().into(), bytes })
    }

    async fn release(&self, image: &Image) {
        let digest = image.reference.parse::<Reference>().ok().and_then(|name| name.digest());
        let (store, Some(digest)) = (self.clone(), digest) else { return };
        let _ = tokio::task::spawn_blocking(move || store.retire(digest)).await;
    }
}
