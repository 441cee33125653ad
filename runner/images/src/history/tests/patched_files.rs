//! Tests that merging, pruning and flattening keep the content of patched files.

use atoll_runtime::layer_tar::SparseMap;
use atoll_runtime::layer_tar::patch::{FilePatch, coalesce, file_digest, hash_blocks};

use super::super::flatten::flatten_layers;
use super::*;
use crate::store::{ConfigChange, Progress, StoreError};

/// Stores a layer that patches `a` to `content`, and links `b` to it. Only capital letters are stored.
async fn patch_layer(store: &Store, content: &str) -> Layer {
    renaming_layer(store, "a", "a", content).await
}

/// Like [`patch_layer`], but the patch is at `path`, and the layer removes a different `base`.
async fn renaming_layer(store: &Store, base: &str, path: &str, content: &str) -> Layer {
    let (size, result) = (content.len() as u64, content.to_lowercase().into_bytes());
    let [stored, inherited] = [u8::is_ascii_uppercase, u8::is_ascii_lowercase].map(|is_wanted| {
        SparseMap(coalesce(
            (0..size).filter(|at| is_wanted(&content.as_bytes()[*at as usize])).map(|at| (at, 1)),
        ))
    });
    let hashes = hash_blocks(size, &[(0, size)], |_, buffer| result.as_slice().read_exact(buffer)).unwrap();
    let mut data = content.matches(char::is_uppercase).collect::<String>().to_lowercase().into_bytes();
    data.extend(file_digest(size, hashes).as_bytes());
    let patch = Some(FilePatch { base: base.into(), inherited });
    let mut bytes = Vec::new();
    let mut tar = TarWriter::new(&mut bytes);
    if base != path {
        tar.append(&EntryHeader::marker(format!(".wh.{base}").as_bytes()), None).unwrap();
    }
    let head = EntryHeader { size, sparse: Some(stored), patch, ..EntryHeader::marker(path.as_bytes()) };
    tar.append_stored(&head, data.as_slice()).unwrap();
    tar.append(&EntryHeader { kind: Type::HardLink, link: head.path, ..EntryHeader::marker(b"b") }, None)
        .unwrap();
    tar.finish().unwrap();
    let mut writer = store.writer().unwrap();
    writer.write(&bytes).await.unwrap();
    store.finish_layer(writer).await.unwrap()
}

/// Returns an image in which only the link to a patched file is left.
async fn chain(store: &Store) -> Vec<Layer> {
    let mut all = layers(store, &["image=1", &format!("a=abcdef{}", "x".repeat(1 << 20))]).await;
    for content in ["aGHdef", "agI\0e", "JgiKeLM"] {
        all.push(patch_layer(store, content).await);
    }
    all.extend(layers(store, &[".wh.a"]).await);
    all
}

#[tokio::test]
async fn any_range_can_be_merged_and_then_flattened() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let all = chain(&store).await;
    for (start, end) in (1..6).flat_map(|start| (start + 1..=6).map(move |end| (start, end))) {
        let merged = merge(&store, &all[start..end]).await.unwrap();
        let flat = flatten_layers(&store, &[&all[..start], &merged, &all[end..]].concat()).await.unwrap();

        for layer in &flat {
            // This reader rejects patches.
            describe(&store, layer).await;
        }
        let files = describe(&store, &merge(&store, &flat).await.unwrap()[0]).await;
        assert_eq!(files, ".wh.a b=jgikelm image=1", "{start}..{end}");
    }
}

#[tokio::test]
async fn a_renamed_file_keeps_its_base_through_merging_and_pruning() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let mut all = layers(&store, &["image=1", &format!("a=abcdef{}", "x".repeat(1 << 20))]).await;
    for (base, path, content) in [("a", "c", "aGHdef"), ("c", "d", "agIdef"), ("d", "a", "JgidefK")] {
        all.push(renaming_layer(&store, base, path, content).await);
    }
    all.extend(layers(&store, &[".wh.a"]).await);
    for (start, end) in (1..6).flat_map(|start| (start + 1..=6).map(move |end| (start, end))) {
        let merged = [&all[..start], &merge(&store, &all[start..end]).await.unwrap(), &all[end..]].concat();
        let pruned = prune_layers(&store, &merged, |_| true).await.unwrap().unwrap_or(merged);
        let flat = flatten_layers(&store, &pruned).await.unwrap();

        let files = describe(&store, &merge(&store, &flat).await.unwrap()[0]).await;
        assert_eq!(files, ".wh.a b=jgidefk .wh.c .wh.d image=1", "{start}..{end}");
    }
}

#[tokio::test]
async fn flattening_fails_without_any_earlier_version() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    for dropped in 1..4 {
        let mut all = chain(&store).await;
        all.remove(dropped);
        let error = flatten_layers(&store, &all).await.unwrap_err().to_string();
        assert!(error.contains("/a does not match its checksum"), "{error}");
    }
}

#[tokio::test]
async fn pruning_keeps_a_base_until_its_patch_is_hidden() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let mut all = chain(&store).await;
    assert_eq!(prune_layers(&store, &all, |_| true).await.unwrap(), None);

    all.extend(layers(&store, &[".wh.b"]).await);
    let pruned = prune_layers(&store, &all, |_| true).await.unwrap().unwrap();

    assert_eq!(describe(&store, &pruned[1]).await, "a");
    merge(&store, &pruned[1..4]).await.expect("hidden patches do not need their base");
}

#[tokio::test]
async fn a_diff_compares_the_patched_content() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let base = layers(&store, &["a=abc"]).await;
    for (content, changes) in [("aBc", 0), ("aXc", 1)] {
        let patched = [base[0], patch_layer(&store, content).await];
        let found = diff(&store, organization(9), &base, &patched, options("/a", 10)).await.unwrap();
        assert_eq!(found.total, changes, "{content}");
    }
}

#[tokio::test]
async fn only_a_replica_may_be_pulled_with_patches() {
    let dir = tempfile::tempdir().unwrap();
    let store = store(&dir);
    let commit = async |layers: &[Layer]| {
        store.commit_image(None, layers, ConfigChange::Keep).await.unwrap().0.to_string()
    };
    let saved = chain(&store).await;
    // This layer has its patch after another file, and lacks the end marker and the trailer.
    let mut writer = store.writer().unwrap();
    for (layer, blocks_cut) in [(saved[0], 2), (saved[2], 3)] {
        let mut tar = Vec::new();
        store.open_local(&layer.blob).unwrap().0.read_to_end(&mut tar).unwrap();
        writer.write(&tar[..tar.len() - blocks_cut * 512]).await.unwrap();
    }
    let crafted = [saved[1], store.finish_layer(writer).await.unwrap()];

    for layers in [&saved[..], &crafted[..]] {
        let image = commit(layers).await;
        let error = store.pull(&image, None, Progress::default()).await.unwrap_err();
        assert!(matches!(&error, StoreError::Invalid(text) if text.contains("has a patch")), "{error}");
        store.pull_replica(&image).await.unwrap();
    }
    let snapshot = commit(&flatten_layers(&store, &saved).await.unwrap()).await;
    store.pull(&snapshot, None, Progress::default()).await.unwrap();
}
