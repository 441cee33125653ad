//! Crashes the store at each of its syncs, and checks that it opens again with everything that it acknowledged.

use atoll_faulty_disk::{Crash, FaultyDisk};

use super::*;

/// What an operation has promised.
enum Promise {
    Blob(Digest),
    Image(Digest),
    /// The tag has this target, or a later one.
    Tag(NameRecord),
}

fn tag() -> Reference {
    Reference::local("org", "app", Version::Tag("v1".to_owned())).unwrap()
}

/// Uses every kind of durable write, and reports each promise as it is made.
async fn write(store: &Store, mut promise: impl FnMut(Promise)) {
    promise(Promise::Blob(store.put_bytes(b"pushed").await.unwrap()));

    let download = vec![7; 10_000];
    let (digest, bytes) = (Digest::of(&download), download.len() as u64);
    let mut writer = store.blobs().resume_writer(&digest, bytes).await.unwrap();
    writer.write(&download[writer.written() as usize..]).await.unwrap();
    promise(Promise::Blob(writer.finish(Some(&digest)).await.unwrap().0));

    let (manifest, base) = image(store, &[("base", b"base")], "A=1").await;
    promise(Promise::Image(manifest));
    promise(Promise::Tag(store.set_name(&tag(), manifest, Origin::Given).unwrap()));

    let changes = store.read_layer(Box::new(&b"changes"[..])).await.unwrap();
    let (checkpoint, _) = store.commit_capture(&base, &[], changes).await.unwrap();
    promise(Promise::Image(checkpoint));
    promise(Promise::Tag(store.set_name(&tag(), checkpoint, Origin::Given).unwrap()));
    promise(Promise::Tag(store.set_name(&tag(), checkpoint, Origin::Removed).unwrap()));
}

async fn check<'a>(dir: &Path, promises: impl Iterator<Item = &'a Promise>, crash: &str) -> Store {
    let store = store_at(dir);
    for digest in store.digests().unwrap() {
        assert!(!store.remove_if_corrupt(digest).await, "{crash}: {digest} is corrupt");
    }
    let record = store.local_record(&tag());
    assert!(record.iter().all(|record| store.has_replica(record.digest)), "{crash}: the tag has no image");
    assert_eq!(fs::read_dir(dir.join("names")).unwrap().count(), record.iter().count(), "{crash}: leftovers");
    for promise in promises {
        match promise {
            Promise::Blob(digest) => assert!(store.open_local(digest).is_some(), "{crash}: a blob is lost"),
            Promise::Image(manifest) => assert!(store.has_replica(*manifest), "{crash}: an image is lost"),
            Promise::Tag(set) => {
                assert!(
                    record.as_ref().is_some_and(|found| found.set_ms >= set.set_ms),
                    "{crash}: a tag is lost"
                )
            }
        }
    }
    store
}

mod faults {
    use super::*;

    #[tokio::test]
    #[ignore = "mounts file systems for each crash point; deploy/test.sh faults"]
    async fn a_crash_at_any_sync_loses_nothing_acknowledged() {
        let dir = tempfile::tempdir().unwrap();
        let disk = FaultyDisk::mount(dir.path()).expect("this test needs FUSE");
        disk.record_crash_points();
        let mut promises = Vec::new();
        write(&store_at(&dir.path().join("store")), |promise| {
            promises.push((disk.crash_point_count(), promise))
        })
        .await;
        let points = disk.take_crash_points();
        assert!(points.len() > 2 * promises.len());

        for (number, point) in points.iter().enumerate() {
            let made = || promises.iter().filter(|(from, _)| *from <= number).map(|(_, promise)| promise);
            let [lost, killed, later] = [(); 3].map(|()| tempfile::tempdir().unwrap());

            let _disk = point.mount(Crash::PowerLoss, lost.path()).unwrap();
            let store =
                check(&lost.path().join("store"), made(), &format!("power loss at sync {number}")).await;
            write(&store, drop).await;

            // The next process relies on whatever it finds, so that must survive a power loss too.
            let disk = point.mount(Crash::Kill, killed.path()).unwrap();
            let store = check(&killed.path().join("store"), made(), &format!("kill at sync {number}")).await;
            let blobs = store.digests().unwrap().into_iter().map(Promise::Blob);
            let found: Vec<Promise> = blobs.chain(store.local_record(&tag()).map(Promise::Tag)).collect();
            let _disk = disk.after_power_loss(later.path()).unwrap();
            check(
                &later.path().join("store"),
                found.iter(),
                &format!("kill at sync {number}, then power loss"),
            )
            .await;
            write(&store, drop).await;
        }
    }
}
