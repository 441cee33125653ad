//! Crashes the layer store at each flush of its ext4 file system, whose image is on a faulty disk.

use atoll_faulty_disk::{Crash, FaultyDisk};

use super::corruption::read;
use super::indexed::{node, objects, tar_with};
use super::*;
use crate::embedded::storage::test_mount::{self, TestMount};
use crate::layer_part::LayerPart;

const IMAGE: &str = "ext4.img";

struct TestLayer {
    files: Vec<Vec<u8>>,
    tar: Vec<u8>,
    layer: Layer,
    arrival: Arrival,
}

enum Arrival {
    Unpacked,
    Indexed,
    /// The index and the first object come from a peer before the blob does.
    Lazy(Vec<(LayerPart, Vec<u8>)>),
}

impl TestLayer {
    fn new(files: &[&[u8]], arrival: Arrival) -> TestLayer {
        let tar = tar_with(files);
        TestLayer {
            files: files.iter().map(|file| file.to_vec()).collect(),
            layer: layer_of(&tar),
            tar,
            arrival,
        }
    }

    fn store_in(&self, store: &LayerStore) {
        if let Arrival::Lazy(parts) = &self.arrival {
            for (part, bytes) in parts {
                store.import(&self.layer, part, file_of(bytes)).unwrap();
            }
        }
        match self.arrival {
            Arrival::Unpacked => store.add(&self.layer, file_of(&self.tar)).unwrap(),
            _ => drop(store.import(&self.layer, &LayerPart::Blob, file_of(&self.tar)).unwrap()),
        }
    }

    /// Returns whether the layer is complete. No file that can be read may be wrong.
    fn check(&self, store: &LayerStore, crash: &str) -> bool {
        let is_complete = store.path(&self.layer.diff_id).is_some() && !store.is_incomplete(&self.layer);
        for (number, expected) in self.files.iter().enumerate() {
            match read(store, &self.layer, number) {
                Ok(content) => assert!(content == *expected, "{crash}: file {number} is wrong"),
                Err(error) => assert!(!is_complete, "{crash}: file {number}: {error}"),
            }
        }
        is_complete
    }
}

fn layers() -> Vec<TestLayer> {
    let mut lazy = TestLayer::new(&[b"fetched", b"shared", b"filled"], Arrival::Indexed);
    let peer = node();
    peer.index(&lazy.tar);
    let parts = [LayerPart::Index, objects(&[0])].map(|part| (part.clone(), peer.export(&lazy.layer, part)));
    lazy.arrival = Arrival::Lazy(parts.into());
    vec![
        TestLayer::new(&[b"synced", b"file by file"], Arrival::Unpacked),
        TestLayer::new(&[b"shared", b"first"], Arrival::Indexed),
        TestLayer::new(&[b"shared", b"second"], Arrival::Indexed),
        lazy,
    ]
}

fn open(mount: &TestMount) -> LayerStore {
    LayerStore::open(&mount.path().join("layers")).unwrap().with_indexed_layers().unwrap()
}

fn open_after_reboot(mount: &TestMount) -> LayerStore {
    for layer in fs::read_dir(mount.path().join("layers")).into_iter().flatten() {
        let marker = layer.unwrap().path().join("incomplete");
        if marker.exists() {
            fs::write(marker, "1").unwrap();
        }
    }
    open(mount)
}

fn crash_at_every_flush(mount_options: &str, layers: Vec<TestLayer>) {
    let dir = tempfile::tempdir().unwrap();
    let disk = FaultyDisk::mount(dir.path()).expect("this test needs FUSE");
    test_mount::format(&dir.path().join(IMAGE), "ext4", 16 << 20);
    File::open(dir.path()).unwrap().sync_all().unwrap();
    let mount = TestMount::new(&dir.path().join(IMAGE), &["-o", mount_options]);
    let orphan = TestLayer::new(&[b"shared", b"deleted"], Arrival::Indexed);
    let collect = |store: &LayerStore| store.collect("node", dir.path(), &BTreeSet::new(), u64::MAX).unwrap();

    disk.record_crash_points();
    let store = open(&mount);
    let mut stored_from = Vec::new();
    for layer in &layers {
        layer.store_in(&store);
        stored_from.push(disk.crash_point_count());
    }
    orphan.store_in(&store);
    store.mark_orphaned(&[orphan.layer.blob].into()).unwrap();
    let orphaned_from = disk.crash_point_count();
    collect(&store);
    let points = disk.take_crash_points();
    assert!(points.len() > 2 * layers.len());

    for (number, point) in points.iter().enumerate() {
        let (crash, dir) = (format!("flush {number} of {}", points.len()), tempfile::tempdir().unwrap());
        let _disk = point.mount(Crash::PowerLoss, dir.path()).unwrap();
        let mount = TestMount::new(&dir.path().join(IMAGE), &["-o", "loop,nobarrier"]);
        let store = open_after_reboot(&mount);
        collect(&store);
        assert!(!orphan.check(&store, &crash) || number < orphaned_from, "{crash}: an orphan is left");
        for (layer, stored_from) in layers.iter().zip(&stored_from) {
            assert!(layer.check(&store, &crash) || number < *stored_from, "{crash}: a layer is lost");
            layer.store_in(&store);
            assert!(layer.check(&store, &crash), "{crash}: a layer cannot be completed");
        }
        let names = fs::read_dir(&store.dir).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(names.filter(|name| name.as_bytes().starts_with(b".")).count(), 0, "{crash}: leftovers");
    }
}

mod faults {
    use super::*;

    #[test]
    #[ignore = "mounts a file system for each crash point; deploy/test.sh faults"]
    fn a_power_loss_at_any_flush_loses_no_acknowledged_layer() {
        let mut layers = layers();
        layers.insert(
            0,
            TestLayer::new(&[&b"synced at once"[..]; FSYNC_ENTRIES_MAX as usize + 1], Arrival::Unpacked),
        );
        crash_at_every_flush("loop", layers);
    }

    /// Every change to a directory is flushed, so this also covers a process that is killed between two changes.
    #[test]
    #[ignore = "mounts a file system for each crash point; deploy/test.sh faults"]
    fn a_crash_after_any_directory_change_loses_no_acknowledged_layer() {
        crash_at_every_flush("loop,dirsync", layers());
    }
}
