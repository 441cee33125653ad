//! Checks that decoding a Connect stream does not depend on read boundaries, and neither loses nor invents bytes.

#![no_main]

use atoll_fuzz::envelope::{DecodeError, Decoder, Kind, encode};
use atoll_fuzz::split_into_reads;
use libfuzzer_sys::fuzz_target;

/// Decodes the reads, and encodes each message into `output`.
fn transcode(reads: &[&[u8]], output: &mut Vec<u8>) -> Result<(), DecodeError> {
    let mut decoder = Decoder::default();
    for read in reads {
        decoder.push(read);
        while let Some(message) = decoder.pop()? {
            output.extend_from_slice(&encode(Kind::Message, &message));
        }
    }
    decoder.finish()
}

fuzz_target!(|input: &[u8]| {
    let (mut whole, mut split) = (Vec::new(), Vec::new());
    let outcome = transcode(&[input], &mut whole);
    assert_eq!(outcome, transcode(&split_into_reads(input), &mut split));
    assert_eq!(whole, split);
    assert!(input.starts_with(&whole));
    assert_eq!(outcome.is_ok(), whole.len() == input.len());
});
