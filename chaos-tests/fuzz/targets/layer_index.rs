//! Checks that a layer's index describes the same files as its tar, and that no path in either leaves the layer.

#![no_main]

use std::io::Read;

use atoll_fuzz::image::Digest;
use atoll_fuzz::layer_tar::{EntryPath, LayerError, PathKind, TarReader, split};
use atoll_fuzz::with_valid_checksums;
use libfuzzer_sys::fuzz_target;

fn digest_of(content: &mut dyn Read) -> Result<Digest, LayerError> {
    let mut bytes = Vec::new();
    content.read_to_end(&mut bytes)?;
    Ok(Digest::of(&bytes))
}

fn assert_contained(written: &[u8]) {
    let Ok(path) = EntryPath::parse(written) else { return };
    let target = match path.kind() {
        Ok(PathKind::Entry(name) | PathKind::Whiteout(name)) => path.sibling(name),
        _ => return,
    };
    assert!(target.split(|byte| *byte == b'/').all(|name| !matches!(name, b"" | b"." | b"..")));
}

/// Returns the metadata and the content's digest of each entry.
fn list(mut tar: TarReader<&[u8]>) -> Result<Vec<(String, Digest)>, LayerError> {
    let mut entries = Vec::new();
    while let Some(mut entry) = tar.next_entry()? {
        assert_contained(&entry.path);
        let digest = entry.object.take().map_or_else(|| digest_of(&mut tar), Ok)?;
        entries.push((format!("{entry:?}"), digest));
    }
    Ok(entries)
}

fuzz_target!(|input: &[u8]| {
    let input = with_valid_checksums(input);
    // An index from a peer is parsed before it can be compared with the blob.
    let _ = list(TarReader::for_index(input.as_slice()));

    let mut index: Vec<u8> = Vec::new();
    let mut store = |content: &mut dyn Read, _: u64| digest_of(content);
    let outcome = split(&mut input.as_slice(), &mut index, &mut store);
    let indexed = outcome.ok().map(|()| list(TarReader::for_index(index.as_slice())).unwrap());
    assert_eq!(indexed, list(TarReader::new(input.as_slice())).ok());
});
