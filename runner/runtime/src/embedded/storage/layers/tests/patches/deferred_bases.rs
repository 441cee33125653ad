//! Tests that a restore reads a patch's base from its blob, and unpacks the base only if it becomes visible.

use super::*;

const FILES: [&str; 2] = ["a/db", "db"];

/// Saves two large files with holes, and then a patch of each. Also returns a copy of the first state.
fn patched_disk() -> (Disk, PathBuf) {
    let (mut disk, mut rng) = (Disk::new(), StdRng::seed_from_u64(0));
    let first = disk.fixture.subdir("first");
    fs::create_dir(disk.root.join("a")).unwrap();
    for name in FILES {
        let file = File::create(disk.root.join(name)).unwrap();
        for offset in [0, 3 << 20, FILE_BYTES_MIN] {
            file.write_all_at(&rng.random::<[u8; 31]>().repeat(12_000), offset).unwrap();
        }
    }
    disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
    assert!(Command::new("cp").arg("-aT").arg(&disk.root).arg(&first).status().unwrap().success());
    for name in FILES {
        let file = open(&disk.root.join(name));
        file.write_all_at(b"row", (3 << 20) + BLOCK_BYTES).unwrap();
        // A new size reveals the change regardless of the resolution of timestamps.
        file.set_len(2 * FILE_BYTES_MIN).unwrap();
    }
    disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
    (disk, first)
}

fn has_unpacked_bases(disk: &Disk) -> bool {
    FILES.iter().any(|name| fs::metadata(disk.unpacked(0).join(name)).unwrap().blocks() * 512 >= BLOCK_BYTES)
}

fn flip_bit(tar: &mut [u8]) {
    tar[100_000] ^= 1;
}

#[test]
#[ignore = "needs root"]
fn restores_do_not_unpack_the_base() {
    let (mut disk, _) = patched_disk();
    disk.assert_restores("the first restore");

    open(&disk.root.join("db")).write_all_at(b"later", 2 * FILE_BYTES_MIN).unwrap();
    disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
    disk.assert_restores("a later restore");

    assert!(!has_unpacked_bases(&disk));
}

#[test]
#[ignore = "needs root"]
fn a_base_is_unpacked_before_it_becomes_visible() {
    for compression in [Compression::None, Compression::Zstd] {
        let (mut disk, first) = patched_disk();
        disk.import().unwrap();
        disk.layers.truncate(1);
        disk.root = first;
        if compression == Compression::Zstd {
            let (_, layer, tar) = &mut disk.layers[0];
            *tar = zstd::encode_all(tar.as_slice(), 3).unwrap();
            *layer = Layer { diff_id: layer.diff_id, compression, ..layer_of(tar) };
        }

        assert!(disk.fixture.store.stack(&disk.image()).is_err());
        disk.assert_restores(&format!("{compression:?}"));
    }
}

#[test]
#[ignore = "needs root"]
fn a_blob_that_has_become_corrupt_is_rejected_and_requested_again() {
    for case in ["patched", "visible"] {
        let (mut disk, first) = patched_disk();
        disk.import().unwrap();
        if case == "visible" {
            disk.layers.truncate(1);
            disk.root = first;
        } else {
            for name in FILES {
                open(&disk.root.join(name)).write_all_at(b"later", 2 * FILE_BYTES_MIN).unwrap();
            }
            disk.save(LayerFormat::Patches, 0, ReadMode::Quiesced, || ()).unwrap();
        }

        flip_bit(&mut disk.layers[0].2);
        disk.import().unwrap_err();

        assert!(!matches!(disk.fixture.store.stack(&disk.image()), Ok(Some(_))), "{case}");
        let wanted = disk.fixture.store.blobs_to_import(&disk.image());
        assert!(wanted.contains(&disk.layers[0].1.blob), "{case}");
        flip_bit(&mut disk.layers[0].2);
        disk.assert_restores(case);
    }
}
