//! The store handle. Locates an image's blobs and deduplicates concurrent fetches.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use atoll_runtime::{CommittedImage, Digest, Image, Layer, LayerTar, RuntimeError};
use futures_util::StreamExt;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::sync::Semaphore;

use super::access::{Credentials, Identity, KnownCredentials, Registries};
use super::blobs::{BlobWriter, Blobs};
use super::fetch_locks::FetchLocks;
use super::in_use::InUseSet;
use super::layout::{Layout, read_small};
use super::manifest::{self, Manifest, ManifestOrIndex};
use super::names::{NameRecord, Names, Origin};
use super::reference::{Reference, Version};
use super::registry::{RegistryClient, RemoteRepository};
use super::unnamed::UnnamedImages;
use super::{BLOB_BYTES_MAX, CONFIG_BYTES_MAX, MANIFEST_BYTES_MAX, StoreError};
use crate::source::ImageSource;

/// Maximum concurrent downloads across all images.
const DOWNLOADS_MAX: usize = 6;
/// Concurrent downloads per image.
pub(super) const MAX_PARALLEL_LAYERS: usize = 3;
/// Maximum number of entries in each table of blob sources.
const MAX_TRACKED_BLOBS: usize = 20_000;
/// Must exceed the timeout after which the [`Peers`] implementation tries the next node.
const PEER_READ_TIMEOUT: Duration = Duration::from_secs(60);
/// A node deletes a corrupt blob after sending it, so each retry reaches a different replica.
const MAX_CORRUPT_RETRIES: u32 = 3;
/// How long a fetch retries [`Peers::backup_blob`]. Shorter than the timeout for fetching a sandbox's image.
const BACKUP_TIMEOUT: Duration = Duration::from_secs(600);
const BACKUP_RETRY_DELAY: Duration = Duration::from_secs(3);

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

/// The other nodes' stores.
#[async_trait]
pub trait Peers: Send + Sync + 'static {
    /// Fetches a blob or manifest from any node that has it, from byte `from` on. Its content is not verified yet.
    async fn blob(&self, digest: &Digest, from: u64) -> Option<PeerBlob>;
    /// Like [`Peers::blob`], but reads from backup storage. Used for blobs that have no registry and that no
    /// node delivered completely. Returns `Unreachable` if a retry may succeed.
    async fn backup_blob(&self, _digest: &Digest, _from: u64) -> Result<Option<PeerBlob>, StoreError> {
        Ok(None)
    }
    /// Returns the latest record of a name, which may be a tombstone.
    async fn name(&self, name: &str) -> Option<NameRecord>;
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum BlobSource {
    Nodes,
    /// See [`Peers::backup_blob`].
    Backup,
}

/// A blob streamed from another node.
pub struct PeerBlob {
    /// Length of the whole blob.
    pub bytes: u64,
    /// Where `content` begins: at the requested byte, or at 0 if the blob is shorter than that.
    pub from: u64,
    pub content: Box<dyn AsyncRead + Send + Unpin>,
}

/// Download progress callback. Receives a blob's digest, the bytes written so far and the total length.
#[derive(Clone, Default)]
pub struct Progress(Option<Arc<ProgressFn>>);

type ProgressFn = dyn Fn(&Digest, u64, u64) + Send + Sync;

impl Progress {
    pub fn new(callback: impl Fn(&Digest, u64, u64) + Send + Sync + 'static) -> Progress {
        Progress(Some(Arc::new(callback)))
    }

    pub fn report(&self, digest: &Digest, written: u64, bytes: u64) {
        if let Some(callback) = &self.0 {
            callback(digest, written, bytes);
        }
    }
}

impl fmt::Debug for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Progress")
    }
}

/// An image whose blobs are all in this store.
#[derive(Debug, Clone)]
pub struct PulledImage {
    /// A digest reference, which stays valid if the tag moves. Snapshots should store this name.
    pub pinned: String,
    /// Digest of the manifest for this platform.
    pub digest: Digest,
    pub image: Image,
    /// Total size of its layers, as stored.
    pub bytes: u64,
}

/// A handle that is cheap to clone.
#[derive(Debug, Clone)]
pub struct Store(Arc<Inner>);

struct Inner {
    blobs: Blobs,
    names: Names,
    unnamed: UnnamedImages,
    uses: InUseSet,
    seeds: Vec<Layout>,
    registry: RegistryClient,
    peers: OnceLock<Arc<dyn Peers>>,
    /// Weak, because the indexer reads from this store.
    indexer: OnceLock<Weak<dyn LayerIndexer>>,
    fetch_locks: FetchLocks,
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
        Ok(Store(Arc::new(Inner {
            blobs: Blobs::open(&config.dir)?,
            names: Names::open(&config.dir)?,
            unnamed: UnnamedImages::default(),
            uses: InUseSet::default(),
            seeds: config.seeds.iter().map(|dir| Layout::new(dir)).collect(),
            registry: RegistryClient::new(Arc::new(config.registries))?,
            peers: OnceLock::new(),
            indexer: OnceLock::new(),
            fetch_locks: FetchLocks::default(),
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

    /// Opens a blob or manifest, fetching it from another node if needed. Registries and backup storage are
    /// not queried.
    pub async fn fetch_by_digest(&self, digest: Digest) -> Result<(File, u64), StoreError> {
        self.fetch_from(&[BlobSource::Nodes], digest, None, None, &Progress::default()).await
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

    pub(super) fn unnamed(&self) -> &UnnamedImages {
        &self.0.unnamed
    }

    pub(super) fn uses(&self) -> &InUseSet {
        &self.0.uses
    }

    pub(super) fn seeds(&self) -> &[Layout] {
        &self.0.seeds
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

    /// Creates a file without a name on the store's disk.
    pub fn temporary_file(&self) -> std::io::Result<File> {
        self.0.blobs.temporary_file()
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

    /// Resolves `reference`, which is a name or the `sha256:…` of a manifest. Layers are fetched lazily when
    /// opened. A locally known tag is not checked against the registry.
    pub async fn resolve(&self, reference: &str) -> Result<Image, StoreError> {
        // Knowing a digest implies access to the image, whereas a tag can be guessed.
        let identity = match reference.parse::<Reference>() {
            Ok(Reference { version: Version::Digest(_), .. }) => Identity::AnyKnown,
            Ok(_) | Err(_) => Identity::Specific(None),
        };
        let (name, remote) = self.read_reference(reference, identity)?;
        let top = match &name.version {
            Version::Digest(digest) => *digest,
            Version::Tag(_) => self.find_name(&name, remote.as_ref()).await?,
        };
        Ok(self.read_image(reference, top, remote.as_ref()).await?.2)
    }

    /// Tries [`Store::pull`] with each identity until the registry grants access. With no identities, uses
    /// the operator's credentials, if any.
    pub async fn pull_as_any(
        &self,
        reference: &str,
        identities: Vec<Credentials>,
        progress: Progress,
    ) -> Result<PulledImage, StoreError> {
        if identities.is_empty() {
            return self.pull(reference, None, progress).await;
        }
        let mut last_error = StoreError::Denied(format!("pulling {reference} is not allowed"));
        for identity in identities {
            match self.pull(reference, Some(identity), progress.clone()).await {
                Err(error @ StoreError::Denied(_)) => last_error = error,
                result => return result,
            }
        }
        Err(last_error)
    }

    /// Fetches a complete image. Every pull resolves the tag and checks the credentials with the registry, so
    /// a cached private image is never served to an unauthorized caller. Names imported on this node skip
    /// this check.
    pub async fn pull(
        &self,
        reference: &str,
        credentials: Option<Credentials>,
        progress: Progress,
    ) -> Result<PulledImage, StoreError> {
        let (name, remote) = self.read_reference(reference, Identity::Specific(credentials))?;
        let is_imported = |record: &NameRecord| record.origin == Origin::Given && !name.is_local();
        let imported = self.local_name(&name).filter(is_imported);
        let (remote, top) = match (&name.version, imported, remote) {
            (_, Some(imported), _) => (None, imported.digest),
            (Version::Digest(digest), None, None) => (None, *digest),
            (Version::Tag(_), None, None) => (None, self.find_name(&name, None).await?),
            (_, None, Some(remote)) => {
                let cached = self.proven_manifest(&name).await;
                let json = self.0.registry.manifest(&remote, &name.version, cached.as_deref()).await?;
                self.verify_possession(&name, &remote, &json, &progress).await?;
                let digest = self.put_bytes(&json).await?;
                (Some(remote), digest)
            }
        };
        let _in_use = self.mark_in_use(top);
        let (digest, manifest, image) = self.read_image(reference, top, remote.as_ref()).await?;
        self.fetch_layers(&manifest, remote.as_ref(), &progress).await?;
        if remote.is_some() && matches!(name.version, Version::Tag(_)) {
            self.set_name(&name, top, Origin::Fetched)?;
        }
        let pinned = name.pinned(digest);
        // Protects its blobs from collection until something else refers to them.
        self.set_name(&pinned, digest, if remote.is_some() { Origin::Fetched } else { Origin::Given })?;
        Ok(PulledImage {
            pinned: pinned.to_string(),
            digest,
            image,
            bytes: manifest.layers.iter().map(|layer| layer.size).sum(),
        })
    }

    /// Fetches a complete cluster-local image without naming it, so it is retained only while it is needed.
    pub async fn pull_unnamed(&self, name: &Reference, digest: Digest) -> Result<(), StoreError> {
        let _in_use = self.mark_in_use(digest);
        let (_, manifest, _) = self.read_image(&name.to_string(), digest, None).await?;
        self.unnamed().insert(&name.repository, digest);
        self.fetch_layers(&manifest, None, &Progress::default()).await
    }

    async fn fetch_layers(
        &self,
        manifest: &Manifest,
        remote: Option<&RemoteRepository>,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let layers = manifest.layers.clone().into_iter();
        let fetches =
            layers.map(|layer| self.fetch(layer.digest, Some(layer.size), remote.cloned(), progress));
        let mut fetches = futures_util::stream::iter(fetches).buffer_unordered(MAX_PARALLEL_LAYERS);
        while let Some(fetched) = fetches.next().await {
            fetched?;
        }
        Ok(())
    }

    /// Fetches a blob from any source. The registry is queried only if both `bytes` and `remote` are given.
    pub(super) async fn fetch(
        &self,
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<RemoteRepository>,
        progress: &Progress,
    ) -> Result<(File, u64), StoreError> {
        let sources: &[BlobSource] =
            if remote.is_some() { &[BlobSource::Nodes] } else { &[BlobSource::Nodes, BlobSource::Backup] };
        self.fetch_from(sources, digest, bytes, remote, progress).await
    }

    async fn fetch_from(
        &self,
        sources: &[BlobSource],
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<RemoteRepository>,
        progress: &Progress,
    ) -> Result<(File, u64), StoreError> {
        if let Some(local) = self.open_local(&digest) {
            return Ok(local);
        }
        let _guard = self.0.fetch_locks.lock(digest).await;
        let start = Instant::now();
        loop {
            if let Some(local) = self.open_local(&digest) {
                break Ok(local);
            }
            match self.fetch_locked(sources, digest, bytes, remote.clone(), progress).await {
                // Keep retrying: unless a lost node comes back, the backup is the only way to recover the
                // sandbox.
                Err(StoreError::Unreachable(reason))
                    if sources.contains(&BlobSource::Backup) && start.elapsed() < BACKUP_TIMEOUT =>
                {
                    tracing::warn!(%digest, reason, "waiting for the only copy");
                    tokio::time::sleep(BACKUP_RETRY_DELAY).await;
                }
                fetched => break fetched,
            }
        }
    }

    async fn fetch_locked(
        &self,
        sources: &[BlobSource],
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<RemoteRepository>,
        progress: &Progress,
    ) -> Result<(File, u64), StoreError> {
        let _permit = self.0.downloads.acquire().await;
        for source in sources {
            let mut fetched = self.fetch_from_peers(digest, *source, progress).await;
            for _ in 0..MAX_CORRUPT_RETRIES {
                if *source == BlobSource::Nodes && matches!(fetched, Err(StoreError::Invalid(_))) {
                    fetched = self.fetch_from_peers(digest, *source, progress).await;
                }
            }
            match fetched {
                Err(StoreError::Invalid(text)) if *source == BlobSource::Backup => {
                    return Err(StoreError::Invalid(format!(
                        "the only copy that is left is damaged: {text}"
                    )));
                }
                Err(error) if *source == BlobSource::Backup => return Err(error),
                Err(error) => tracing::info!(%digest, %error, "cannot fetch blob from peers"),
                Ok(()) => {}
            }
            if let Some(local) = self.open_local(&digest) {
                return Ok(local);
            }
        }
        let (Some(remote), Some(bytes)) = (remote, bytes) else {
            return Err(StoreError::NotFound(format!("no node has {digest}: pull or push the image again")));
        };
        self.download(&remote, digest, bytes, progress).await?;
        self.open_local(&digest).ok_or_else(|| StoreError::NotFound(format!("{digest} was removed at once")))
    }

    /// Downloads a blob even if it is stored locally. Skips the download if the host has already served the
    /// blob and confirms that this repository contains it.
    pub(super) async fn download_unless_proven(
        &self,
        remote: &RemoteRepository,
        digest: Digest,
        bytes: u64,
        already_served: bool,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let _guard = self.0.fetch_locks.lock(digest).await;
        if (already_served || self.0.has_served(remote, digest))
            && self.0.registry.has_blob(remote, &digest).await
        {
            return Ok(());
        }
        let _permit = self.0.downloads.acquire().await;
        self.download(remote, digest, bytes, progress).await
    }

    async fn download(
        &self,
        remote: &RemoteRepository,
        digest: Digest,
        bytes: u64,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        if bytes > BLOB_BYTES_MAX {
            return Err(StoreError::Invalid(format!("a layer is larger than {BLOB_BYTES_MAX} bytes")));
        }
        let mut writer = self.0.blobs.resume_writer(&digest, bytes).await?;
        // Partial data from another source may be wrong, and does not prove that this repository has the
        // blob.
        if self.0.take_partial_source(digest).as_ref() != Some(remote) {
            writer.restart().await?;
        }
        self.0.record_partial_source(remote, digest);
        self.0.registry.blob(remote, &digest, bytes, &mut writer, progress).await?;
        writer.finish(Some(&digest)).await?;
        self.0.take_partial_source(digest);
        self.0.record_served(remote, digest);
        Ok(())
    }

    /// Fetches a blob from peers or backup storage, resuming any partial download.
    async fn fetch_from_peers(
        &self,
        digest: Digest,
        source: BlobSource,
        progress: &Progress,
    ) -> Result<(), StoreError> {
        let Some(peers) = self.0.peers.get() else { return Ok(()) };
        let written = self.0.blobs.partial_bytes(&digest);
        let found = match source {
            BlobSource::Nodes => peers.blob(&digest, written).await,
            BlobSource::Backup => peers.backup_blob(&digest, written).await?,
        };
        let Some(PeerBlob { bytes, from, mut content }) = found else { return Ok(()) };
        if bytes > BLOB_BYTES_MAX {
            return Err(StoreError::Invalid(format!("{digest} is larger than {BLOB_BYTES_MAX} bytes")));
        }
        let mut writer = self.0.blobs.resume_writer(&digest, bytes).await?;
        self.0.take_partial_source(digest);
        if from != writer.written() {
            writer.restart().await?;
            if from != 0 {
                return Err(StoreError::Unreachable("another node resumed at the wrong offset".to_owned()));
            }
        }
        let mut chunk = vec![0; 128 * 1024];
        loop {
            let read = tokio::time::timeout(PEER_READ_TIMEOUT, content.read(&mut chunk)).await;
            let count = read.map_err(|_| StoreError::Unreachable("another node timed out".to_owned()))??;
            if count == 0 {
                break;
            }
            writer.write(&chunk[..count]).await?;
            progress.report(&digest, writer.written(), bytes);
        }
        if writer.written() < bytes {
            // Otherwise buffered bytes could reach the file after another task has resumed the download.
            writer.flush().await?;
            return Err(StoreError::Unreachable("another node was interrupted".to_owned()));
        }
        writer.finish(Some(&digest)).await.map(|_| ())
    }

    fn read_reference(
        &self,
        text: &str,
        identity: Identity,
    ) -> Result<(Reference, Option<RemoteRepository>), StoreError> {
        if let Ok(digest) = text.parse::<Digest>() {
            let reference = Reference {
                host: super::LOCAL_HOST.to_owned(),
                repository: "by-digest".to_owned(),
                version: Version::Digest(digest),
            };
            return Ok((reference, None));
        }
        let reference: Reference = text.parse()?;
        let remote = (!reference.is_local()).then(|| self.0.registry.remote(&reference, identity));
        Ok((reference, remote))
    }

    async fn find_name(
        &self,
        name: &Reference,
        remote: Option<&RemoteRepository>,
    ) -> Result<Digest, StoreError> {
        if let Some(record) = self.latest_name(name).await {
            return Ok(record.digest);
        }
        let Some(remote) = remote else {
            return Err(StoreError::NotFound(format!("no node knows the image {name}: push it first")));
        };
        let json = self.0.registry.manifest(remote, &name.version, None).await?;
        let digest = self.put_bytes(&json).await?;
        self.set_name(name, digest, Origin::Fetched)?;
        Ok(digest)
    }

    /// Returns the manifest for this platform with its digest, and the image.
    pub(super) async fn read_image(
        &self,
        reference: &str,
        top: Digest,
        remote: Option<&RemoteRepository>,
    ) -> Result<(Digest, Manifest, Image), StoreError> {
        let (digest, manifest) = match ManifestOrIndex::read(&self.manifest_json(top, remote).await?)? {
            ManifestOrIndex::Manifest(manifest) => (top, manifest),
            ManifestOrIndex::Index(index) => {
                let digest = index.for_host_platform()?.digest;
                match ManifestOrIndex::read(&self.manifest_json(digest, remote).await?)? {
                    ManifestOrIndex::Manifest(manifest) => (digest, manifest),
                    ManifestOrIndex::Index(_) => {
                        return Err(StoreError::Invalid(format!("{reference} is an index of indexes")));
                    }
                }
            }
        };
        if manifest.config.size > CONFIG_BYTES_MAX {
            return Err(StoreError::Invalid(format!("the configuration of {reference} is too large")));
        }
        let config = manifest.config.digest;
        let json = self.fetch_small(config, Some(manifest.config.size), remote, CONFIG_BYTES_MAX).await?;
        let image = manifest::image(reference, &manifest, &json)?;
        if let Some(remote) = remote {
            self.0.record_remotes(remote, &manifest);
        }
        Ok((digest, manifest, image))
    }

    async fn manifest_json(
        &self,
        digest: Digest,
        remote: Option<&RemoteRepository>,
    ) -> Result<Vec<u8>, StoreError> {
        // Registries do not serve manifests as blobs, so this asks only this machine and other nodes.
        match (self.fetch_small(digest, None, remote, MANIFEST_BYTES_MAX).await, remote) {
            (Err(StoreError::NotFound(_)), Some(remote)) => {
                let json = self.0.registry.manifest(remote, &Version::Digest(digest), None).await?;
                self.put_bytes(&json).await?;
                Ok(json)
            }
            (found, _) => found,
        }
    }

    async fn fetch_small(
        &self,
        digest: Digest,
        bytes: Option<u64>,
        remote: Option<&RemoteRepository>,
        bytes_max: u64,
    ) -> Result<Vec<u8>, StoreError> {
        let progress = Progress::default();
        let (file, _) = self.fetch(digest, bytes, remote.cloned(), &progress).await?;
        let read = read_small(file, &digest, bytes_max);
        if read.is_ok() || !self.remove_if_corrupt(digest).await {
            return read;
        }
        read_small(self.fetch(digest, bytes, remote.cloned(), &progress).await?.0, &digest, bytes_max)
    }
}

impl Inner {
    fn has_served(&self, remote: &RemoteRepository, digest: Digest) -> bool {
        self.served.lock().unwrap_or_else(PoisonError::into_inner).contains(&(remote.host.clone(), digest))
    }

    fn record_served(&self, remote: &RemoteRepository, digest: Digest) {
        let mut served = self.served.lock().unwrap_or_else(PoisonError::into_inner);
        if served.len() >= MAX_TRACKED_BLOBS {
            served.clear();
        }
        served.insert((remote.host.clone(), digest));
    }

    fn take_partial_source(&self, digest: Digest) -> Option<RemoteRepository> {
        self.partial_sources.lock().unwrap_or_else(PoisonError::into_inner).remove(&digest)
    }

    fn record_partial_source(&self, remote: &RemoteRepository, digest: Digest) {
        let mut partial_sources = self.partial_sources.lock().unwrap_or_else(PoisonError::into_inner);
        if partial_sources.len() >= MAX_TRACKED_BLOBS {
            partial_sources.clear();
        }
        partial_sources.insert(digest, remote.clone());
    }

    fn record_remotes(&self, remote: &RemoteRepository, manifest: &Manifest) {
        let mut blob_remotes = self.blob_remotes.lock().unwrap_or_else(PoisonError::into_inner);
        if blob_remotes.len() + manifest.layers.len() > MAX_TRACKED_BLOBS {
            blob_remotes.clear();
        }
        for layer in &manifest.layers {
            blob_remotes.insert(layer.digest, (remote.clone(), layer.size));
        }
    }

    fn remote_of(&self, digest: &Digest) -> Option<(RemoteRepository, u64)> {
        self.blob_remotes.lock().unwrap_or_else(PoisonError::into_inner).get(digest).cloned()
    }
}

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

    async fn read_layer(&self, layer: LayerTar) -> Result<BlobWriter, RuntimeError> {
        let mut writer = self.writer()?;
        writer.copy_from(layer).await?;
        Ok(writer)
    }

    async fn compact(&self, layers: &[Layer]) -> Result<Vec<Layer>, RuntimeError> {
        crate::history::compact(self, layers).await
    }

    fn retain(&self, image: &CommittedImage) -> Option<super::InUseGuard> {
        Some(self.mark_in_use(image.reference.parse::<Reference>().ok()?.digest()?))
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
        Ok(CommittedImage { reference: name.pinned(digest).to_string(), bytes })
    }

    async fn release(&self, image: &Image) {
        let digest = image.reference.parse::<Reference>().ok().and_then(|name| name.digest());
        let (store, Some(digest)) = (self.clone(), digest) else { return };
        let _ = tokio::task::spawn_blocking(move || store.retire(digest)).await;
    }
}
