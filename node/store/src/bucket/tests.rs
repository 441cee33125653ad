//! Tests against a third-party S3 server.

use std::io::Read;
use std::path::Path as FilePath;
use std::sync::Mutex as Shared;

use atoll_api::ids::NodeId;
use atoll_images::ImageSource;
use atoll_images::store::{Parsed, Reference, Registries, Store, StoreConfig};
use atoll_mesh::sim::{SimNetwork, Weather};
use atoll_runtime::RuntimeError;
use atoll_testkit::s3::{ACCESS_KEY_ID, BUCKET, S3, SECRET_KEY};
use futures_util::FutureExt;
use serde_json::json;

use super::*;

struct World {
    service: S3,
    config: BucketConfig,
    bucket: Bucket,
    /// The local store, which has all images.
    store: Store,
    /// The replicas recorded in the simulated region state.
    noted: Arc<Shared<Vec<String>>>,
    _dir: tempfile::TempDir,
}

impl World {
    fn new() -> World {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let dir = tempfile::tempdir().unwrap();
        let folder = |name: &str| {
            let folder = dir.path().join(name);
            std::fs::create_dir(&folder).unwrap();
            folder
        };
        let service = S3::start(&folder("service")).unwrap();
        let key_file = dir.path().join("key");
        std::fs::write(&key_file, format!("{SECRET_KEY}\n")).unwrap();
        let config = BucketConfig {
            name: BUCKET.into(),
            endpoint: Some(service.endpoint()),
            region: "us-east-1".into(),
            prefix: "some/where".into(),
            path_style: None,
            access_key_id: ACCESS_KEY_ID.into(),
            secret_key_file: key_file,
        };
        let bucket = Bucket::open(&config, "cluster/eu").unwrap();
        let store = store_at(&folder("store"));
        World { service, config, bucket, store, noted: Arc::default(), _dir: dir }
    }

    /// Creates an image with these layers and returns its pinned reference.
    async fn image(&self, layers: &[&[u8]]) -> String {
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
        format!("atoll.internal/o/s@{digest}")
    }

    async fn keep(&self, image: &str) {
        self.bucket.keep(&self.store, image, None).await.unwrap();
        self.noted.lock().unwrap().push(image.to_owned());
        self.bucket.retract(image).await.unwrap();
    }

    fn sweep(&self) -> Sweep {
        let noted = Arc::clone(&self.noted);
        let copies = move || {
            let noted = noted.lock().unwrap().iter().cloned().collect();
            async move { Ok(noted) }.boxed()
        };
        Sweep::of(self.bucket.clone(), Box::new(copies))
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
async fn fetch(world: &World, image: &str) -> Result<Vec<Vec<u8>>, RuntimeError> {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let nodes = PeerStores::new(SimNetwork::new(1, Weather::fair()).link(NodeId(1)), Vec::new);
    store.set_peers(Arc::new(Elsewhere { nodes, bucket: Some(world.bucket.clone()) }));
    let read = async |digest: Digest| {
        let mut content = Vec::new();
        store.open(&digest).await?.read_to_end(&mut content).unwrap();
        Ok::<_, RuntimeError>(content)
    };
    let manifest = read(image.parse::<Reference>().unwrap().digest().unwrap()).await?;
    let mut parts = Vec::new();
    for part in Parsed::read(&manifest)?.references() {
        parts.push(read(part).await?);
    }
    Ok(parts)
}

#[tokio::test]
async fn an_image_comes_back_from_the_bucket_when_no_node_has_it() {
    let world = World::new();
    let image = world.image(&[b"small", &big()]).await;

    world.keep(&image).await;

    assert_eq!(world.count(), (4, 0));
    assert!(world.bucket.has_image(&image).await.unwrap());
    let parts = fetch(&world, &image).await.unwrap();
    assert!(parts == [b"small".to_vec(), big(), b"{}".to_vec()]);
}

#[tokio::test]
async fn a_damaged_blob_is_not_taken_for_the_real_one() {
    let world = World::new();
    let image = world.image(&[b"a layer", b"another"]).await;
    world.keep(&image).await;
    let damaged = Digest::of(b"another").hex();
    std::fs::write(&world.service.objects(&damaged)[0], b"anothxr").unwrap();

    let fetched = fetch(&world, &image).await;

    assert!(matches!(&fetched, Err(RuntimeError::Spec(why)) if why.contains(&damaged)), "{fetched:?}");
}

#[tokio::test]
async fn what_is_wrong_with_a_bucket_is_said_and_it_works_again_when_it_is_back() {
    let mut world = World::new();
    world.bucket.check().await.unwrap();
    assert_eq!(world.service.objects("/").len(), 0, "the check leaves nothing");

    let other_key = BucketConfig { access_key_id: "somebody".into(), ..world.config.clone() };
    let error = Bucket::open(&other_key, "x").unwrap().check().await.unwrap_err();
    assert!(matches!(error, BucketError::Refused(_)), "{error}");

    let image = world.image(&[b"a layer"]).await;
    world.service.stop();
    let error = world.bucket.keep(&world.store, &image, None).await.unwrap_err();
    assert!(matches!(error, BucketError::Unreachable(_)), "{error}");
    assert!(!world.bucket.is_up());
    world.service.resume().unwrap();
    world.keep(&image).await;
    assert!(world.bucket.is_up());
}

#[tokio::test]
async fn only_what_nobody_needs_and_nobody_uploads_is_removed() {
    let world = World::new();
    let (first, second) = (world.image(&[b"base", b"one"]).await, world.image(&[b"base", b"two"]).await);
    world.keep(&first).await;
    world.bucket.keep(&world.store, &second, Some(&first)).await.unwrap();
    let mut sweep = world.sweep();
    // Two manifests, three layers and one shared config.
    assert_eq!(world.count(), (6, 1));

    assert_eq!(sweep.round().await.unwrap(), 0, "the second one is still being uploaded");

    *world.noted.lock().unwrap() = vec![second.clone()];
    world.bucket.retract(&second).await.unwrap();
    assert_eq!(sweep.round().await.unwrap(), 2);
    assert_eq!(world.count(), (4, 0));
    fetch(&world, &second).await.unwrap();

    world.noted.lock().unwrap().clear();
    assert_eq!(sweep.round().await.unwrap(), 4);
}

#[tokio::test]
async fn an_image_that_has_lost_a_part_there_does_not_look_complete() {
    let world = World::new();
    let image = world.image(&[b"a layer"]).await;
    world.keep(&image).await;
    std::fs::remove_file(&world.service.objects(&Digest::of(b"a layer").hex())[0]).unwrap();

    world.sweep().round().await.unwrap();

    assert!(!world.bucket.has_image(&image).await.unwrap(), "the owner must see the image as missing");
}
