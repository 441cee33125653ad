//! The store handle: its shared state, and access to local blobs.

mod fetch;
mod image_source;
mod patch_check;
pub(super) mod pull;

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use atoll_runtime::{AsyncKeyedMutex, Digest, Image, Layer, RuntimeError, SpaceMeter};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::access::{KnownCredentials, Registries};
use super::blobs::{BlobWriter, Blobs, Reserve};
use super::collected::Journal;
use super::in_use::InUseSet;
use super::layout::Layout;
use super::manifest::{Manifest, ManifestOrIndex};
use super::names::Names;
use super::peers::Peers;
use super::registry::{RegistryClient, RemoteRepository};
use super::unnamed::UnnamedImages;
use super::{BLOB_BYTES_MAX, StoreError};

/// Maximum concurrent downloads across all images.
const DOWNLOADS_MAX: usize = 6;
/// Concurrent downloads per image.
pub(super) const MAX_PARALLEL_LAYERS: usize = 3;
/// Maximum number of entries in each table of blob sources.
const MAX_TRACKED_BLOBS: usize = 20_000;

#[derive(Debug, Clone, Default)]
pub struct StoreConfig {
    /// Created if it does not exist.
    pub dir: PathBuf,
    /// OCI layouts, searched read-only.
    pub seeds: Vec<PathBuf>,
    pub registries: Registries,
}

/// Implements [`ImageSource::index`] for a store.
#[async_trait]
pub trait LayerIndexer: Send + Sync + 'static {
    async fn index(&self, image: &Image) -> Result<(), RuntimeError>;
    /// Announces a layer whose blob a pull has stored and verified. The pull may still fail. Must not block.
    fn layer_pulled(self: Arc<Self>, layer: Layer);
}

/// A handle that is cheap to clone.
#[derive(Debug, Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    blobs: Blobs,
    names: Names,
    journal: Journal,
    unnamed: UnnamedImages,
    uses: InUseSet,
    seeds: Vec<Layout>,
    registry: RegistryClient,
    peers: OnceLock<Arc<dyn Peers>>,
    /// Weak, because the indexer reads from this store.
    indexer: OnceLock<Weak<dyn LayerIndexer>>,
    fetch_locks: AsyncKeyedMutex<Digest>,
    blob_remotes: Mutex<HashMap<Digest, (RemoteRepository, u64)>>,
    /// Blobs that each registry host has recently served.
    served: Mutex<HashSet<(String, Digest)>>,
    /// Unfinished downloads whose bytes all came from one repository, with that repository.
    partial_sources: Mutex<HashMap<Digest, RemoteRepository>>,
    downloads: Semaphore,
}

impl fmt::Debug for Inner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Store").field("blobs", &self.blobs).finish_non_exhaustive()
    }
}

impl Store {
    /// Returns the policy that restricts which hosts this node may contact for images and other downloads.
    pub fn host_policy(&self) -> &super::HostPolicy {
        self.0.registry.host_policy()
    }

    /// Opens the store. Blocks briefly on disk I/O.
    pub fn open(config: StoreConfig) -> Result<Store, StoreError> {
        Store::open_with(config, Reserve::Keep)
    }

    /// Opens a store for a client's imports. Its machine runs no sandboxes, and so needs no disk reserve.
    pub fn open_scratch(config: StoreConfig) -> Result<Store, StoreError> {
        Store::open_with(config, Reserve::Ignore)
    }

    fn open_with(config: StoreConfig, reserve: Reserve) -> Result<Store, StoreError> {
        let (blobs, names) = (Blobs::open(&config.dir, reserve)?, Names::open(&config.dir)?);
        // The directories may be new, and a killed process may have left entries that it had not synced.
        for dir in blobs.dir().ancestors().take(3).chain([names.dir()]) {
            File::open(dir)?.sync_all()?;
        }
        // The parent may belong to another user.
        if let Ok(parent) = File::open(config.dir.join("..")) {
            parent.sync_all()?;
        }
        Ok(Store(Arc::new(Inner {
            blobs,
            names,
            journal: Journal::open(&config.dir)?,
            unnamed: UnnamedImages::default(),
            uses: InUseSet::default(),
            seeds: config.seeds.iter().map(|dir| Layout::new(dir)).collect(),
            registry: RegistryClient::new(Arc::new(config.registries))?,
            peers: OnceLock::new(),
            indexer: OnceLock::new(),
            fetch_locks: AsyncKeyedMutex::default(),
            blob_remotes: Mutex::default(),
            served: Mutex::default(),
            partial_sources: Mutex::default(),
            downloads: Semaphore::new(DOWNLOADS_MAX),
        })))
    }

    /// Enables lookups on other nodes. Only the first call has an effect.
    pub fn set_peers(&self, peers: Arc<dyn Peers>) {
        let _ = self.0.peers.set(peers);
    }

    /// Enables indexed layers. Only the first call has an effect.
    pub fn set_indexer(&self, indexer: Weak<dyn LayerIndexer>) {
        let _ = self.0.indexer.set(indexer);
    }

    pub(super) fn indexer(&self) -> Option<Arc<dyn LayerIndexer>> {
        self.0.indexer.get().and_then(Weak::upgrade)
    }

    pub(super) fn peers(&self) -> Option<&Arc<dyn Peers>> {
        self.0.peers.get()
    }

    /// Free space for unprivileged users on the disk with the blobs.
    pub fn free_bytes(&self) -> Result<u64, StoreError> {
        let stat = rustix::fs::statvfs(self.0.blobs.dir()).map_err(std::io::Error::from)?;
        Ok(stat.f_bavail * stat.f_frsize)
    }

    /// Adds credentials to try for images that are requested by digest. Only the first call has an effect.
    pub fn set_known_credentials(&self, known: Arc<dyn KnownCredentials>) {
        self.0.registry.set_known_credentials(known);
    }

    pub(super) fn registry(&self) -> &RegistryClient {
        &self.0.registry
    }

    pub(super) fn blobs(&self) -> &Blobs {
        &self.0.blobs
    }

    pub(super) fn names(&self) -> &Names {
        &self.0.names
    }

    pub(super) fn journal(&self) -> &Journal {
        &self.0.journal
    }

    pub(super) fn unnamed(&self) -> &UnnamedImages {
        &self.0.unnamed
    }

    pub(super) fn uses(&self) -> &InUseSet {
        &self.0.uses
    }

    pub(super) fn seeds(&self) -> &[Layout] {
        &self.0.seeds
    }

    /// Returns those of `blobs` that the registry `host` has recently served to this node.
    pub fn recently_served(&self, host: &str, blobs: &[Digest]) -> Vec<Digest> {
        let served = self.0.served.lock();
        blobs.iter().copied().filter(|blob| served.contains(&(host.to_owned(), *blob))).collect()
    }

    /// Opens a blob or manifest that is on this machine, and returns its length.
    pub fn open_local(&self, digest: &Digest) -> Option<(File, u64)> {
        let stored = self.0.blobs.open_blob(digest);
        stored.or_else(|| self.0.seeds.iter().find_map(|seed| seed.open_blob(digest)))
    }

    /// Begins a new blob, which is stored once it is finished.
    pub fn writer(&self) -> Result<BlobWriter, StoreError> {
        Ok(self.0.blobs.writer(BLOB_BYTES_MAX)?)
    }

    /// Creates a file without a name on the store's disk, and the meter to which its writes must be charged.
    pub fn temporary_file(&self) -> std::io::Result<(File, SpaceMeter)> {
        Ok((self.0.blobs.temporary_file()?, SpaceMeter::new(self.0.blobs.dir())))
    }

    pub async fn put_bytes(&self, bytes: &[u8]) -> Result<Digest, StoreError> {
        let mut writer = self.writer()?;
        writer.write(bytes).await?;
        Ok(writer.finish(None).await?.0)
    }

    /// Stores a manifest or index. Everything it references must be stored locally.
    pub async fn put_manifest(&self, json: &[u8]) -> Result<(Digest, ManifestOrIndex), StoreError> {
        let parsed = ManifestOrIndex::read(json)?;
        if let Some(missing) = parsed.references().iter().find(|digest| self.open_local(digest).is_none()) {
            return Err(StoreError::NotFound(format!(
                "the manifest references {missing}, which was not pushed"
            )));
        }
        Ok((self.put_bytes(json).await?, parsed))
    }
}

impl Inner {
    fn has_served(&self, remote: &RemoteRepository, digest: Digest) -> bool {
        self.served.lock().contains(&(remote.host.clone(), digest))
    }

    fn record_served(&self, remote: &RemoteRepository, digest: Digest) {
        let mut served = self.served.lock();
        if served.len() >= MAX_TRACKED_BLOBS {
            served.clear();
        }
        served.insert((remote.host.clone(), digest));
    }

    fn take_partial_source(&self, digest: Digest) -> Option<RemoteRepository> {
        self.partial_sources.lock().remove(&digest)
    }

    fn record_partial_source(&self, remote: &RemoteRepository, digest: Digest) {
        let mut partial_sources = self.partial_sources.lock();
        if partial_sources.len() >= MAX_TRACKED_BLOBS {
            partial_sources.clear();
        }
        partial_sources.insert(digest, remote.clone());
    }

    fn record_remotes(&self, remote: &RemoteRepository, manifest: &Manifest) {
        let mut blob_remotes = self.blob_remotes.lock();
        if blob_remotes.len() + manifest.layers.len() > MAX_TRACKED_BLOBS {
            blob_remotes.clear();
        }
        for layer in &manifest.layers {
            blob_remotes.insert(layer.digest, (remote.clone(), layer.size));
        }
    }

    fn remote_of(&self, digest: &Digest) -> Option<(RemoteRepository, u64)> {
        self.blob_remotes.lock().get(digest).cloned()
    }
}
