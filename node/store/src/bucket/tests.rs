//! Tests against a third-party S3 server.

use std::io::Read;
use std::path::Path as FilePath;

use atoll_api::ids::{ImageRef, NodeId, RegionOrdinal, SandboxId};
use atoll_consensus::state::region::{BucketCopy, BucketIndex, BucketIndexEntry};
use atoll_images::ImageSource;
use atoll_images::store::{ManifestOrIndex, Reference, Registries, Store, StoreConfig};
use atoll_mesh::sim::{NetworkConditions, SimNetwork};
use atoll_runtime::RuntimeError;
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, Dialect, S3, SECRET_KEY};
use futures_util::FutureExt;
use parking_lot::Mutex;
use serde_json::json;

use super::*;

struct Fixture {
    service: S3,
    config: BucketConfig,
    bucket: Bucket,
    /// The local store, which has all images.
    store: Store,
    /// The replicas recorded in the simulated region state.
    recorded: Arc<Mutex<Vec<ImageRef>>>,
    _dir: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Fixture {
        atoll_certs::crypto_provider::install();
        let dir = tempfile::tempdir().unwrap();
        let subdir = |name: &str| {
            let subdir = dir.path().join(name);
            std::fs::create_dir(&subdir).unwrap();
            subdir
        };
        let service = S3::start(&subdir("service")).unwrap();
        let key_file = dir.path().join("key");
        std::fs::write(&key_file, format!("{SECRET_KEY}\n")).unwrap();
        let config = BucketConfig {
            name: BUCKET.into(),
            endpoint: Some(service.endpoint()),
            region: "us-east-1".into(),
            prefix: "some/where".into(),
            path_style: None,
            disable_bulk_delete: false,
            access_key_id: ACCESS_KEY_ID.into(),
            secret_key_file: key_file,
        };
        let bucket = Bucket::open(&config, "cluster/eu").unwrap();
        let store = store_at(&subdir("store"));
        Fixture { service, config, bucket, store, recorded: Arc::default(), _dir: dir }
    }

    /// Creates an image with these layers and returns its pinned reference.
    async fn image(&self, layers: &[&[u8]]) -> ImageRef {
        let part = async |content: &[u8]| {
            let digest = self.store.put_bytes(content).await.unwrap();
            json!({ "mediaType": "x", "digest": digest, "size": content.len() })
        };
        let config = part(b"{}").await;
        let mut parts = Vec::new();
        for layer in layers {
            parts.push(part(layer).await);
        }
        let manifest = json!({ "schemaVersion": 2, "config": config, "layers": parts });
        let digest = self.store.put_manifest(manifest.to_string().as_bytes()).await.unwrap().0;
        format!("atoll.internal/o/s@{digest}").into()
    }

    async fn upload(&self, image: &ImageRef) {
        self.bucket.upload_image(&self.store, image, None).await.unwrap();
        self.recorded.lock().push(image.to_owned());
        self.bucket.remove_upload_marker(image).await.unwrap();
    }

    fn sweep(&self) -> Sweep {
        let recorded = Arc::clone(&self.recorded);
        let copies = move || {
            let recorded = recorded.lock().iter().cloned().collect();
            async move { Ok(recorded) }.boxed()
        };
        Sweep::new(self.bucket.clone(), Box::new(copies))
    }

    /// Returns the number of blobs and of upload markers in the bucket.
    fn count(&self) -> (usize, usize) {
        (self.service.objects("/cluster/eu/blobs/").len(), self.service.objects("/cluster/eu/uploads/").len())
    }
}

fn store_at(dir: &FilePath) -> Store {
    let (dir, seeds, registries) = (dir.to_owned(), vec![], Registries::default());
    Store::open(StoreConfig { dir, seeds, registries }).unwrap()
}

fn big() -> Vec<u8> {
    (0..3 * PART_BYTES + 5).map(|n| (n * 31 % 251) as u8).collect()
}

/// Fetches all blobs of an image into an empty store that has no peers.
async fn fetch(fixture: &Fixture, image: &ImageRef) -> Result<Vec<Vec<u8>>, RuntimeError> {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let nodes = PeerStores::new(SimNetwork::new(1, NetworkConditions::reliable()).link(NodeId(1)), Vec::new);
    store.set_peers(Arc::new(RemoteSources { nodes, bucket: Some(fixture.bucket.clone()) }));
    let read = async |digest: Digest| {
        let mut content = Vec::new();
        store.open(&digest).await?.read_to_end(&mut content).unwrap();
        Ok::<_, RuntimeError>(content)
    };
    let manifest = read(image.parse::<Reference>().unwrap().digest().unwrap()).await?;
    let mut parts = Vec::new();
    for part in ManifestOrIndex::read(&manifest)?.references() {
        parts.push(read(part).await?);
    }
    Ok(parts)
}

#[tokio::test]
async fn image_is_fetched_from_bucket_when_no_node_has_it() {
    let fixture = Fixture::new();
    let image = fixture.image(&[b"small", &big()]).await;

    fixture.upload(&image).await;

    assert_eq!(fixture.count(), (4, 0));
    assert!(fixture.bucket.has_image(&image).await.unwrap());
    let parts = fetch(&fixture, &image).await.unwrap();
    assert!(parts == [b"small".to_vec(), big(), b"{}".to_vec()]);
}

#[tokio::test]
async fn indexed_image_survives_a_sweep_and_is_downloaded_only_if_intact() {
    let fixture = Fixture::new();
    assert!(fixture.bucket.read_index().await.unwrap().is_empty());
    let image = fixture.image(&[b"a layer"]).await;
    fixture.upload(&image).await;
    let copy = BucketCopy { image: image.clone(), bytes: 7, taken_at_ms: 1, is_discarded: false };
    let id = SandboxId::new(RegionOrdinal::new(0).unwrap(), [1; 14]);
    let index = BucketIndex::from([(id, BucketIndexEntry { copy, disk_gib: 1 })]);
    fixture.bucket.write_index(&index).await.unwrap();
    fixture.recorded.lock().clear();

    assert_eq!(fixture.sweep().round().await.unwrap(), 0);

    assert_eq!(fixture.bucket.read_index().await.unwrap(), index);
    let download = async || {
        let dir = tempfile::tempdir().unwrap();
        let store = store_at(dir.path());
        let is_intact = fixture.bucket.download_image(&store, &image).await.unwrap();
        assert_eq!(store.has_replica(upload::digest_of(&image).unwrap()), is_intact);
        is_intact
    };
    assert!(download().await);
    let layer = fixture.service.objects(&Digest::of(b"a layer").hex()).remove(0);
    std::fs::write(&layer, b"a lxyer").unwrap();
    assert!(!download().await);
    std::fs::remove_file(&layer).unwrap();
    assert!(!download().await);
}

#[tokio::test]
async fn corrupt_blob_is_rejected() {
    let fixture = Fixture::new();
    let image = fixture.image(&[b"a layer", b"another"]).await;
    fixture.upload(&image).await;
    let damaged = Digest::of(b"another").hex();
    std::fs::write(&fixture.service.objects(&damaged)[0], b"anothxr").unwrap();

    let fetched = fetch(&fixture, &image).await;

    assert!(
        matches!(&fetched, Err(RuntimeError::Spec(message)) if message.contains(&damaged)),
        "{fetched:?}"
    );
}

fn file_with(content: &[u8]) -> File {
    let mut file = tempfile::tempfile().unwrap();
    std::io::Write::write_all(&mut file, content).unwrap();
    file
}

/// Collects a download, and takes the server down for two seconds after the first bytes.
struct Outage {
    content: Vec<u8>,
    service: Option<S3>,
    recovery: Option<std::thread::JoinHandle<S3>>,
}

fn interrupt(mut service: S3) -> std::thread::JoinHandle<S3> {
    service.stop();
    std::thread::spawn(move || {
        std::thread::sleep(Duration::from_secs(2));
        service.resume().unwrap();
        service
    })
}

impl std::io::Write for Outage {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        if let Some(service) = self.service.take() {
            self.recovery = Some(interrupt(service));
        }
        self.content.write(bytes)
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

#[tokio::test]
async fn a_backup_is_uploaded_and_downloaded_despite_an_outage() {
    let (Fixture { service, bucket, _dir, .. }, content) = (Fixture::new(), vec![7; PART_BYTES + 5]);

    let recovery = interrupt(service);
    bucket.upload_file("backup", file_with(&content)).await.unwrap();
    let mut outage = Outage { content: Vec::new(), service: Some(recovery.join().unwrap()), recovery: None };
    bucket.download_file("backup", &mut outage).await.unwrap();

    assert!(outage.recovery.unwrap().join().is_ok() && outage.content == content);
}

#[tokio::test]
async fn a_bucket_with_object_lock_accepts_a_backup() {
    let (fixture, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let service = S3::start_as(Dialect::ObjectLock, ([127, 0, 0, 1], 0).into(), dir.path()).unwrap();
    let config = BucketConfig { endpoint: Some(service.endpoint()), ..fixture.config.clone() };

    Bucket::open(&config, "x").unwrap().upload_file("backup", file_with(b"state")).await.unwrap();

    assert_eq!(std::fs::read(&service.objects("/x/backup")[0]).unwrap(), b"state");
}

#[tokio::test]
async fn bulk_delete_can_be_disabled() {
    let (fixture, dir) = (Fixture::new(), tempfile::tempdir().unwrap());
    let service = S3::start_as(Dialect::Alibaba, ([127, 0, 0, 1], 0).into(), dir.path()).unwrap();
    let check = async |disable_bulk_delete| {
        let config = BucketConfig {
            endpoint: Some(service.endpoint()),
            disable_bulk_delete,
            ..fixture.config.clone()
        };
        Bucket::open(&config, "x").unwrap().check().await
    };

    check(false).await.unwrap_err();
    assert_eq!(service.objects("/").len(), 1);
    check(true).await.unwrap();
    assert_eq!(service.objects("/").len(), 0);
}

#[tokio::test]
async fn bucket_errors_are_classified_and_client_recovers() {
    let mut fixture = Fixture::new();
    fixture.bucket.check().await.unwrap();
    assert_eq!(fixture.service.objects("/").len(), 0, "the check leaves nothing");

    let other_key = BucketConfig { access_key_id: "somebody".into(), ..fixture.config.clone() };
    let error = Bucket::open(&other_key, "x").unwrap().check().await.unwrap_err();
    assert!(matches!(error, BucketError::Refused(_)), "{error}");

    let image = fixture.image(&[b"a layer"]).await;
    fixture.service.stop();
    let error = fixture.bucket.upload_image(&fixture.store, &image, None).await.unwrap_err();
    assert!(matches!(error, BucketError::Unreachable(_)), "{error}");
    assert!(!fixture.bucket.is_up());
    fixture.service.resume().unwrap();
    fixture.upload(&image).await;
    assert!(fixture.bucket.is_up());
}

#[tokio::test]
async fn sweep_keeps_referenced_and_uploading_blobs() {
    let fixture = Fixture::new();
    let (first, second) = (fixture.image(&[b"base", b"one"]).await, fixture.image(&[b"base", b"two"]).await);
    fixture.upload(&first).await;
    fixture.bucket.upload_image(&fixture.store, &second, Some(&first)).await.unwrap();
    let mut sweep = fixture.sweep();
    // Two manifests, three layers and one shared config.
    assert_eq!(fixture.count(), (6, 1));

    assert_eq!(sweep.round().await.unwrap(), 0, "the second one is still being uploaded");

    *fixture.recorded.lock() = vec![second.clone()];
    fixture.bucket.remove_upload_marker(&second).await.unwrap();
    assert_eq!(sweep.round().await.unwrap(), 2);
    assert_eq!(fixture.count(), (4, 0));
    fetch(&fixture, &second).await.unwrap();

    fixture.recorded.lock().clear();
    assert_eq!(sweep.round().await.unwrap(), 4);
}

#[tokio::test]
async fn sweep_removes_manifest_with_missing_blob() {
    let fixture = Fixture::new();
    let image = fixture.image(&[b"a layer"]).await;
    fixture.upload(&image).await;
    std::fs::remove_file(&fixture.service.objects(&Digest::of(b"a layer").hex())[0]).unwrap();

    fixture.sweep().round().await.unwrap();

    assert!(!fixture.bucket.has_image(&image).await.unwrap(), "the owner must see the image as missing");
}
