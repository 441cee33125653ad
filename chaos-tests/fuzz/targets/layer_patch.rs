//! Checks that the ranges of every accepted patch are disjoint and within its file, and that a digest follows its data.

#![no_main]

use std::io::Read;

use atoll_fuzz::layer_tar::TarReader;
use atoll_fuzz::layer_tar::patch::{DIGEST_BYTES, Region, hash_blocks, subtract};
use atoll_fuzz::with_valid_checksums;
use libfuzzer_sys::fuzz_target;

fn total(regions: &[Region]) -> u64 {
    regions.iter().map(|(_, length)| length).sum()
}

fuzz_target!(|input: &[u8]| {
    let input = with_valid_checksums(input);
    let (mut tar, mut ordinary) =
        (TarReader::with_patches(input.as_slice()), TarReader::new(input.as_slice()));
    while let Ok(Some(entry)) = ordinary.next_entry() {
        assert!(entry.patch.is_none());
    }
    while let Ok(Some(entry)) = tar.next_entry() {
        let Some(patch) = entry.patch else { continue };
        let (stored, inherited) = (entry.sparse.unwrap().0, patch.inherited.0);
        let holes = subtract(&subtract(&[(0, entry.size)], &stored), &inherited);
        assert_eq!(total(&stored) + total(&inherited) + total(&holes), entry.size);
        if hash_blocks(entry.size, &stored, |_, buffer| tar.read_exact(buffer)).is_ok()
            && let Ok(rest) = tar.read_to_end(&mut Vec::new())
        {
            assert_eq!(rest as u64, DIGEST_BYTES);
        }
    }
});
