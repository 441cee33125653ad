//! The region's S3-compatible bucket, which stores disk replicas in addition to those on nodes. Regions and
//! clusters can share a bucket.
//!
//! Objects are stored under `<prefix>/<cluster>/<region>-<bootstrap node>/`:
//!
//! - `blobs/sha256/<hex>`: image blobs. A manifest is written only after all blobs it references.
//! - `uploads/<hex>`: manifests of uploads in progress.
//! - `restore-points.json`: the newest image of each sandbox, for a restore of the region.
//!
//! A cluster restored from a backup has a different bootstrap node, so it never deletes objects that the
//! original cluster needs.

mod files;
mod index;
mod sweep;
mod upload;

use std::collections::BTreeMap;
use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_trait::async_trait;
use atoll_common::config::{BucketConfig, Config};
use atoll_consensus::state::cluster::ClusterState;
use atoll_images::store::{NameRecord, PeerBlob, Peers, StoreError};
use atoll_runtime::Digest;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use object_store::aws::{AmazonS3, AmazonS3Builder, AwsCredential};
use object_store::path::Path;
use object_store::{
    BackoffConfig, ClientOptions, GetOptions, GetRange, ObjectStore, ObjectStoreExt, RetryConfig,
    StaticCredentialProvider, WriteMultipart,
};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::io::AsyncReadExt;
use tokio::time::Instant;
use tokio_util::io::StreamReader;
use tracing::{info, warn};

use crate::blobs::PeerStores;

pub use sweep::Sweep;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum time without receiving a response byte, including the time to upload a part.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const MAX_RETRIES: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// Time-to-first-byte limit for a blob download.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long blob lookups skip the bucket after a failure.
const FAILURE_BACKOFF: Duration = Duration::from_secs(10);
/// The multipart threshold and the minimum part size.
const PART_BYTES: usize = 8 << 20;
/// S3's limit per object.
const MAX_PARTS: u64 = 10_000;
/// Concurrent part uploads per blob. Each buffers [`PART_BYTES`] in memory.
const MAX_CONCURRENT_PARTS: usize = 3;
const CHECK_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ERROR_CHARS: usize = 600;

#[derive(Debug, Error)]
pub enum BucketError {
    #[error("the bucket does not respond: {0}")]
    Unreachable(String),
    #[error("the bucket refuses this key: {0}")]
    Refused(String),
    #[error("there is no bucket of this name")]
    NoBucket,
    #[error("the bucket does not have it: {0}")]
    Missing(String),
    /// The data cannot be read locally, or a concurrent operation interfered with the upload.
    #[error("{0}")]
    Transient(String),
}

impl From<object_store::Error> for BucketError {
    fn from(error: object_store::Error) -> BucketError {
        // Some services include entire documents in their errors.
        let text: Vec<String> = error.to_string().split_whitespace().map(str::to_owned).collect();
        let text: String = text.join(" ").chars().take(MAX_ERROR_CHARS).collect();
        match error {
            object_store::Error::NotFound { .. } if text.contains("NoSuchBucket") => BucketError::NoBucket,
            object_store::Error::NotFound { .. } => BucketError::Missing(text),
            object_store::Error::PermissionDenied { .. } | object_store::Error::Unauthenticated { .. } => {
                BucketError::Refused(text)
            }
            _ => BucketError::Unreachable(text),
        }
    }
}

/// Client for the bucket. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Bucket(Arc<Inner>);

#[derive(Debug)]
struct Inner {
    service: AmazonS3,
    /// The configuration of `service`.
    builder: AmazonS3Builder,
    root: Path,
    /// When the last request failed, if the bucket is unreachable or denies access.
    failed_at: Mutex<Option<Instant>>,
    /// Striped locks that keep this node from uploading the same blob twice. See [`Bucket::upload_image`].
    upload_locks: [tokio::sync::Mutex<()>; 16],
}

impl Bucket {
    /// Opens the region's bucket, or returns `None` if none is configured. `cluster` must already contain the
    /// cluster identity and this node's region.
    pub fn for_region(config: &Config, cluster: &ClusterState) -> Result<Option<Bucket>> {
        let Some(bucket) = &config.bucket else { return Ok(None) };
        let identity = cluster.identity.as_ref().context("the cluster is not known yet")?;
        let region = cluster.regions.get(&config.region).context("this node's region is not known yet")?;
        let dir = format!("{}/{}-{}", identity.cluster_id, config.region, region.bootstrap_node);
        Ok(Some(Bucket::open(bucket, &dir)?))
    }

    /// Creates the client without connecting.
    pub fn open(config: &BucketConfig, dir: &str) -> Result<Bucket> {
        let file = &config.secret_key_file;
        let secret = std::fs::read_to_string(file)
            .with_context(|| format!("read the bucket's key in {}", file.display()))?;
        let secret_key = secret.trim().to_owned();
        ensure!(!secret_key.is_empty(), "the bucket's key in {} is empty", file.display());
        Bucket::with_secret_key(config, secret_key, dir)
    }

    /// Like [`Bucket::open`], but ignores the configuration's key file.
    pub fn with_secret_key(config: &BucketConfig, secret_key: String, dir: &str) -> Result<Bucket> {
        let path_style = config.path_style.unwrap_or(config.endpoint.is_some());
        // Always pass credentials explicitly. Otherwise the library would query the instance metadata
        // service.
        let credential = AwsCredential { key_id: config.access_key_id.clone(), secret_key, token: None };
        let builder = AmazonS3Builder::new()
            .with_credentials(Arc::new(StaticCredentialProvider::new(credential)))
            .with_bucket_name(&config.name)
            .with_region(&config.region)
            .with_virtual_hosted_style_request(!path_style)
            .with_disable_bulk_delete(config.disable_bulk_delete)
            .with_client_options(client_options().with_allow_http(
                config.endpoint.as_ref().is_some_and(|endpoint| endpoint.starts_with("http://")),
            ))
            .with_retry(RetryConfig {
                backoff: BackoffConfig::default(),
                max_retries: MAX_RETRIES,
                retry_timeout: RETRY_TIMEOUT,
            });
        let builder = match endpoint(config, path_style) {
            Some(endpoint) => builder.with_endpoint(endpoint),
            None => builder,
        };
        let parts = config.prefix.split('/').chain(dir.split('/')).filter(|part| !part.is_empty());
        Bucket::build(builder, parts.collect())
    }

    fn build(builder: AmazonS3Builder, root: Path) -> Result<Bucket> {
        Ok(Bucket(Arc::new(Inner {
            service: builder.clone().build().context("set up the client of the bucket")?,
            builder,
            root,
            failed_at: Mutex::default(),
            upload_locks: Default::default(),
        })))
    }

    /// Verifies access by writing, reading, listing and deleting a test object.
    pub async fn check(&self) -> Result<(), BucketError> {
        let path = self.0.root.clone().join("check");
        let checked = async {
            self.0.service.put(&path, Bytes::from_static(b"atoll doctor").into()).await?;
            self.0.service.get(&path).await?.bytes().await?;
            self.0.service.list(Some(&self.0.root)).try_next().await?;
            self.0.service.delete(&path).await?;
            Ok::<_, object_store::Error>(())
        };
        match tokio::time::timeout(CHECK_TIMEOUT, checked).await {
            Ok(checked) => Ok(checked?),
            Err(_) => Err(BucketError::Unreachable(format!("no response within {CHECK_TIMEOUT:?}"))),
        }
    }

    /// Returns whether the bucket was available at the last request.
    pub fn is_up(&self) -> bool {
        self.failed_at().is_none()
    }

    fn blob_path(&self, digest: &Digest) -> Path {
        self.0.root.clone().join("blobs").join("sha256").join(digest.hex())
    }

    fn upload_path(&self, digest: &Digest) -> Path {
        self.0.root.clone().join("uploads").join(digest.hex())
    }

    fn failed_at(&self) -> Option<Instant> {
        *self.0.failed_at.lock()
    }

    /// Updates the bucket's health from the result of a request.
    fn track_health<T>(&self, result: Result<T, BucketError>) -> Result<T, BucketError> {
        let is_down = matches!(
            result,
            Err(BucketError::Unreachable(_) | BucketError::Refused(_) | BucketError::NoBucket)
        );
        let mut failed_at = self.0.failed_at.lock();
        *failed_at = is_down.then(Instant::now);
        result
    }

    /// Returns whether the bucket has a blob or manifest.
    pub async fn has(&self, digest: &Digest) -> Result<bool, BucketError> {
        match self.track_health(self.0.service.head(&self.blob_path(digest)).await.map_err(BucketError::from))
        {
            Ok(_) => Ok(true),
            Err(BucketError::Missing(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }

    async fn get_small(&self, path: &Path) -> Result<Bytes, BucketError> {
        let read = async { self.0.service.get(path).await?.bytes().await };
        self.track_health(read.await.map_err(BucketError::from))
    }

    async fn put_small(&self, path: &Path, bytes: Bytes) -> Result<(), BucketError> {
        self.track_health(self.0.service.put(path, bytes.into()).await.map(drop).map_err(BucketError::from))
    }

    async fn delete(&self, path: &Path) -> Result<(), BucketError> {
        match self.track_health(self.0.service.delete(path).await.map_err(BucketError::from)) {
            Err(BucketError::Missing(_)) => Ok(()),
            deleted => deleted,
        }
    }

    /// Uploads a blob atomically. The service must clean up any incomplete multipart upload that is left
    /// behind.
    async fn put(&self, digest: &Digest, file: File, bytes: u64) -> Result<(), BucketError> {
        self.put_at(self.blob_path(digest), file, bytes).await
    }

    async fn put_at(&self, path: Path, file: File, bytes: u64) -> Result<(), BucketError> {
        let mut file = tokio::fs::File::from_std(file);
        let unreadable =
            |error: std::io::Error| BucketError::Transient(format!("read the data for {path}: {error}"));
        if bytes <= PART_BYTES as u64 {
            let mut content = Vec::with_capacity(bytes as usize);
            file.read_to_end(&mut content).await.map_err(unreadable)?;
            return self.put_small(&path, content.into()).await;
        }
        let upload =
            self.track_health(self.0.service.put_multipart(&path).await.map_err(BucketError::from))?;
        let part_bytes = PART_BYTES.max(bytes.div_ceil(MAX_PARTS) as usize);
        let mut parts = WriteMultipart::new_with_chunk_size(upload, part_bytes);
        let sent = async {
            loop {
                parts.wait_for_capacity(MAX_CONCURRENT_PARTS).await?;
                let mut part = Vec::with_capacity(PART_BYTES);
                (&mut file).take(PART_BYTES as u64).read_to_end(&mut part).await.map_err(unreadable)?;
                if part.is_empty() {
                    return Ok(());
                }
                parts.put(part.into());
            }
        };
        match sent.await {
            Ok(()) => self.track_health(parts.finish().await.map(drop).map_err(BucketError::from)),
            Err(error) => {
                let _ = parts.abort().await;
                self.track_health(Err(error))
            }
        }
    }

    /// Opens a blob for reading. The content is not verified here.
    async fn get(&self, digest: &Digest, from: u64) -> Result<PeerBlob, BucketError> {
        let path = self.blob_path(digest);
        let opened = async {
            let bytes = self.0.service.head(&path).await?.size;
            let from = if from < bytes { from } else { 0 };
            let range = (from > 0).then_some(GetRange::Offset(from));
            let object =
                self.0.service.get_opts(&path, GetOptions { range, ..GetOptions::default() }).await?;
            let content = StreamReader::new(object.into_stream().map_err(std::io::Error::other));
            Ok::<_, object_store::Error>(PeerBlob { bytes, from, content: Box::new(content) })
        };
        let opened = match tokio::time::timeout(RESPONSE_TIMEOUT, opened).await {
            Ok(opened) => opened.map_err(BucketError::from),
            Err(_) => Err(BucketError::Unreachable(format!("no response within {RESPONSE_TIMEOUT:?}"))),
        };
        self.track_health(opened)
    }

    /// Lists all blobs by digest.
    async fn blobs(&self) -> Result<BTreeMap<Digest, Path>, BucketError> {
        let dir = self.0.root.clone().join("blobs");
        let listed = self.0.service.list(Some(&dir)).try_filter_map(|object| async move {
            let digest = object.location.filename().and_then(|hex| format!("sha256:{hex}").parse().ok());
            Ok(digest.map(|digest| (digest, object.location)))
        });
        self.track_health(listed.try_collect().await.map_err(BucketError::from))
    }

    async fn delete_blobs(&self, paths: Vec<Path>) -> Result<(), BucketError> {
        let paths = futures_util::stream::iter(paths.into_iter().map(Ok)).boxed();
        let deleted = self.0.service.delete_stream(paths).try_for_each(|_| async { Ok(()) });
        self.track_health(deleted.await.map_err(BucketError::from))
    }
}

fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(CONNECT_TIMEOUT)
        // An overall timeout would apply to the transfer of an entire blob.
        .with_timeout_disabled()
        .with_read_timeout(READ_TIMEOUT)
}

/// Returns the endpoint as `object_store` expects it. For virtual-hosted style, the host includes the bucket
/// name.
fn endpoint(config: &BucketConfig, path_style: bool) -> Option<String> {
    let endpoint = config.endpoint.as_ref()?;
    match endpoint.split_once("://") {
        Some((scheme, host)) if !path_style => Some(format!("{scheme}://{}.{host}", config.name)),
        _ => Some(endpoint.clone()),
    }
}

/// Sources for blobs that are not stored locally: other nodes first, then the bucket.
pub struct RemoteSources {
    pub nodes: PeerStores,
    pub bucket: Option<Bucket>,
}

#[async_trait]
impl Peers for RemoteSources {
    async fn blob(&self, digest: &Digest, from: u64) -> Option<PeerBlob> {
        Peers::blob(&self.nodes, digest, from).await
    }

    async fn bucket_blob(&self, digest: &Digest, from: u64) -> Result<Option<PeerBlob>, StoreError> {
        let Some(bucket) = &self.bucket else { return self.nodes.bucket_blob(digest, from).await };
        if bucket.failed_at().is_some_and(|since| since.elapsed() < FAILURE_BACKOFF) {
            return Err(StoreError::Unreachable(format!(
                "no node has {digest}, and the bucket does not respond"
            )));
        }
        match bucket.get(digest, from).await {
            Ok(object) => {
                info!(%digest, bytes = object.bytes, "no node has the blob; fetching it from the bucket");
                Ok(Some(object))
            }
            Err(BucketError::Missing(_)) => self.nodes.bucket_blob(digest, from).await,
            Err(error) => {
                // Only log the cause. Users see the returned error, and the service's message may identify
                // the access key.
                warn!(%digest, %error, "no node has the blob, and fetching it from the bucket failed");
                let message = format!("no node has {digest}, and fetching it from the bucket failed");
                Err(StoreError::Unreachable(message))
            }
        }
    }

    async fn served_by(&self, host: &str, blobs: &[Digest]) -> Vec<Digest> {
        self.nodes.served_by(host, blobs).await
    }

    async fn name(&self, name: &str) -> Option<NameRecord> {
        self.nodes.name(name).await
    }
}

#[cfg(test)]
mod tests;
