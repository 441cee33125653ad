//! At the limits of the layer format, a tree is either restored or rejected when it is saved.

use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use rustix::fs::{FileType, Mode, OFlags, fsetxattr, mkdirat, mknodat, openat};

use super::*;

fn save_error(upper: &Path) -> String {
    diff::write_layer(&OverlayDirs::plain(upper), io::sink()).unwrap_err().to_string()
}

/// Creates and opens a directory whose path below `root` has `256 * depth - 1` bytes.
fn nested(root: &Path, depth: usize) -> OwnedFd {
    let name = "d".repeat(255);
    (0..depth).fold(File::open(root).unwrap().into(), |parent, _| {
        let _ = mkdirat(&parent, &name, Mode::RWXU);
        openat(&parent, &name, OFlags::DIRECTORY, Mode::empty()).unwrap()
    })
}

#[test]
#[ignore = "needs root"]
fn path_length_limit_is_enforced_on_save() {
    let fixture = Fixture::new();
    let upper = fixture.subdir("upper");
    let deepest = nested(&upper, 16);
    fsetxattr(&deepest, unpack::OPAQUE_XATTR, b"y", XattrFlags::empty()).unwrap();
    mknodat(nested(&upper, 15), "w".repeat(255), FileType::CharacterDevice, Mode::empty(), 0).unwrap();

    let saved = diff_of(&upper);
    assert!(diff_of(&fixture.add(&saved).unwrap()) == saved);

    mkdirat(&deepest, "x", Mode::RWXU).unwrap();
    assert!(save_error(&upper).contains("longer than 4095 bytes"));
}

#[test]
fn the_largest_sparse_file_is_restored() {
    let fixture = Fixture::new();
    let upper = fixture.subdir("upper");
    let size = Limits::default().file_bytes;
    File::create(upper.join("sparse")).unwrap().write_all_at(b"end", size - 3).unwrap();

    let restored = File::open(fixture.add(&diff_of(&upper)).unwrap().join("sparse")).unwrap();

    let mut end = [0; 3];
    restored.read_exact_at(&mut end, size - 3).unwrap();
    assert_eq!((&end, restored.metadata().unwrap().len()), (b"end", size));
}

#[test]
fn extended_attributes_that_cannot_be_restored_are_rejected() {
    let many: Vec<String> = (0..129).map(|number| format!("user.{number}")).collect();
    for (names, expected) in [(many, "more than 128"), (vec!["user.a=b".to_owned()], "'='")] {
        let fixture = Fixture::new();
        let upper = fixture.subdir("upper");
        let file = File::create(upper.join("file")).unwrap();
        for name in names {
            fsetxattr(&file, name, b"", XattrFlags::empty()).unwrap();
        }

        let error = save_error(&upper);

        assert!(error.contains("/file") && error.contains(expected), "{error}");
    }
}
