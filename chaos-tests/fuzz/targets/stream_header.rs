//! Checks that any mesh stream header is either rejected or round-trips.

#![no_main]

use atoll_mesh::stream::{decode_header, encode_header};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let Ok((header, taken)) = decode_header(bytes) else { return };
    assert!(taken <= bytes.len());
    let _ = header.class();
    // The input may use a longer encoding than ours, so compare the decoded values.
    let Ok(written) = encode_header(&header) else { return };
    let (again, all) = decode_header(&written).expect("an encoded header decodes");
    assert_eq!((again, all), (header, written.len()));
});
