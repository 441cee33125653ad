//! Tests which blobs of a surplus image are deleted.

use atoll_runtime::Compression;

use super::peers::store_with_peers;
use super::*;
use crate::store::prune::PRUNED_BYTES_MIN;

const IDLE: Duration = Duration::from_secs(3600);

/// The store never decompresses a layer, so the content does not matter.
async fn large_layer(store: &Store, byte: u8) -> Layer {
    let blob = store.put_bytes(&vec![byte; PRUNED_BYTES_MIN as usize]).await.unwrap();
    Layer { diff_id: Digest::of(&[byte]), blob, blob_bytes: PRUNED_BYTES_MIN, compression: Compression::Gzip }
}

async fn manifest_of(store: &Store, layers: &[Layer]) -> Digest {
    store.commit_image(None, layers, ConfigChange::Keep).await.unwrap().0
}

#[tokio::test]
async fn pruned_image_resolves_and_is_no_replica_until_it_is_fetched_again() {
    let dir = tempfile::tempdir().unwrap();
    let (store, peers) = store_with_peers(dir.path());
    let layers = [large_layer(&store, 1).await, layer(&store, "small", b"small").await];
    let pulled = manifest_of(&store, &layers).await;
    store.set_name(&name("registry.example/app:1"), pulled, Origin::Fetched).unwrap();
    let blob = content(store.open_local(&layers[0].blob).unwrap().0);
    store.retire(pulled);

    assert_eq!(store.prune(&[pulled].into(), IDLE).unwrap(), PRUNED_BYTES_MIN);

    assert!(!store.has_replica(pulled) && !store.has_prunable_blobs(&pulled));
    assert_eq!(store.resolve(&pulled.to_string()).await.unwrap().layers, layers);
    store.fetch_pruned(pulled).await.unwrap_err();
    peers.blobs.lock().insert(layers[0].blob, blob);
    store.fetch_pruned(pulled).await.unwrap();
    assert!(store.has_replica(pulled) && store.has_prunable_blobs(&pulled));
}

#[tokio::test]
async fn pruning_retains_blobs_that_are_used_pushed_or_shared() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (shared, own) = (large_layer(&store, 1).await, large_layer(&store, 2).await);
    let pulled = manifest_of(&store, &[shared, own]).await;
    let checkpoint = manifest_of(&store, &[shared, layer(&store, "file", b"changed").await]).await;
    let prune = || store.prune(&[pulled].into(), IDLE).unwrap();

    assert_eq!(prune(), 0, "the blobs were just used");
    store.retire(pulled);
    let reader = store.mark_in_use(pulled);
    assert_eq!(prune(), 0, "the image is being read");
    drop(reader);
    let tag = name("atoll.internal/org/app:1");
    store.set_name(&tag, pulled, Origin::Given).unwrap();
    assert_eq!(prune(), 0, "the image was also pushed");
    store.remove_name(&tag).unwrap();

    assert_eq!(prune(), own.blob_bytes);
    assert!(store.has_replica(checkpoint), "an image needs no name or record to retain its blobs");
}
