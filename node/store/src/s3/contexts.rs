//! Build contexts in the node's store: named tars that any node can find, and that expire when they are not used.

use std::fmt;
use std::fs::File;
use std::io::{self, BufReader, Read};
use std::str::FromStr;
use std::time::{Duration, SystemTime};

use atoll_api::ids::OrganizationId;
use atoll_images::store::{Artifact, BlobWriter, Reference, Store, StoreError};
use atoll_runtime::Digest;
use atoll_runtime::layer_tar::{EntryPath, Kind, LayerError, TarReader};
use futures_util::future::BoxFuture;
use tokio_util::sync::CancellationToken;

use super::operation::{FILE, Key};

/// Maximum size of a tar.
pub(super) const MAX_CONTEXT_BYTES: u64 = 16 << 30;
/// A context that is not used for this long is deleted.
const CONTEXT_TTL: Duration = Duration::from_secs(14 * 24 * 3600);
/// A context held only by other nodes is reported as missing this long before it expires. A remote lookup
/// does not refresh its TTL, but the client would rely on it being there.
const REMOTE_EXPIRY_MARGIN: Duration = Duration::from_secs(24 * 3600);
/// Read limit for a Dockerfile. A lower limit is enforced separately.
const MAX_TEXT_BYTES: u64 = 1 << 20;
const EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// This host cannot exist on the internet, and no image can be pushed under it.
const HOST: &str = "contexts.atoll.internal";
const MEDIA_TYPE: &str = "application/x-tar";

/// The hash that the SDK uses to identify a build context. It is not verified against the content.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContextHash(String);

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a context hash must be 32 to 64 digits of 0-9a-f")]
pub struct ParseContextHashError;

impl FromStr for ContextHash {
    type Err = ParseContextHashError;

    fn from_str(text: &str) -> Result<ContextHash, ParseContextHashError> {
        let digits_ok = text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
        match (32..=64).contains(&text.len()) && digits_ok {
            true => Ok(ContextHash(text.to_owned())),
            false => Err(ParseContextHashError),
        }
    }
}

impl fmt::Display for ContextHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// Handle to the stored build contexts. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Contexts {
    store: Store,
}

impl Contexts {
    pub fn new(store: Store) -> Contexts {
        Contexts { store }
    }

    /// Opens the tar for a build, whichever node it was uploaded to.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if no node has it or it has expired. The message tells the client what to do.
    pub async fn open(
        &self,
        organization_id: OrganizationId,
        hash: &ContextHash,
    ) -> Result<File, StoreError> {
        let key = Key { organization_id, hash: hash.clone() };
        let missing = || {
            StoreError::NotFound(format!(
                "the build context {hash} is on no node: it was never uploaded or has expired; build again with the local files"
            ))
        };
        let artifact = self.find(&key).await?.ok_or_else(missing)?;
        match self.read(&artifact).await {
            Err(StoreError::NotFound(_)) => Err(missing()),
            opened => opened,
        }
    }

    /// Looks up a context by the hash that its uploader supplied.
    pub async fn get(
        &self,
        organization_id: OrganizationId,
        hash: &ContextHash,
    ) -> Result<Option<Artifact>, StoreError> {
        self.find(&Key { organization_id, hash: hash.clone() }).await
    }

    /// Reads a text file from the context. Returns `None` if there is no such file.
    pub async fn read_text(
        &self,
        organization_id: OrganizationId,
        hash: &ContextHash,
        path: &str,
    ) -> Result<Option<String>, StoreError> {
        let (tar, path) = (self.open(organization_id, hash).await?, path.to_owned());
        let reading = tokio::task::spawn_blocking(move || extract_text(tar, &path));
        reading.await.map_err(|error| StoreError::Io(io::Error::other(error)))?
    }

    pub(super) async fn find(&self, key: &Key) -> Result<Option<Artifact>, StoreError> {
        let name = name(key)?;
        let found = self.store.find_artifact(&name).await?;
        Ok(found.filter(|artifact| {
            let set = SystemTime::UNIX_EPOCH + Duration::from_millis(artifact.set_ms);
            let age = SystemTime::now().duration_since(set).unwrap_or_default();
            self.store.open_local(&artifact.digest).is_some() || age < CONTEXT_TTL - REMOTE_EXPIRY_MARGIN
        }))
    }

    pub(super) async fn read(&self, artifact: &Artifact) -> Result<File, StoreError> {
        self.store.open_artifact(artifact).await
    }

    /// Returns a writer for a context or a multipart upload part.
    pub(super) fn writer(&self) -> Result<BlobWriter, StoreError> {
        self.store.writer()
    }

    /// Opens a part, which is fetched from another node if necessary.
    pub(super) async fn part(&self, digest: Digest) -> Result<(File, u64), StoreError> {
        self.store.fetch_by_digest(digest).await
    }

    pub(super) async fn put(&self, key: &Key, digest: Digest, bytes: u64) -> Result<(), StoreError> {
        self.store.put_artifact(&name(key)?, MEDIA_TYPE, digest, bytes).await
    }

    pub(super) async fn delete(&self, key: &Key) -> Result<(), StoreError> {
        self.store.delete_artifact(&name(key)?).await
    }

    /// The contexts of an organization that this node knows, with their keys.
    pub(super) async fn list_local(
        &self,
        organization_id: OrganizationId,
    ) -> Result<Vec<(Key, Artifact)>, StoreError> {
        let (store, prefix) = (self.store.clone(), format!("{HOST}/{organization_id}/"));
        let all = tokio::task::spawn_blocking(move || store.local_artifacts(&prefix)).await;
        let all = all.map_err(|error| StoreError::Io(std::io::Error::other(error)))??;
        let keyed = all.into_iter().filter_map(|artifact| {
            let reference: Reference = artifact.name.parse().ok()?;
            let hash = reference.repository.split_once('/')?.1.parse().ok()?;
            Some((Key { organization_id, hash }, artifact))
        });
        Ok(keyed.collect())
    }

    /// Free space on the disk that new blobs are written to.
    pub(super) fn free_bytes(&self) -> Result<u64, StoreError> {
        self.store.free_bytes()
    }

    /// Deletes expired contexts once an hour, until cancelled.
    pub fn expire(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            loop {
                let store = self.store.clone();
                let expiring = tokio::task::spawn_blocking(move || {
                    store.expire_artifacts(&format!("{HOST}/"), CONTEXT_TTL)
                });
                match expiring.await {
                    Ok(Ok(0)) => {}
                    Ok(Ok(expired)) => tracing::info!(expired, "build contexts have expired"),
                    Ok(Err(error)) => tracing::warn!(%error, "cannot look for expired build contexts"),
                    Err(error) => {
                        tracing::error!(%error, "looking for expired build contexts was interrupted")
                    }
                }
                tokio::select! {
                    () = cancel.cancelled() => return,
                    () = tokio::time::sleep(EXPIRY_INTERVAL) => {}
                }
            }
        })
    }
}

fn extract_text(tar: File, path: &str) -> Result<Option<String>, StoreError> {
    let bad = |error: LayerError| StoreError::Invalid(format!("the build context is not a tar: {error}"));
    let mut tar = TarReader::new(BufReader::new(tar));
    let path = normalize_path(path);
    let mut text = None;
    // If the archive contains a path twice, the last entry wins.
    while let Some(entry) = tar.next_entry().map_err(bad)? {
        let entry_path = EntryPath::parse(&entry.path).map_err(bad)?.joined();
        if entry.kind == Kind::File && entry_path == path.as_bytes() {
            let mut found = String::new();
            // Read one extra byte, so that the caller can detect an oversized file.
            let read = (&mut tar).take(MAX_TEXT_BYTES + 1).read_to_string(&mut found);
            read.map_err(|error| match error.kind() {
                io::ErrorKind::InvalidData => StoreError::Invalid(format!("{path} is not text")),
                _ => StoreError::Io(error),
            })?;
            text = Some(found);
        }
    }
    Ok(text)
}

/// Removes `.`, `..` and repeated slashes, to match the paths of tar entries.
fn normalize_path(path: &str) -> String {
    let mut parts = Vec::new();
    for part in path.split('/').filter(|part| !matches!(*part, "" | ".")) {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

fn name(key: &Key) -> Result<Reference, StoreError> {
    format!("{HOST}/{}/{}:{FILE}", key.organization_id, key.hash).parse()
}
