//! Tests unusual tars that Docker accepts. `docker.rs` checks the same tars against a real engine.

use super::*;

/// Returns a tar with one file, after `change` has modified its header.
fn with_header(content: &[u8], change: impl FnOnce(&mut [u8])) -> Vec<u8> {
    let mut tar = Tar::new().file("d/f", content).end();
    change(&mut tar[..512]);
    tar[148..156].fill(b' ');
    // Some old writers add the bytes as signed numbers.
    let sum: i32 = tar[..512].iter().map(|byte| i32::from(byte.cast_signed())).sum();
    tar[148..155].copy_from_slice(format!("{sum:06o}\0").as_bytes());
    tar
}

/// Returns a sparse file in an old PAX format, written by GNU tar.
fn sparse(version: &str) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    fs::create_dir(dir.path().join("d")).unwrap();
    rustix::io::pwrite(File::create(dir.path().join("d/f")).unwrap(), b"data", 1 << 16).unwrap();
    run("tar", &["--format=pax", &format!("--sparse-version={version}"), "-cSf", "x.tar", "d/f"], dir.path());
    let tar = fs::read(dir.path().join("x.tar")).unwrap();
    assert!(tar.len() < 1 << 16, "the file is not sparse");
    tar
}

/// Returns each tar with its description and the content of its file `d/f`.
pub(super) fn cases() -> Vec<(&'static str, Vec<u8>, Vec<u8>)> {
    let data = |name, tar| (name, tar, b"data".to_vec());
    let file = || Tar::new().file("d/f", b"data");
    let after_hole = [vec![0; 1 << 16], b"data".to_vec()].concat();
    let device = file().entry(EntryType::Char, b"d/null", b"", b"", 0);
    let linked_dir = Tar::new().link(EntryType::Directory, "d", "").link(EntryType::Symlink, "l", "/d");
    vec![
        data("no end marker", file().0),
        data("no padding", file().0[..516].to_vec()),
        data("half of the padding", file().0[..768].to_vec()),
        data("a signed checksum", with_header(b"data", |header| header[265] = 0xe9)),
        ("an empty size field", with_header(b"", |header| header[124..136].fill(0)), Vec::new()),
        data("empty PAX values", Tar::new().pax(b"8 path=\n8 size=\n").file("d/f", b"data").end()),
        data("dots within the root", Tar::new().file("d/e/../f", b"data").end()),
        data("a file in place of the root", file().file(".", b"").end()),
        data("a path through a link", linked_dir.file("l/f", b"data").end()),
        data("a file in place of a directory", Tar::new().file("d/f/e/g", b"").file("d/f", b"data").end()),
        data("a hard link to a device", device.link(EntryType::Link, "d/zero", "d/null").end()),
        data(
            "a trusted attribute",
            Tar::new().pax(b"28 SCHILY.xattr.trusted.a=b\n").file("d/f", b"data").end(),
        ),
        data("a user attribute on a link", {
            file().pax(b"25 SCHILY.xattr.user.a=b\n").link(EntryType::Symlink, "l", "d").end()
        }),
        ("sparse format 0.0", sparse("0.0"), after_hole.clone()),
        ("sparse format 0.1", sparse("0.1"), after_hole),
    ]
}

#[test]
#[ignore = "needs root"]
fn unusual_tars_are_unpacked_and_indexed() {
    for (name, tar, content) in cases() {
        let fixture = Fixture::new();
        let root = fixture.add(&tar).unwrap_or_else(|error| panic!("{name}: {error}"));
        assert!(fs::read(root.join("d/f")).unwrap() == content, "{name}");

        let node = indexed::node();
        let stub = node.store.path(&node.index(&tar).diff_id).unwrap().join("d/f");
        assert_eq!(fs::metadata(stub).unwrap().len(), content.len() as u64, "{name}");
    }
}

#[test]
#[ignore = "needs root"]
fn compression_is_detected_from_the_content() {
    let tar = Tar::new().file("hello", b"hello").end();
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    gzip.write_all(&tar).unwrap();
    let zstd = zstd::encode_all(tar.as_slice(), 3).unwrap();
    let after_skippable_frame = [[0x50, 0x2a, 0x4d, 0x18, 0, 0, 0, 0].as_slice(), &zstd].concat();

    for blob in [tar.clone(), gzip.finish().unwrap(), zstd, after_skippable_frame] {
        for compression in [Compression::Gzip, Compression::Zstd] {
            Fixture::new().store.add(&Layer { compression, ..layer_of(&tar) }, file_of(&blob)).unwrap();
        }
    }
}
