//! Tests that layers leave the store with their blobs, but never while a sandbox needs them.

use super::indexed::{node, tar_with};
use super::*;
use crate::layer_part::LayerPart;

impl Fixture {
    fn collect(&self, holder: &str, used: &[Layer]) {
        let used = used.iter().map(|layer| layer.diff_id).collect();
        self.store.collect(holder, self.dir.path(), &used, u64::MAX).unwrap();
    }

    fn has(&self, layer: &Layer) -> bool {
        self.store.path(&layer.diff_id).is_some()
    }
}

#[test]
#[ignore = "needs root"]
fn unpacked_and_indexed_layers_and_their_own_objects_go_with_their_blobs() {
    let node = node();
    let tar = tar_with(&[b"unpacked"]);
    node.add(&tar).unwrap();
    let unpacked = layer_of(&tar);
    let tar = tar_with(&[b"shared", b"own"]);
    let blob = zstd::encode_all(&tar[..], 1).unwrap();
    let indexed =
        Layer { diff_id: layer_of(&tar).diff_id, compression: Compression::Zstd, ..layer_of(&blob) };
    node.store.import(&indexed, &LayerPart::Blob, file_of(&blob)).unwrap();
    let kept = node.index(&tar_with(&[b"shared"]));

    node.store.mark_orphaned(&[unpacked.blob, indexed.blob].into()).unwrap();
    node.collect("me", &[]);

    assert_eq!([unpacked, indexed, kept].map(|layer| node.has(&layer)), [false, false, true]);
    assert_eq!((node.count("data"), node.count("objects")), (1, 1));
}

#[test]
#[ignore = "needs root"]
fn an_orphan_stays_while_another_holder_or_its_new_sandbox_claims_it() {
    let node = node();
    let layer = node.index(&tar_with(&[b"file"]));
    node.store.claim_for_sandbox("other", node.dir.path(), "new", &[layer.diff_id].into()).unwrap();
    node.store.mark_orphaned(&[layer.blob].into()).unwrap();

    node.collect("other", &[]);
    node.store.merge_sandbox_claims("other", &BTreeSet::new()).unwrap();
    node.collect("me", &[]);
    assert!(node.has(&layer), "the sandbox is being created");

    node.collect("other", &[layer]);
    node.store.merge_sandbox_claims("other", &["new".to_owned()].into()).unwrap();
    node.collect("me", &[]);
    assert!(node.has(&layer), "the sandbox exists");

    node.collect("other", &[]);
    assert!(!node.has(&layer));
}
