//! Checks the hard links of restored disks against the kernel's view of the overlay.

use super::super::hard_links::{BYTES_MAX, PATHS_MAX};
use super::*;

/// Returns a captured image that has `tars` on top of a base layer.
fn capture(fixture: &Fixture, tars: &[Vec<u8>]) -> Image {
    let base = linked(Tar::new(), "base", b"", &["base-link"]).end();
    let mut image = Image::named("capture");
    for tar in std::iter::once(&base).chain(tars) {
        fixture.add(tar).unwrap();
        let layer = layer_of(tar);
        image.layers.push(layer);
        image.config.labels.insert(Image::CAPTURE_LABEL.to_owned(), layer.diff_id.to_string());
    }
    image
}

fn linked(tar: Tar, path: &str, content: &[u8], links: &[&str]) -> Tar {
    links.iter().fold(tar.file(path, content), |tar, link| tar.link(EntryType::Link, link, path))
}

/// Restores `image`, and checks that its files are unchanged. Also returns the paths in the writable layer.
fn restore(fixture: &Fixture, image: &Image) -> (Overlay, Vec<String>) {
    let [lower, merged, upper, work] = ["lower", "merged", "upper", "work"].map(|name| fixture.subdir(name));
    let stack = fixture.store.stack(image).unwrap().unwrap();
    fixture.store.restore_hard_links(image, &stack, &upper).unwrap();

    let _lower = Overlay::mount(&lower, &stack, None);
    let overlay = Overlay::mount(&merged, &stack, Some((&upper, &work)));
    let below_root = |root: &Path| tree(root).into_iter().skip(1).collect::<Vec<_>>();
    assert_eq!(below_root(&merged), below_root(&lower));
    let copied = below_root(&upper).into_iter().map(|(path, _)| path.escape_ascii().to_string()).collect();
    (overlay, copied)
}

#[test]
#[ignore = "needs root"]
fn a_write_reaches_every_name_that_is_still_linked() {
    let fixture = Fixture::new();
    let dir = Tar::new().entry(EntryType::Directory, b"dir", b"", b"", 1000);
    let first = linked(dir, "a", b"old", &["dir/b", "deleted", "replaced", "opaque/c", "symlink/b"]);
    let second = Tar::new()
        .file(".wh.deleted", b"")
        .file("replaced", b"other")
        .file("opaque/.wh..wh..opq", b"")
        .file("dir/unrelated", b"")
        .link(EntryType::Symlink, "symlink", "dir");

    let (overlay, copied) = restore(&fixture, &capture(&fixture, &[first.end(), second.end()]));

    assert_eq!(copied, ["a", "dir", "dir/b"]);
    fs::write(overlay.merged.join("a"), "new").unwrap();
    assert_eq!(fs::read_to_string(overlay.merged.join("dir/b")).unwrap(), "new");
}

#[test]
#[ignore = "needs root"]
fn files_beyond_the_limits_stay_in_their_layers() {
    let fixture = Fixture::new();
    let large = linked(Tar::new(), "large", &vec![0; BYTES_MAX as usize], &["large-link"]);
    let sizes = linked(large, "small", b"x", &["small-link"]);
    let many = (0..PATHS_MAX).fold(Tar::new().file("many", b""), |tar, number| {
        tar.link(EntryType::Link, &number.to_string(), "many")
    });

    let (_overlay, copied) = restore(&fixture, &capture(&fixture, &[sizes.end(), many.end()]));

    assert_eq!(copied, ["small", "small-link"]);
}

#[test]
#[ignore = "needs root"]
fn an_image_that_is_built_on_a_capture_copies_nothing() {
    let fixture = Fixture::new();
    let mut image = capture(&fixture, &[linked(Tar::new(), "a", b"", &["b"]).end()]);
    let step = Tar::new().file("built", b"").end();
    fixture.add(&step).unwrap();
    image.layers.push(layer_of(&step));

    let (_overlay, copied) = restore(&fixture, &image);

    assert!(copied.is_empty(), "{copied:?}");
}
