use std::io::Read;
use std::time::Duration;

use atoll_api::ids::OrganizationId;
use atoll_runtime::layer_tar::{EntryHeader, Kind, TarReader, TarWriter, Type};
use atoll_runtime::{Compression, Layer, RuntimeError};
use tokio::sync::Semaphore;

use super::compact::{DEPTH_MAX, merge};
use super::contents::FILE_BYTES_MAX;
use super::listing::open_layers;
use super::prune::prune_layers;
use super::*;
use crate::ImageSource;
use crate::store::{Registries, Store, StoreConfig};

mod patched_files;

fn organization(n: u8) -> OrganizationId {
    OrganizationId(format!("{n:032x}").parse().unwrap())
}

fn store(dir: &tempfile::TempDir) -> Store {
    Store::open(StoreConfig { dir: dir.path().to_owned(), seeds: vec![], registries: Registries::default() })
        .unwrap()
}

fn options(scope: &str, limit: usize) -> DiffOptions {
    DiffOptions { scope: scope.to_owned(), limit, with_patches: false }
}

/// Stores layers whose entries are written as `dir/`, `file=content`, `link>target`, `symlink@target` or the name of a
/// marker.
async fn layers(store: &Store, descriptions: &[&str]) -> Vec<Layer> {
    let mut layers = Vec::new();
    for description in descriptions {
        let mut bytes = Vec::new();
        let mut tar = TarWriter::new(&mut bytes);
        for entry in description.split(' ') {
            let (path, value) = entry.split_once(['=', '>', '@']).unwrap_or((entry, ""));
            let mut head = EntryHeader::marker(path.trim_end_matches('/').as_bytes());
            if entry.ends_with('/') {
                head.kind = Type::Dir;
            } else if entry.contains('>') {
                (head.kind, head.link) = (Type::HardLink, value.into());
            } else if entry.contains('@') {
                (head.kind, head.link) = (Type::Symlink, value.into());
            } else {
                head.size = value.len() as u64;
            }
            tar.append_stored(&head, value.as_bytes()).unwrap();
        }
        tar.finish().unwrap();
        let mut writer = store.writer().unwrap();
        writer.write(&bytes).await.unwrap();
        layers.push(store.finish_layer(writer).await.unwrap());
    }
    layers
}

async fn describe(store: &Store, layer: &Layer) -> String {
    let mut tar = TarReader::new(ImageSource::open(store, &layer.blob).await.unwrap());
    let mut entries = Vec::new();
    while let Some(entry) = tar.next_entry().unwrap() {
        let (path, mut content) = (entry.path.escape_ascii(), String::new());
        tar.read_to_string(&mut content).unwrap();
        entries.push(match entry.kind {
            Kind::HardLink => format!("{path}>{}", entry.link.escape_ascii()),
            _ if content.is_empty() => path.to_string(),
            _ => format!("{path}={content}"),
        });
    }
    entries.join(" ")
}

#[tokio::test]
async fn merging_preserves_deletions_and_hard_links() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let cases: [(&[&str], &[&str]); 7] = [
        (&["a=1 b=1", "a=2"], &["a=2 b=1"]),
        (&["a=1 b>a c>a", "a=2"], &["a=2 b=1 c>b"]),
        (&["d/ d/a=1 d.x=1 d0=1", ".wh.d"], &[".wh.d d.x=1 d0=1"]),
        (&["d/ d/a=1", "d/ d/.wh.a"], &["d/", "d/ d/.wh.a"]),
        (&[".wh.d", "d/ d/a=1 d/b=1", "d/ d/.wh.a"], &["d/ d/.wh..wh..opq d/b=1"]),
        (&["d/ d/a=1", "d/ d/b=1 d/.wh..wh..opq"], &["d/ d/.wh..wh..opq d/b=1"]),
        (&["d=1 .wh..wh.atoll.wh.x=1", "d/a=1"], &[".wh..wh.atoll.wh.x=1 d/.wh..wh..opq d/a=1"]),
    ];
    for (input, expected) in cases {
        let mut found = Vec::new();
        for layer in merge(&store, &layers(&store, input).await).await.unwrap() {
            found.push(describe(&store, &layer).await);
        }
        assert_eq!(found, expected, "{input:?}");
    }
}

#[tokio::test]
async fn compaction_bounds_the_depth_without_rewriting_a_large_layer() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let mut all = layers(&store, &["base=1", &format!("large={}", "x".repeat(200_000))]).await;
    let mut compacted = all.clone();
    for n in 1..60 {
        let layer = layers(&store, &[&format!("d/ d/{n}={n} d/.wh.{}", n / 2)]).await;
        all.extend(&layer);
        compacted = compact(&store, &[compacted, layer].concat()).await.unwrap();
        assert!(compacted.len() <= 1 + DEPTH_MAX);
    }
    assert_eq!(compacted[..2], all[..2]);
    assert_eq!(
        diff(&store, organization(1), &all, &compacted, options("/", 10)).await.unwrap(),
        Diff::default()
    );
}

#[tokio::test]
async fn pruning_empties_only_the_files_that_no_name_refers_to() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    // `BIG` stands for enough content to be worth a rewrite. The result is the lowest layer, if it has changed.
    let cases: [(&[&str], Option<&str>); 7] = [
        (&["a=BIG b=1", ".wh.a"], Some("a b=1")),
        (&["a=BIG b=BIG", "a=2"], Some("a b=BIG")),
        (&["d/ d/a=BIG .wh.x", "d/ d/.wh..wh..opq"], Some("d/ d/a .wh.x")),
        (&["a=BIG b>a", ".wh.a .wh.b"], Some("a b>a")),
        (&["a=BIG b>a", ".wh.a"], None),
        (&["a=BIG b=1", ".wh.b"], None),
        (&["a=BIG", "b=1"], None),
    ];
    let big = "x".repeat(1 << 20);
    for (input, expected) in cases {
        let expanded: Vec<String> = input.iter().map(|layer| layer.replace("BIG", &big)).collect();
        let before = layers(&store, &expanded.iter().map(String::as_str).collect::<Vec<_>>()).await;
        assert_eq!(prune_layers(&store, &before, |layer| *layer != before[0]).await.unwrap(), None);
        let Some(after) = prune_layers(&store, &before, |_| true).await.unwrap() else {
            assert_eq!(expected, None, "{input:?}");
            continue;
        };
        assert_eq!(Some(describe(&store, &after[0]).await.replace(&big, "BIG").as_str()), expected);
        assert_eq!(after[1], before[1]);
        assert_eq!(
            diff(&store, organization(3), &before, &after, options("/", 10)).await.unwrap(),
            Diff::default()
        );
    }
}

#[tokio::test]
async fn diff_compares_files_regardless_of_their_layers() {
    use ChangeKind::*;
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let from = layers(&store, &["d/ d/a=1 edited=1 kept=1", "same=1 undone=1"]).await;
    let to = layers(&store, &["d/ d/a=1 edited=1 kept=1", "same=1 .wh.d edited=2 dx=1"]).await;

    let all = diff(&store, organization(2), &from, &to, options("/", 10)).await.unwrap();
    let scoped = diff(&store, organization(2), &from, &to, options("/d/", 1)).await.unwrap();

    let changes: Vec<_> = all.changes.iter().map(|file| (file.path.as_str(), file.change)).collect();
    assert_eq!(
        changes,
        [("/d", Deleted), ("/d/a", Deleted), ("/dx", Added), ("/edited", Modified), ("/undone", Deleted)]
    );
    assert_eq!((scoped.total, &scoped.changes[..]), (2, &all.changes[..1]));
}

async fn gzip(store: &Store, layer: &Layer) -> Layer {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::copy(&mut ImageSource::open(store, &layer.blob).await.unwrap(), &mut encoder).unwrap();
    let mut writer = store.writer().unwrap();
    writer.write(&encoder.finish().unwrap()).await.unwrap();
    Layer { compression: Compression::Gzip, ..store.finish_layer(writer).await.unwrap() }
}

async fn patches(store: &Store, from: &[Layer], to: &[Layer], owner: u8) -> Vec<Option<Patch>> {
    let options = DiffOptions { with_patches: true, ..options("/", 100) };
    let changes = diff(store, organization(owner), from, to, options).await.unwrap().changes;
    changes.into_iter().map(|change| change.patch).collect()
}

#[tokio::test]
async fn patches_show_text_from_any_layer_and_do_not_follow_symbolic_links() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let host_file = dir.path().join("host-file");
    std::fs::write(&host_file, "only on the host").unwrap();
    let base = gzip(&store, &layers(&store, &["kept=1 a=one\ntwo\n b=gone\n"]).await[0]).await;
    let large = "x".repeat(FILE_BYTES_MAX as usize + 1);
    let top = format!("a=one\n2\n .wh.b c=\0 d/ e={large} f@{} g>a", host_file.display());
    let to = [vec![base], layers(&store, &[&top]).await].concat();

    let found = patches(&store, &to[..1], &to, 4).await;

    let hunks = |text: &str| Some(Patch::Hunks(text.to_owned()));
    let expected = [
        hunks("@@ -1,2 +1,2 @@\n one\n-two\n+2\n"),
        hunks("@@ -1 +0,0 @@\n-gone\n"),
        Some(Patch::Binary),
        None,
        Some(Patch::TooLarge),
        hunks(&format!("@@ -0,0 +1 @@\n+{}\n\\ No newline at end of file\n", host_file.display())),
        hunks("@@ -0,0 +1,2 @@\n+one\n+2\n"),
    ];
    assert_eq!(found, expected);
}

#[tokio::test]
async fn patches_beyond_the_total_size_are_omitted() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let top = format!("a={} b>a c>a d>a e=small", "x".repeat(FILE_BYTES_MAX as usize));
    let to = layers(&store, &["base=1", &top]).await;

    let found = patches(&store, &to[..1], &to, 5).await;

    let omitted: Vec<bool> = found.iter().map(|patch| *patch == Some(Patch::LimitReached)).collect();
    assert_eq!(omitted, [false, false, false, true, false]);
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_permit_times_out() {
    static EXHAUSTED: Semaphore = Semaphore::const_new(0);
    let dir = tempfile::tempdir().unwrap();
    let opened = open_layers(&store(&dir), &[], &EXHAUSTED, Duration::from_secs(1)).await;
    assert!(matches!(opened, Err(RuntimeError::TimedOut(_))));
}
