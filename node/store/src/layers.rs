//! Supplies the runtime with indexed layers. See `docs/internals/lazy-images.md`.
//!
//! Indexes and objects are only a cache. Blobs remain the durable form of an image, and every node that runs
//! a sandbox fetches them in the background.

mod demand;
mod fill;
mod locality;
mod verify;
mod warming;

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use atoll_api::ids::{ImageRef, NodeId, RegionName};
use atoll_consensus::{ClusterGroup, RegionGroup};
use atoll_images::ImageSource;
use atoll_images::store::{BLOB_BYTES_MAX, LayerIndexer, Store};
use atoll_runtime::{
    AsyncKeyedMutex, Compression, Digest, Image, Layer, LayerPart, LayerTar, ObjectId, Runtime, RuntimeError,
    Unsupported,
};
use futures_util::future::BoxFuture;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{debug, warn};

pub use self::warming::WarmState;
use crate::blobs::{Offer, PeerStores};

/// Smaller layers are unpacked, because fetching them whole is faster than fetching a few of their files.
const INDEXED_BYTES_MIN: u64 = 1 << 20;
/// Number of layers of one image that are processed concurrently.
const MAX_PARALLEL_LAYERS: usize = 4;
/// Number of blobs that this node indexes concurrently.
const MAX_PARALLEL_BLOBS: usize = 8;
/// Number of blobs that this node indexes while their pulls continue. Further blobs are indexed afterwards.
const MAX_EARLY_BLOBS: usize = 4;
/// Number of nodes that may fail to deliver a part before the blob is used instead.
const MAX_SOURCES: usize = 3;
/// A node that sends nothing for this long is replaced by another.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Keeps a request to the runner below its size limit.
const DISCARD_BATCH_MAX: usize = 10_000;
const CHUNK_BYTES: usize = 128 * 1024;

/// The components that a [`LayerCache`] uses.
pub struct Dependencies {
    pub me: NodeId,
    pub store: Store,
    pub source: Arc<dyn ImageSource>,
    pub runtime: Arc<dyn Runtime>,
    pub peers: PeerStores,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    pub tasks: TaskTracker,
    pub cancel: CancellationToken,
}

pub struct LayerCache {
    node: Dependencies,
    /// Whether new layers are indexed. Existing ones are served and completed regardless.
    is_enabled: bool,
    locks: AsyncKeyedMutex<Digest>,
    blob_permits: Semaphore,
    early_permits: Semaphore,
    fills: fill::Triggers,
    holders: locality::Holders,
    warming: warming::Jobs,
    fresh: verify::FreshLayers,
    verified: verify::VerifiedLayers,
}

impl LayerCache {
    pub fn new(node: Dependencies, is_enabled: bool) -> Arc<LayerCache> {
        let cache = Arc::new(LayerCache {
            node,
            is_enabled,
            locks: AsyncKeyedMutex::default(),
            blob_permits: Semaphore::new(MAX_PARALLEL_BLOBS),
            early_permits: Semaphore::new(MAX_EARLY_BLOBS),
            fills: fill::Triggers::default(),
            holders: locality::Holders::default(),
            warming: warming::Jobs::default(),
            fresh: verify::FreshLayers::default(),
            verified: verify::VerifiedLayers::default(),
        });
        cache.node.store.set_indexer(Arc::<LayerCache>::downgrade(&cache));
        cache
    }

    /// Starts fetching the content that sandboxes lack.
    pub fn start(self: &Arc<Self>) {
        self.spawn(Box::pin(self.clone().serve_misses()));
        self.spawn(Box::pin(self.clone().run_fills()));
    }

    fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.node.tasks.spawn(self.node.cancel.clone().run_until_cancelled_owned(task));
    }

    pub(crate) fn region(&self) -> &RegionGroup {
        &self.node.region
    }

    pub(crate) async fn export(&self, layer: Layer, part: LayerPart) -> Option<LayerTar> {
        self.node.runtime.indexed_layers()?.export_part(layer, part).await.ok().flatten()
    }

    /// Has the runtime remove the layers whose blobs the store has collected.
    pub(crate) async fn discard_collected(&self) -> anyhow::Result<()> {
        loop {
            let store = self.node.store.clone();
            let blobs = spawn_blocking(move || store.collected_blobs(DISCARD_BATCH_MAX)).await??;
            if blobs.is_empty() {
                return Ok(());
            }
            self.node.runtime.discard_layers(blobs.clone()).await?;
            let store = self.node.store.clone();
            spawn_blocking(move || store.forget_collected(&blobs)).await??;
        }
    }

    /// Indexes all suitable layers from their blobs, so that other nodes can start from this one.
    pub(crate) async fn index_fully(&self, reference: &ImageRef) -> Result<(), RuntimeError> {
        let image = self.node.source.resolve(reference).await?;
        self.verify_reused_layers(&image).await;
        self.import_blobs(self.layers_to_index(&image).await).await
    }

    /// Adds the missing content of an image's indexed layers from their blobs.
    pub(crate) async fn complete(&self, reference: &ImageRef) -> Result<(), RuntimeError> {
        let image = self.node.source.resolve(reference).await?;
        self.import_blobs(self.layers_to_index(&image).await).await
    }

    /// Indexes a layer while the rest of its image is downloaded. The runtime imports each layer only once.
    async fn index_early(self: Arc<Self>, layer: Layer) {
        let layers = self.layers_to_index(&image_of(vec![layer])).await;
        let Ok(_permit) = self.early_permits.try_acquire() else { return };
        self.fresh.insert(&layers);
        if let Err(error) = self.import_blobs(layers).await {
            debug!(blob = %layer.blob, %error, "cannot index a layer during its pull");
        }
    }

    async fn layers_to_index(&self, image: &Image) -> Vec<Layer> {
        // Uncompressed layers are mostly checkpoints, which are short-lived and have few files in common.
        let is_suitable =
            |layer: &Layer| layer.compression != Compression::None && layer.blob_bytes >= INDEXED_BYTES_MIN;
        let layers: Vec<Layer> = image.layers.iter().copied().filter(is_suitable).collect();
        if layers.is_empty() || !self.is_enabled {
            return Vec::new();
        }
        let Some(indexed) = self.node.runtime.indexed_layers() else { return Vec::new() };
        indexed.importable_layers(&image_of(layers)).await.unwrap_or_default()
    }

    /// Returns whether a sandbox with these layers can start without a fetch.
    pub(crate) async fn can_mount(&self, layers: Vec<Layer>) -> bool {
        self.node.runtime.missing_blobs(&image_of(layers)).await.is_ok_and(|missing| missing.is_empty())
    }

    async fn make_mountable(&self, layer: Layer) -> Result<(), RuntimeError> {
        let _guard = self.locks.lock(layer.blob).await;
        if self.can_mount(vec![layer]).await {
            return Ok(());
        }
        let Some(prefetch) = self.fetch_part(layer, LayerPart::Index).await else {
            return self.import_blob(layer).await;
        };
        if !prefetch.is_empty() {
            self.fetch_part(layer, LayerPart::Objects(prefetch)).await;
        }
        Ok(())
    }

    async fn import_blobs(&self, layers: Vec<Layer>) -> Result<(), RuntimeError> {
        // One unavailable blob must not cancel the others.
        let imports = stream::iter(layers).map(|layer| self.import_blob(layer));
        imports.buffer_unordered(MAX_PARALLEL_LAYERS).collect::<Vec<_>>().await.into_iter().collect()
    }

    async fn import_blob(&self, layer: Layer) -> Result<(), RuntimeError> {
        let import = || async {
            let blob = self.node.source.open(&layer.blob).await?;
            let _permit = self.blob_permits.acquire().await;
            self.import_part(layer, LayerPart::Blob, blob).await.map(drop)
        };
        match import().await {
            Err(error @ RuntimeError::DiskFull(_)) => Err(error),
            Err(_) if self.node.store.remove_if_corrupt(layer.blob).await => import().await,
            result => result,
        }
    }

    async fn import_part(
        &self,
        layer: Layer,
        part: LayerPart,
        file: File,
    ) -> Result<Vec<ObjectId>, RuntimeError> {
        let indexed = self.node.runtime.indexed_layers().ok_or(Unsupported::IndexedLayers)?;
        indexed.import_part(layer, part, file).await
    }

    /// Imports a part from another node. Returns the objects to prefetch, or `None` if no node delivered it.
    async fn fetch_part(&self, layer: Layer, part: LayerPart) -> Option<Vec<ObjectId>> {
        let mut failed = Vec::new();
        while failed.len() < MAX_SOURCES {
            let offer = self.node.peers.find_part(layer, &part, &failed).await?;
            let peer = offer.peer;
            let import = async {
                let file = self.download(offer).await?;
                anyhow::Ok(self.import_part(layer, part.clone(), file).await?)
            };
            match import.await {
                Ok(prefetch) => return Some(prefetch),
                Err(error) => warn!(%peer, blob = %layer.blob, %error, "cannot fetch a part of a layer"),
            }
            failed.push(peer);
        }
        None
    }

    /// The runtime verifies the file, which also detects an interrupted transfer.
    async fn download(&self, offer: Offer) -> anyhow::Result<File> {
        let mut content = offer.accept(0).await?.take(BLOB_BYTES_MAX);
        let (file, mut meter) = self.node.store.temporary_file()?;
        let mut file = tokio::fs::File::from_std(file);
        let mut chunk = vec![0; CHUNK_BYTES];
        loop {
            let read = tokio::time::timeout(STALL_TIMEOUT, content.read(&mut chunk));
            match read.await.context("the transfer stalled")?? {
                0 => break,
                count => {
                    meter.charge(count as u64)?;
                    file.write_all(&chunk[..count]).await?;
                }
            }
        }
        ensure!(content.limit() > 0, "the part is larger than {BLOB_BYTES_MAX} bytes");
        file.flush().await?;
        Ok(file.into_std().await)
    }

    /// Returns the region's nodes that are not cordoned.
    fn schedulable_nodes(&self, region: &RegionName) -> Vec<NodeId> {
        self.node.cluster.read(|state| {
            let nodes = state.nodes.iter().filter(|(_, node)| node.region == *region && !node.cordoned);
            nodes.map(|(node_id, _)| *node_id).collect()
        })
    }
}

#[async_trait]
impl LayerIndexer for LayerCache {
    async fn index(&self, image: &Image) -> Result<(), RuntimeError> {
        let layers = stream::iter(self.layers_to_index(image).await);
        layers
            .map(|layer| self.make_mountable(layer))
            .buffer_unordered(MAX_PARALLEL_LAYERS)
            .try_collect()
            .await
    }

    fn layer_pulled(self: Arc<Self>, layer: Layer) {
        self.spawn(Box::pin(self.clone().index_early(layer)));
    }
}

fn image_of(layers: Vec<Layer>) -> Image {
    Image { layers, ..Image::named("") }
}
