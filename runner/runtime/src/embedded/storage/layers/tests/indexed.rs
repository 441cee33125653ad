//! Tests indexed layers without mounting them, so that the tests run on every kernel.

use super::*;
use crate::embedded::storage::layers::indexed::ObjectRequester;
use crate::layer_part::{LayerEvent, LayerPart, ObjectId};

pub(super) fn node() -> Fixture {
    let fixture = Fixture::new();
    Fixture { store: fixture.store.with_indexed_layers().unwrap(), dir: fixture.dir }
}

pub(super) fn tar_with(contents: &[&[u8]]) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    for (number, content) in contents.iter().enumerate() {
        fs::write(dir.path().join(number.to_string()), content).unwrap();
    }
    diff_of(dir.path())
}

pub(super) fn objects(ids: &[u32]) -> LayerPart {
    LayerPart::Objects(ids.iter().copied().map(ObjectId).collect())
}

impl Fixture {
    pub(super) fn index(&self, tar: &[u8]) -> Layer {
        self.store.import(&layer_of(tar), &LayerPart::Blob, file_of(tar)).unwrap();
        layer_of(tar)
    }

    pub(super) fn export(&self, layer: &Layer, part: LayerPart) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.store.export(layer, part).unwrap()(&mut bytes).unwrap();
        bytes
    }

    pub(super) fn fetch(&self, source: &Fixture, layer: &Layer, part: LayerPart) -> Vec<ObjectId> {
        self.store.import(layer, &part, file_of(&source.export(layer, part.clone()))).unwrap()
    }

    /// Returns the checkpoint of a sandbox that has renamed the layer's directory `dir`.
    fn checkpoint_of_rename(&self, layer: &Layer) -> BTreeMap<Vec<u8>, String> {
        lsetxattr(self.subdir("upper/new"), "trusted.overlay.redirect", b"dir", XattrFlags::empty()).unwrap();
        let lowers = vec![self.store.path(&layer.diff_id).unwrap()];
        let requester =
            Some(ObjectRequester { store: self.store.clone(), layers: vec![*layer], fifo: self.events() });
        let mut tar = Vec::new();
        diff::write_layer(
            &OverlayDirs {
                upper: self.subdir("upper"),
                lowers,
                requester,
                tracker: None,
                changed_inodes: None,
                _hold: None,
            },
            &mut tar,
        )
        .unwrap();
        tree(&self.add(&tar).unwrap().join("new/tree"))
    }

    /// A regular file that stands in for the FIFO.
    fn events(&self) -> PathBuf {
        self.dir.path().join("events")
    }

    pub(super) fn count(&self, dir: &str) -> usize {
        fs::read_dir(self.store.dir.join(dir)).unwrap().count()
    }
}

#[test]
#[ignore = "needs root"]
fn checkpoints_read_the_same_files_from_indexed_and_unpacked_layers() {
    for seed in 0..3 {
        let (unpacked, source, lazy) = (Fixture::new(), node(), node());
        let mut mutator = Mutator::new(seed, &unpacked.subdir("image/dir/tree"));
        (0..40).for_each(|_| mutator.mutate());
        fs::write(
            mutator.root.join("holes"),
            [vec![0; 1 << 20], vec![1; 1 << 16], vec![0; 1 << 16]].concat(),
        )
        .unwrap();
        let tar = diff_of(&unpacked.subdir("image"));
        unpacked.add(&tar).unwrap();
        let layer = source.index(&tar);
        lazy.fetch(&source, &layer, LayerPart::Index);
        assert!(lazy.store.is_incomplete(&layer));
        lazy.index(&tar);

        assert!(!lazy.store.is_incomplete(&layer));
        let expected = unpacked.checkpoint_of_rename(&layer);
        assert_eq!(source.checkpoint_of_rename(&layer), expected, "seed {seed}");
        assert_eq!(lazy.checkpoint_of_rename(&layer), expected, "seed {seed}");
    }
}

#[test]
#[ignore = "needs root"]
fn checkpoints_request_the_objects_that_they_lack() {
    let (source, lazy) = (node(), node());
    fs::write(source.subdir("image").join("a"), "not renamed").unwrap();
    fs::write(source.subdir("image/dir/tree").join("file"), "renamed").unwrap();
    let layer = source.index(&diff_of(&source.subdir("image")));
    lazy.fetch(&source, &layer, LayerPart::Index);
    File::create(lazy.events()).unwrap();

    std::thread::scope(|scope| {
        let checkpoint = scope.spawn(|| lazy.checkpoint_of_rename(&layer));
        let event: LayerEvent = loop {
            assert!(!checkpoint.is_finished(), "the checkpoint sent no request");
            if let Some((line, _)) = fs::read_to_string(lazy.events()).unwrap().split_once('\n') {
                break serde_json::from_str(line).unwrap();
            }
            std::thread::sleep(std::time::Duration::from_millis(1));
        };
        let LayerEvent::Miss { layer: requested, object } = event else { panic!("{event:?}") };
        lazy.fetch(&source, &requested, LayerPart::Objects(vec![object]));

        assert_eq!(checkpoint.join().unwrap(), source.checkpoint_of_rename(&layer));
    });
}

#[test]
#[ignore = "needs root"]
fn equal_files_are_stored_once_until_their_last_layer_is_evicted() {
    let node = node();
    let layers = [b"a", b"b"].map(|own| node.index(&tar_with(&[b"shared", own])).diff_id);
    for layer in &layers {
        let info = File::open(node.store.layer_dir(layer).join("about.json")).unwrap();
        info.set_modified(SystemTime::UNIX_EPOCH).unwrap();
    }
    for (used, objects) in [(2, 3), (1, 2), (0, 0)] {
        node.store.collect("node", node.dir.path(), &layers[..used].iter().copied().collect(), 0).unwrap();
        assert_eq!((node.count("data"), node.count("objects")), (used, objects));
    }
}

#[test]
#[ignore = "needs root"]
fn prefetch_follows_the_profile_and_skips_local_objects() {
    let (source, lazy) = (node(), node());
    let layer = source.index(&tar_with(&[b"unread", b"shared", b"read"]));
    let indexed = IndexedLayer::open(&source.store.layer_dir(&layer.diff_id)).unwrap();
    indexed.profile().append(&[2, 1, 2, 99].map(ObjectId)).unwrap();
    lazy.index(&tar_with(&[b"shared"]));

    assert_eq!(lazy.fetch(&source, &layer, LayerPart::Index), [ObjectId(2)]);
}

#[test]
#[ignore = "needs root"]
fn wrong_objects_are_rejected_and_unsynced_ones_do_not_survive_a_reboot() {
    let (source, lazy) = (node(), node());
    let layer = source.index(&tar_with(&[b"right", b"wrong"]));
    lazy.fetch(&source, &layer, LayerPart::Index);
    let has_object = || lazy.store.clone().with_indexed_layers().unwrap().reuse_object(&layer, ObjectId(0));

    lazy.store.import(&layer, &objects(&[0]), file_of(&source.export(&layer, objects(&[1])))).unwrap_err();
    assert!(!has_object());
    lazy.fetch(&source, &layer, objects(&[0]));
    assert!(has_object());
    fs::write(lazy.store.layer_dir(&layer.diff_id).join("incomplete"), "1").unwrap();
    assert!(!has_object());
}

#[test]
#[ignore = "needs root"]
fn listing_a_diff_id_gives_no_access_to_the_layer() {
    let (source, lazy, own) = (node(), node(), tar_with(&[b"own"]));
    let private = source.index(&tar_with(&[b"private"]));
    lazy.fetch(&source, &private, LayerPart::Index);
    let claim = Layer { diff_id: private.diff_id, ..layer_of(&own) };

    for node in [source, lazy] {
        let _ = node.store.import(&claim, &LayerPart::Blob, file_of(&own));
        assert!(node.store.export(&claim, LayerPart::Index).is_none());
        assert_eq!(
            node.store.missing(&Image { layers: vec![private, claim], ..Image::named("") }),
            [claim.blob]
        );
    }
}

#[test]
#[ignore = "needs root"]
fn damaged_indexes_are_rejected_or_replaced_by_the_blob() {
    let (source, tar) = (node(), tar_with(&[b"first", b"second"]));
    let layer = source.index(&tar);
    let part = source.export(&layer, LayerPart::Index);
    node().store.import(&layer, &LayerPart::Index, file_of(&part[..part.len() - 1])).unwrap_err();
    let (profile, index) = part.split_at(2);
    let index = zstd::decode_all(index).unwrap();
    for at in (0..index.len()).step_by(127) {
        let (lazy, mut damaged) = (node(), index.clone());
        damaged[at] ^= 1;
        let damaged = [profile, &zstd::encode_all(&damaged[..], 1).unwrap()].concat();
        let _ = lazy.store.import(&layer, &LayerPart::Index, file_of(&damaged));
        lazy.index(&tar);
        assert_eq!((&lazy.export(&layer, LayerPart::Index), lazy.count("data")), (&part, 1), "byte {at}");
    }
}
