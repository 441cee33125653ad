//! Tests that no layer is written into the disk reserve, and that layers can be removed from a full disk.

use super::indexed::{node, objects, tar_with};
use super::*;
use crate::disk_space::NoSpace;
use crate::embedded::storage::test_mount::TestMount;
use crate::layer_part::LayerPart;

/// Returns a store on a file system of 8 MiB, of which 1 MiB is reserved.
fn small_store() -> (LayerStore, TestMount) {
    let mount = TestMount::new(Path::new("tmpfs"), &["-t", "tmpfs", "-o", "size=8m"]);
    (LayerStore::open(&mount.path()).unwrap().with_indexed_layers().unwrap(), mount)
}

/// Returns the size that did not fit, after checking that nothing of it is left.
#[track_caller]
fn refused<T: std::fmt::Debug>(store: &LayerStore, result: Result<T, LayerError>) -> u64 {
    let stat = rustix::fs::statvfs(&store.dir).unwrap();
    assert!((stat.f_blocks - stat.f_bfree) * stat.f_frsize < 64 << 10);
    match result {
        Err(LayerError::Io(cause)) => NoSpace::of(&cause).unwrap_or_else(|| panic!("{cause}")).bytes,
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "needs root"]
fn a_compressed_layer_stops_at_the_reserve_and_its_retry_fails_at_once() {
    let files: Vec<Vec<u8>> = (1..=15).map(|byte| vec![byte; 512 << 10]).collect();
    let tar = tar_with(&files.iter().map(Vec::as_slice).collect::<Vec<_>>());
    let blob = zstd::encode_all(&tar[..], 1).unwrap();
    let layer = Layer { diff_id: layer_of(&tar).diff_id, compression: Compression::Zstd, ..layer_of(&blob) };
    let unpack = |store: &LayerStore| store.add(&layer, file_of(&blob));
    let index = |store: &LayerStore| store.import(&layer, &LayerPart::Blob, file_of(&blob)).map(drop);

    for import in [&unpack as &dyn Fn(&LayerStore) -> _, &index] {
        let (store, _mount) = small_store();
        assert!(refused(&store, import(&store)) < 8 << 20);
        assert!(refused(&store, import(&store)) > 8 << 20, "the retry was not refused in advance");
    }
}

#[test]
#[ignore = "needs root"]
fn an_uncompressed_layer_is_refused_in_advance_and_a_lazy_file_stops_at_the_reserve() {
    let (tar, peer, (store, _mount)) = (tar_with(&[&vec![1; 10 << 20]]), node(), small_store());
    let layer = peer.index(&tar);
    let fetch = |part: LayerPart| store.import(&layer, &part, file_of(&peer.export(&layer, part.clone())));

    assert_eq!(refused(&store, store.add(&layer, file_of(&tar))), tar.len() as u64);
    fetch(LayerPart::Index).unwrap();
    assert!(refused(&store, fetch(objects(&[0]))) < 8 << 20);
}

#[test]
#[ignore = "needs root"]
fn a_file_of_zeros_may_be_larger_than_the_disk() {
    let (tar, (store, _mount)) = (tar_with(&[&vec![0; 10 << 20]]), small_store());
    let blob = zstd::encode_all(&tar[..], 1).unwrap();
    let layer = Layer { diff_id: layer_of(&tar).diff_id, compression: Compression::Zstd, ..layer_of(&blob) };

    store.import(&layer, &LayerPart::Blob, file_of(&blob)).unwrap();
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_is_cleared_of_unused_layers_only() {
    let (store, mount) = small_store();
    let [used, unused] = [1, 2].map(|byte| {
        let tar = tar_with(&[&vec![byte; 64 << 10]]);
        store.add(&layer_of(&tar), file_of(&tar)).unwrap();
        layer_of(&tar).diff_id
    });
    store.mark_orphaned(&[used, unused].into()).unwrap();
    let filled = fs::write(mount.path().join("filler"), vec![1; 8 << 20]);
    assert_eq!(filled.unwrap_err().kind(), io::ErrorKind::StorageFull);

    store.collect("me", &mount.path(), &[used].into(), u64::MAX).unwrap();

    assert_eq!([used, unused].map(|layer| store.path(&layer).is_some()), [true, false]);
    assert_eq!(store.claimed().unwrap(), [used].into());
}
