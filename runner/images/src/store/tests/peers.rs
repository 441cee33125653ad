//! Tests fetching blobs and name records from peers.

use std::collections::HashMap;

use async_trait::async_trait;
use parking_lot::Mutex;

use super::*;

/// A fake that stands in for all other nodes.
#[derive(Default)]
pub(super) struct FakePeers {
    pub(super) blobs: Mutex<HashMap<Digest, Vec<u8>>>,
    names: Mutex<HashMap<String, NameRecord>>,
    /// The blobs that every registry has served to them.
    pub(super) served: Mutex<Vec<Digest>>,
    /// Truncates the next response after this many bytes.
    truncate_after: Mutex<Option<usize>>,
    /// The start offset of each response.
    offsets: Mutex<Vec<u64>>,
}

#[async_trait]
impl Peers for FakePeers {
    async fn blob(&self, digest: &Digest, from: u64) -> Option<PeerBlob> {
        let blob = self.blobs.lock().get(digest).cloned()?;
        let from = from.min(blob.len() as u64);
        self.offsets.lock().push(from);
        let mut content = blob[usize::try_from(from).unwrap()..].to_vec();
        if let Some(after) = self.truncate_after.lock().take() {
            content.truncate(after);
        }
        Some(PeerBlob { bytes: blob.len() as u64, from, content: Box::new(std::io::Cursor::new(content)) })
    }

    async fn served_by(&self, _host: &str, _blobs: &[Digest]) -> Vec<Digest> {
        self.served.lock().clone()
    }

    async fn name(&self, name: &str) -> Option<NameRecord> {
        self.names.lock().get(name).cloned()
    }
}

fn local(tag: &str) -> Reference {
    Reference::local("org", "app", tag.parse().unwrap()).unwrap()
}

pub(super) fn store_with_peers(dir: &Path) -> (Store, Arc<FakePeers>) {
    let (store, peers) = (store_at(dir), Arc::new(FakePeers::default()));
    store.set_peers(peers.clone());
    (store, peers)
}

#[tokio::test]
async fn interrupted_peer_download_resumes() {
    let dir = tempfile::tempdir().unwrap();
    let (store, peers) = store_with_peers(dir.path());
    let blob = random_bytes(500_000);
    let digest = Digest::of(&blob);
    peers.blobs.lock().insert(digest, blob.clone());
    *peers.truncate_after.lock() = Some(200_000);

    assert!(matches!(store.fetch_by_digest(digest).await, Err(StoreError::NotFound(_))));
    let (file, bytes) = store.fetch_by_digest(digest).await.unwrap();

    assert_eq!((content(file), bytes), (blob, 500_000));
    assert_eq!(*peers.offsets.lock(), [0, 200_000]);
    assert_eq!(fs::read_dir(dir.path().join("ingest")).unwrap().count(), 0);
}

#[tokio::test]
async fn corrupt_peer_blob_is_discarded() {
    let dir = tempfile::tempdir().unwrap();
    let (store, peers) = store_with_peers(dir.path());
    let digest = Digest::of(b"the truth");
    peers.blobs.lock().insert(digest, b"something else".to_vec());

    assert!(matches!(store.fetch_by_digest(digest).await, Err(StoreError::NotFound(_))));

    assert!(store.open_local(&digest).is_none());
    assert_eq!(fs::read_dir(dir.path().join("ingest")).unwrap().count(), 0, "no partial download remains");
}

#[tokio::test]
async fn latest_record_wins_for_local_names() {
    let dir = tempfile::tempdir().unwrap();
    let (store, peers) = store_with_peers(dir.path());
    let (one, two) = (Digest::of(b"1"), Digest::of(b"2"));
    let original = store.set_name(&local("v1"), one, Origin::Given).unwrap();
    let publish = |record: NameRecord| peers.names.lock().insert(record.name.clone(), record);
    let resolve = async || store.latest_name(&local("v1")).await.map(|record| record.digest);

    assert_eq!(resolve().await, Some(one));
    publish(NameRecord { digest: two, set_ms: original.set_ms - 1, ..original.clone() });
    assert_eq!(resolve().await, Some(one), "an older record is ignored");
    publish(NameRecord { digest: two, set_ms: original.set_ms + 60_000, ..original.clone() });
    assert_eq!(resolve().await, Some(two));
    let removed =
        NameRecord { set_ms: original.set_ms + 70_000, origin: Origin::Removed, ..original.clone() };
    publish(removed.clone());
    assert_eq!(resolve().await, None);

    // Pushed again by a node whose clock is behind.
    store.set_name_after(&local("v1"), one, Origin::Given, removed.set_ms).unwrap();
    assert_eq!(resolve().await, Some(one));
}

#[tokio::test]
async fn newer_record_is_adopted_only_for_known_local_names() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (one, two) = (Digest::of(b"1"), Digest::of(b"2"));
    let original = store.set_name(&local("v1"), one, Origin::Given).unwrap();
    let later = NameRecord { digest: two, set_ms: original.set_ms + 5, ..original.clone() };
    let foreign = NameRecord { name: "x.y/app:1".to_owned(), ..later.clone() };
    store.set_name(&name("x.y/app:1"), one, Origin::Fetched).unwrap();

    assert!(store.adopt_name(&later).unwrap());
    assert!(!store.adopt_name(&later).unwrap(), "adoption is idempotent");
    assert!(!store.adopt_name(&original).unwrap(), "an older record is ignored");
    assert!(!store.adopt_name(&NameRecord { name: local("v2").to_string(), ..later.clone() }).unwrap());
    assert!(!store.adopt_name(&NameRecord { set_ms: u64::MAX, ..foreign }).unwrap());

    assert_eq!(store.local_name(&local("v1")).unwrap().digest, two);
    assert!(store.local_name(&local("v2")).is_none());
    assert_eq!(store.local_name(&name("x.y/app:1")).unwrap().digest, one);
}

#[tokio::test]
async fn gc_collects_removed_names_and_evicts_untagged_images() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (removed, _) = image(&store, &[("a", &random_bytes(1000))], "A=1").await;
    let (untagged, _) = image(&store, &[("b", &random_bytes(1000))], "A=2").await;
    let (tagged, _) = image(&store, &[("c", &random_bytes(1000))], "A=3").await;
    for (tag, digest, origin) in [
        ("gone".to_owned(), removed, Origin::Removed),
        (untagged.to_string(), untagged, Origin::Untagged),
        (tagged.to_string(), tagged, Origin::Untagged),
        ("v1".to_owned(), tagged, Origin::Given),
    ] {
        store.set_name(&local(&tag), digest, origin).unwrap();
    }
    let exists = |digest: &Digest| store.open_local(digest).is_some();

    assert_eq!(store.digests_with_prefix("atoll.internal/org/").unwrap().len(), 6);
    assert!(store.digests_with_prefix("atoll.internal/or/").unwrap().is_empty());
    store.collect_with(&BTreeSet::new(), &BTreeSet::new(), u64::MAX, Duration::ZERO).unwrap();
    assert_eq!([removed, untagged, tagged].map(|digest| exists(&digest)), [false, true, true]);
    store.collect_with(&BTreeSet::new(), &BTreeSet::new(), 0, Duration::ZERO).unwrap();
    assert_eq!([removed, untagged, tagged].map(|digest| exists(&digest)), [false, false, true]);

    assert_eq!(store.local_names().unwrap().len(), 2, "the tag and its digest");
    assert!(
        store.local_record(&local("gone")).is_some_and(|record| record.is_removed()),
        "the tombstone is retained"
    );
}
