//! Non-image files in the store. Each is a single-layer OCI artifact, named under a dedicated host.
//!
//! The name points to a manifest with the file's digest and length, so a node can report both without having
//! the file, as long as another node knows the name.

use std::fs::File;
use std::time::{Duration, SystemTime};

use atoll_runtime::Digest;
use serde_json::json;

use super::handle::Store;
use super::layout::read_small;
use super::manifest::{ManifestOrIndex, OCI_MANIFEST};
use super::names::{NameRecord, Origin};
use super::{MANIFEST_BYTES_MAX, Reference, StoreError};

/// OCI's placeholder for a missing configuration.
const EMPTY_JSON: &[u8] = b"{}";
const EMPTY_TYPE: &str = "application/vnd.oci.empty.v1+json";
/// How long to wait for a newer record from other nodes when the name is known locally.
const PEER_LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// A named file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Artifact {
    pub name: String,
    /// The digest of the file itself, not of its manifest.
    pub digest: Digest,
    pub bytes: u64,
    /// When the name was set, in Unix milliseconds.
    pub set_ms: u64,
}

impl Store {
    /// Points `name` at the blob `digest`, which must be stored locally.
    pub async fn put_artifact(
        &self,
        name: &Reference,
        media_type: &str,
        digest: Digest,
        bytes: u64,
    ) -> Result<(), StoreError> {
        let empty = self.put_bytes(EMPTY_JSON).await?;
        let manifest = json!({
            "schemaVersion": 2,
            "mediaType": OCI_MANIFEST,
            "artifactType": media_type,
            "config": { "mediaType": EMPTY_TYPE, "digest": empty, "size": EMPTY_JSON.len() },
            "layers": [{ "mediaType": media_type, "digest": digest, "size": bytes }],
        });
        let (manifest, _) = self.put_manifest(manifest.to_string().as_bytes()).await?;
        self.set_name(name, manifest, Origin::Given).map(drop)
    }

    /// Deletes `name` by writing a tombstone, which also supersedes older records on other nodes.
    pub async fn delete_artifact(&self, name: &Reference) -> Result<(), StoreError> {
        let tombstone = self.put_bytes(&[]).await?;
        self.set_name(name, tombstone, Origin::Given).map(drop)
    }

    /// Finds the artifact with the newest record on any node, and updates its last use. Registries are not
    /// queried.
    pub async fn find_artifact(&self, name: &Reference) -> Result<Option<Artifact>, StoreError> {
        let local = self.local_name(name);
        let remote = match (&local, self.peers()) {
            (_, None) => None,
            (None, Some(peers)) => peers.name(&name.to_string()).await,
            (Some(_), Some(peers)) => {
                tokio::time::timeout(PEER_LOOKUP_TIMEOUT, peers.name(&name.to_string())).await.ok().flatten()
            }
        };
        let Some(latest) = local.into_iter().chain(remote).max_by_key(|record| record.set_ms) else {
            return Ok(None);
        };
        if is_tombstone(&latest) {
            return Ok(None);
        }
        let json = match self.fetch_by_digest(latest.digest).await {
            Ok((file, _)) => read_small(file, &latest.digest, MANIFEST_BYTES_MAX)?,
            Err(StoreError::NotFound(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let artifact = artifact(latest, &json)?;
        // Open the blob only to update its last-used time.
        let _ = self.open_local(&artifact.digest);
        Ok(Some(artifact))
    }

    /// Opens the file, and fetches it from another node if necessary.
    pub async fn open_artifact(&self, artifact: &Artifact) -> Result<File, StoreError> {
        let (file, bytes) = self.fetch_by_digest(artifact.digest).await?;
        match bytes == artifact.bytes {
            true => Ok(file),
            false => Err(StoreError::Invalid(format!(
                "{} should have {} bytes and has {bytes}",
                artifact.name, artifact.bytes
            ))),
        }
    }

    /// Lists this node's artifacts whose names start with `prefix`, sorted by name. Blocks on disk I/O.
    pub fn local_artifacts(&self, prefix: &str) -> Result<Vec<Artifact>, StoreError> {
        let mut found = Vec::new();
        for record in self.local_names()? {
            if !record.name.starts_with(prefix) || is_tombstone(&record) {
                continue;
            }
            // Bypass the store, so that listing does not update the last-used time.
            let Ok(file) = File::open(self.blobs().path(&record.digest)) else { continue };
            let json = read_small(file, &record.digest, MANIFEST_BYTES_MAX)?;
            found.push(artifact(record, &json)?);
        }
        Ok(found)
    }

    /// Removes names that start with `prefix` and were neither set nor used for `unused_for`. Garbage
    /// collection later removes their blobs. Blocks on disk I/O.
    pub fn expire_artifacts(&self, prefix: &str, unused_for: Duration) -> Result<u64, StoreError> {
        let now = SystemTime::now();
        let mut expired = 0;
        for record in self.local_names()?.into_iter().filter(|record| record.name.starts_with(prefix)) {
            let set = SystemTime::UNIX_EPOCH + Duration::from_millis(record.set_ms);
            // A tombstone must outlive the record it deletes, even on nodes that used the file until the
            // deletion.
            let (used, ttl) = match is_tombstone(&record) {
                true => (set, unused_for * 2),
                false => (self.artifact_last_use(&record).max(set), unused_for),
            };
            if now.duration_since(used).is_ok_and(|ago| ago > ttl) {
                expired += u64::from(self.names().remove(&record.name)?);
            }
        }
        Ok(expired)
    }

    fn artifact_last_use(&self, record: &NameRecord) -> SystemTime {
        let read = || {
            let file = File::open(self.blobs().path(&record.digest)).ok()?;
            let json = read_small(file, &record.digest, MANIFEST_BYTES_MAX).ok()?;
            artifact(record.clone(), &json).ok()
        };
        read().map_or(SystemTime::UNIX_EPOCH, |artifact| self.last_use(&artifact.digest))
    }
}

fn is_tombstone(record: &NameRecord) -> bool {
    record.digest == Digest::of(&[])
}

fn artifact(record: NameRecord, manifest: &[u8]) -> Result<Artifact, StoreError> {
    let layers = match ManifestOrIndex::read(manifest)? {
        ManifestOrIndex::Manifest(manifest) => manifest.layers,
        ManifestOrIndex::Index(_) => Vec::new(),
    };
    match layers.as_slice() {
        [layer] => {
            Ok(Artifact { name: record.name, digest: layer.digest, bytes: layer.size, set_ms: record.set_ms })
        }
        _ => Err(StoreError::Invalid(format!("{} is not one file", record.name))),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::io::Read;
    use std::sync::Arc;

    use async_trait::async_trait;

    use super::*;
    use crate::store::{PeerBlob, Peers, StoreConfig};

    const TYPE: &str = "application/x-tar";
    const PREFIX: &str = "files.atoll.internal/";
    const DAY: Duration = Duration::from_secs(24 * 3600);

    fn store() -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(StoreConfig { dir: dir.path().into(), ..StoreConfig::default() }).unwrap();
        (dir, store)
    }

    fn name() -> Reference {
        "files.atoll.internal/o/1a:context.tar".parse().unwrap()
    }

    async fn put(store: &Store, content: &[u8]) -> Digest {
        let digest = store.put_bytes(content).await.unwrap();
        store.put_artifact(&name(), TYPE, digest, content.len() as u64).await.unwrap();
        digest
    }

    async fn read(store: &Store) -> Option<String> {
        let artifact = store.find_artifact(&name()).await.unwrap()?;
        let mut text = String::new();
        store.open_artifact(&artifact).await.unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text.len() as u64, artifact.bytes);
        Some(text)
    }

    /// Another node's store, reached without the mesh.
    struct PeerStore(Store);

    #[async_trait]
    impl Peers for PeerStore {
        async fn blob(&self, digest: &Digest, _from: u64) -> Option<PeerBlob> {
            let (file, bytes) = self.0.open_local(digest)?;
            Some(PeerBlob { bytes, from: 0, content: Box::new(tokio::fs::File::from_std(file)) })
        }
        async fn name(&self, name: &str) -> Option<NameRecord> {
            self.0.local_name(&name.parse().ok()?)
        }
    }

    #[tokio::test]
    async fn named_artifact_survives_gc() {
        let (_dir, store) = store();
        assert_eq!(read(&store).await, None);

        put(&store, b"one").await;
        put(&store, b"two").await;
        store.collect_with(&BTreeSet::new(), &BTreeSet::new(), 0, Duration::ZERO).unwrap();

        assert_eq!(read(&store).await.as_deref(), Some("two"));
        assert_eq!(store.local_artifacts(PREFIX).unwrap().len(), 1);
        assert_eq!(store.local_artifacts("other").unwrap(), []);
    }

    #[tokio::test]
    async fn artifact_is_fetched_from_peer() {
        let ((_a, one), (_b, two)) = (store(), store());
        two.set_peers(Arc::new(PeerStore(one.clone())));

        put(&one, b"content").await;

        assert_eq!(read(&two).await.as_deref(), Some("content"));
    }

    #[tokio::test]
    async fn newest_record_wins_across_nodes() {
        let ((_a, one), (_b, two)) = (store(), store());
        one.set_peers(Arc::new(PeerStore(two.clone())));
        two.set_peers(Arc::new(PeerStore(one.clone())));
        let later = || tokio::time::sleep(Duration::from_millis(2));

        put(&one, b"first").await;
        later().await;
        put(&two, b"second").await;
        assert_eq!(read(&one).await.as_deref(), Some("second"));

        later().await;
        two.delete_artifact(&name()).await.unwrap();
        assert_eq!((read(&one).await, read(&two).await), (None, None));
        assert_eq!(two.local_artifacts(PREFIX).unwrap(), []);

        later().await;
        put(&one, b"third").await;
        assert_eq!(read(&two).await.as_deref(), Some("third"));
    }

    #[tokio::test]
    async fn artifact_expires_unless_used() {
        let (_dir, store) = store();
        let digest = put(&store, b"content").await;
        let long_ago = SystemTime::now() - 3 * DAY;
        let age = |name: &Reference| {
            let mut record = store.local_name(name).unwrap();
            record.set_ms -= 3 * 24 * 3_600_000;
            store.names().set(&record).unwrap();
            File::open(store.blobs().path(&digest)).unwrap().set_modified(long_ago).unwrap();
        };

        age(&name());
        assert_eq!(store.expire_artifacts(PREFIX, 4 * DAY).unwrap(), 0);
        assert!(read(&store).await.is_some());
        assert_eq!(store.expire_artifacts(PREFIX, 2 * DAY).unwrap(), 0);

        age(&name());
        assert_eq!(store.expire_artifacts("other", 2 * DAY).unwrap(), 0);
        assert_eq!(store.expire_artifacts(PREFIX, 2 * DAY).unwrap(), 1);
        assert_eq!(read(&store).await, None);
    }
}
