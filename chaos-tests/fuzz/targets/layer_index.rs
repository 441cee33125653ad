//! Checks that a layer's index describes the same files as its tar, and that no path in either leaves the layer.

#![no_main]

use std::io::Read;

use atoll_fuzz::image::Digest;
use atoll_fuzz::layer_tar::{EntryPath, LayerError, PathKind, TarReader, split};
use libfuzzer_sys::fuzz_target;

const HEADER_BYTES: usize = 512;
const MAGIC_OFFSET: usize = 257;
const CHECKSUM_OFFSET: usize = 148;

/// Lets mutated headers pass the checksum test. They are found by their magic, because an index is not aligned.
fn with_valid_checksums(input: &[u8]) -> Vec<u8> {
    let (mut bytes, mut at) = (input.to_vec(), 0);
    while let Some(header) = bytes.get_mut(at..at + HEADER_BYTES) {
        if !header[MAGIC_OFFSET..].starts_with(b"ustar") {
            at += 1;
            continue;
        }
        header[CHECKSUM_OFFSET..][..8].fill(b' ');
        let sum: u32 = header.iter().copied().map(u32::from).sum();
        header[CHECKSUM_OFFSET..][..8].copy_from_slice(format!("{sum:07o}\0").as_bytes());
        at += HEADER_BYTES;
    }
    bytes
}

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
