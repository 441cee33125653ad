//! Garbage collection of superseded checkpoints and the checkpoints of deleted sandboxes.

use super::*;

const NONE: &BTreeSet<Digest> = &BTreeSet::new();

/// Stores a checkpoint as a replica node would.
async fn checkpoint(store: &Store, sandbox: &str, layers: &[(&str, &[u8])]) -> (Digest, Image) {
    let (digest, image) = image(store, layers, &format!("OF={sandbox}")).await;
    store.pull_unnamed(&pinned(sandbox, digest), digest).await.unwrap();
    (digest, image)
}

fn pinned(sandbox: &str, digest: Digest) -> Reference {
    Reference::local("org", sandbox, Version::Digest(digest)).unwrap()
}

fn collect_without(store: &Store, deleted: &str, needed: &BTreeSet<Digest>) -> u64 {
    let mut repositories = store.retirable_repositories().unwrap();
    repositories.retain(|repository| *repository == format!("org/{deleted}"));
    store.retire_repositories(&repositories, needed).unwrap();
    store.collect(needed, NONE, u64::MAX).unwrap().blobs
}

#[tokio::test]
async fn deleted_sandbox_checkpoints_are_collected_except_shared_layers() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    checkpoint(&store, "gone", &[("shared", b"shared")]).await;
    checkpoint(&store, "gone", &[("shared", b"shared"), ("a", b"a")]).await;
    let (_, unreported) = checkpoint(&store, "lives", &[("shared", b"shared"), ("b", b"b")]).await;
    assert_eq!(store.local_names().unwrap(), []);

    assert_eq!(collect_without(&store, "gone", NONE), 5, "two manifests and configurations, one layer");

    assert!(unreported.layers.iter().all(|layer| store.open_local(&layer.blob).is_some()));
    assert_eq!(store.unnamed_repositories(), ["org/lives"]);
}

#[tokio::test]
async fn superseded_checkpoint_is_evicted_under_disk_pressure() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (old, _) = checkpoint(&store, "lives", &[("shared", b"shared"), ("a", b"a")]).await;
    let (new, image) = checkpoint(&store, "lives", &[("shared", b"shared"), ("b", b"b")]).await;
    let collect =
        |needed: Digest, budget_bytes| store.collect(&[needed].into(), NONE, budget_bytes).unwrap().blobs;
    assert_eq!(collect(new, 0), 0, "all blobs are within the grace period");

    store.supersede(&pinned("lives", old));

    assert_eq!(collect(new, u64::MAX), 0, "a backup may ask for it");
    assert_eq!(collect(old, 0), 0, "the record still references it");
    assert_eq!(collect(new, 0), 3, "manifest, configuration, own layer");
    assert!(image.layers.iter().all(|layer| store.open_local(&layer.blob).is_some()));
}

#[tokio::test]
async fn in_use_image_retains_shared_layers() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    checkpoint(&store, "gone", &[("base", b"base")]).await;
    let (fetched, _) = image(&store, &[("base", b"base"), ("b", b"b")], "A=1").await;

    let in_use = store.mark_in_use(fetched);

    assert_eq!(collect_without(&store, "gone", NONE), 2, "manifest and configuration");
    drop(in_use);
    assert_eq!(collect_without(&store, "gone", NONE), 1);
}

#[tokio::test]
async fn capture_is_retained_during_grace_period_and_while_needed() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (captured, _) = checkpoint(&store, "gone", &[("a", b"a")]).await;
    let record = store.set_name(&pinned("gone", captured), captured, Origin::Given).unwrap();
    assert_eq!(collect_without(&store, "gone", NONE), 0, "its snapshot may not be recorded yet");

    store.names().set(&NameRecord { set_ms: record.set_ms - 3_601_000, ..record }).unwrap();

    assert_eq!(collect_without(&store, "another", NONE), 0);
    assert_eq!(collect_without(&store, "gone", &[captured].into()), 0);
    assert_eq!(collect_without(&store, "gone", NONE), 3);
    assert_eq!(store.local_names().unwrap(), []);
}

#[tokio::test]
async fn collected_layers_are_listed_across_restarts_until_they_are_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let store = store_at(dir.path());
    let (_, gone) = checkpoint(&store, "gone", &[("shared", b"shared"), ("a", b"a"), ("pruned", b"p")]).await;
    checkpoint(&store, "lives", &[("shared", b"shared")]).await;
    let [shared, own, pruned] = [0, 1, 2].map(|at| gone.layers[at].blob);
    store.blobs().remove(&pruned).unwrap();

    collect_without(&store, "gone", NONE);

    let store = store_at(dir.path());
    let collected = store.collected_blobs(usize::MAX).unwrap();
    assert_eq!([shared, own, pruned].map(|blob| collected.contains(&blob)), [false, true, true]);
    layer(&store, "a", b"a").await;
    let collected = store.collected_blobs(usize::MAX).unwrap();
    assert!(!collected.contains(&own), "it was stored again");
    store.forget_collected(&collected).unwrap();
    assert_eq!(store.collected_blobs(usize::MAX).unwrap(), []);
}
