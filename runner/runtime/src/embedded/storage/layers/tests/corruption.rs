//! Tests that a corrupt object reaches no new layer, and is found and repaired.

use super::indexed::{node, objects, tar_with};
use super::*;
use crate::embedded::storage::layers::indexed::open_content;
use crate::layer_part::{LayerPart, ObjectId};

/// Reads the file with this number from a layer that [`tar_with`] has created.
pub(super) fn read(store: &LayerStore, layer: &Layer, number: usize) -> io::Result<Vec<u8>> {
    let root = store.path(&layer.diff_id).ok_or(io::ErrorKind::NotFound)?;
    let mut content = Vec::new();
    let mut file = open_content(File::open(root.join(number.to_string()))?, b"", &[root], None)?;
    io::Read::read_to_end(&mut file, &mut content).map(|_| content)
}

fn damage(node: &Fixture, content: &[u8], change: fn(&mut Vec<u8>)) {
    let mut damaged = content.to_vec();
    change(&mut damaged);
    fs::write(node.store.dir.join("objects").join(Digest::of(content).hex()), damaged).unwrap();
}

fn flip_bit(content: &mut [u8]) {
    *content.last_mut().unwrap() ^= 1;
}

#[test]
#[ignore = "needs root"]
fn a_new_layer_repairs_a_corrupt_file_that_it_shares() {
    let changes: [fn(&mut Vec<u8>); 3] = [|it| flip_bit(it), |it| it.truncate(1), |it| it.push(0)];
    for shared in [b"shared".to_vec(), vec![7; (1 << 20) + 1]] {
        for change in changes {
            let node = node();
            let old = node.index(&tar_with(&[&shared, b"old"]));
            damage(&node, &shared, change);

            let new = node.index(&tar_with(&[&shared, b"new"]));

            assert!([new, old].iter().all(|layer| read(&node.store, layer, 0).unwrap() == shared));
            let pooled = node.store.dir.join("objects").join(Digest::of(&shared).hex());
            assert_eq!(fs::metadata(pooled).unwrap().nlink(), 3, "the file is still stored once");
        }
    }
}

#[test]
#[ignore = "needs root"]
fn a_lazy_layer_fetches_a_file_whose_local_copy_is_corrupt() {
    let (source, lazy) = (node(), node());
    let old = lazy.index(&tar_with(&[b"shared", b"old"]));
    let new = source.index(&tar_with(&[b"shared", b"new"]));
    lazy.fetch(&source, &new, LayerPart::Index);
    damage(&lazy, b"shared", |it| flip_bit(it));

    assert!(!lazy.store.reuse_object(&new, ObjectId(0)));
    lazy.fetch(&source, &new, objects(&[0]));

    assert!([new, old].iter().all(|layer| read(&lazy.store, layer, 0).unwrap() == b"shared"));
}

#[test]
#[ignore = "needs root"]
fn verification_drops_corrupt_files_until_the_blob_restores_them() {
    let (node, tar) = (node(), tar_with(&[b"damaged", b"intact"]));
    let layer = node.index(&tar);
    assert_eq!(node.store.list_indexed().unwrap(), [layer.diff_id]);
    assert_eq!(node.store.verify(&layer.diff_id).unwrap(), 0);
    let open_in_a_sandbox = File::open(node.store.layer_dir(&layer.diff_id).join("data/0")).unwrap();
    damage(&node, b"damaged", |it| flip_bit(it));

    assert_eq!(node.store.verify(&layer.diff_id).unwrap(), 1);

    assert!(node.store.is_incomplete(&layer) && node.store.export(&layer, objects(&[0])).is_none());
    read(&node.store, &layer, 0).unwrap_err();
    assert_eq!(read(&node.store, &layer, 1).unwrap(), b"intact");
    node.index(&tar);
    assert!(!node.store.is_incomplete(&layer));
    assert_eq!(read(&node.store, &layer, 0).unwrap(), b"damaged");
    assert_eq!(io::read_to_string(open_in_a_sandbox).unwrap(), "damaged");
}
