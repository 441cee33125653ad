//! Tests which blobs the release of an image frees.

use super::*;

/// Stores a pulled image and a build on top of it. Returns the build's name and manifest, and the pulled layer.
async fn built_task(store: &Store, base: Layer, task: &str) -> (Reference, Digest, Layer) {
    let own = layer(store, task, task.as_bytes()).await;
    let (pulled, image) = store.commit_image(None, &[base, own], ConfigChange::Keep).await.unwrap();
    store.set_name(&name(&format!("registry.example/{task}:1")), pulled, Origin::Fetched).unwrap();
    let label = ConfigChange::Label("built", "yes".to_owned());
    let (built, _) = store.commit_image(Some(&image), &[], label).await.unwrap();
    let pinned = name(&format!("atoll.internal/org/build-{task}@{built}"));
    store.set_name(&pinned, built, Origin::Given).unwrap();
    (pinned, built, own)
}

fn release(store: &Store, image: &Reference, needed: &BTreeSet<Digest>) {
    store.release_images(std::slice::from_ref(image), needed).unwrap();
    store.collect(needed, &BTreeSet::new(), u64::MAX).unwrap();
}

#[tokio::test]
async fn release_frees_a_build_and_its_pulled_image_but_not_shared_layers() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let base = layer(&store, "base", b"base").await;
    let (_, kept, _) = built_task(&store, base, "one").await;
    let before = store.blob_sizes().unwrap();
    let (image, manifest, _) = built_task(&store, base, "two").await;
    assert!(store.stored_image(manifest).is_some_and(|(blobs, _)| blobs.contains(&base.blob)));

    release(&store, &image, &[kept].into());

    assert_eq!(store.blob_sizes().unwrap(), before);
    assert_eq!(store.local_names().unwrap().len(), 2);
    assert!(store.added_bytes() > before.values().sum());
}

#[tokio::test]
async fn release_spares_what_a_sandbox_a_build_or_a_tag_needs() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let base = layer(&store, "base", b"base").await;
    let (image, manifest, own) = built_task(&store, base, "one").await;

    release(&store, &image, &[manifest].into());
    assert!(store.has_replica(manifest) && store.local_name(&image).is_some());

    let (pushed, _) = store.commit_image(None, &[base], ConfigChange::Keep).await.unwrap();
    store.set_name(&name("atoll.internal/org/app:1"), pushed, Origin::Given).unwrap();
    let _building = store.mark_in_use(own.blob);
    release(&store, &image, &BTreeSet::new());
    assert!(!store.has_blob(&manifest) && store.has_blob(&own.blob) && store.has_replica(pushed));
}
