//! Masks secret values that an upstream echoes in its responses, which keeps them out of the sandbox's logs.
//! Masking preserves the length.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue};

use crate::body::Rewrite;
use crate::needles::Needles;

/// Shorter values would match unrelated text.
const MASKED_BYTES_MIN: usize = 8;

#[derive(Clone)]
pub(crate) struct Masks(Arc<Needles>);

impl Masks {
    pub(crate) fn of(values: impl Iterator<Item = Vec<u8>>) -> Masks {
        Masks(Arc::new(Needles::new(values.filter(|value| value.len() >= MASKED_BYTES_MIN))))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn cover_headers(&self, headers: &mut HeaderMap) {
        for value in headers.values_mut() {
            let found = self.0.find(value.as_bytes());
            if found.is_empty() {
                continue;
            }
            let mut masked = value.as_bytes().to_vec();
            found.into_iter().for_each(|found| masked[found.at].fill(b'*'));
            if let Ok(masked) = HeaderValue::from_bytes(&masked) {
                *value = masked;
            }
        }
    }

    pub(crate) fn of_body(&self) -> MaskedStream {
        MaskedStream { masks: self.clone(), kept: BytesMut::new(), covered: 0 }
    }
}

pub(crate) struct MaskedStream {
    masks: Masks,
    /// An unmasked suffix of the input that may be the start of a value.
    kept: BytesMut,
    /// The number of leading bytes in `buffered` that belong to an earlier match.
    covered: usize,
}

impl Rewrite for MaskedStream {
    fn next(&mut self, chunk: Bytes) -> Bytes {
        let needles = &self.masks.0;
        if self.kept.is_empty() && needles.open_end(&chunk) == 0 && needles.find(&chunk).is_empty() {
            return chunk;
        }
        let mut bytes = std::mem::take(&mut self.kept);
        bytes.extend_from_slice(&chunk);
        let found = needles.find(&bytes);
        let goes = bytes.len() - needles.open_end(&bytes);
        self.kept = BytesMut::from(&bytes[goes..]);
        bytes[..self.covered].fill(b'*');
        let mut covered_to = self.covered;
        for found in found {
            if found.at.start < goes {
                covered_to = covered_to.max(found.at.end);
            }
            bytes[found.at].fill(b'*');
        }
        self.covered = covered_to.saturating_sub(goes);
        bytes.truncate(goes);
        bytes.freeze()
    }

    fn rest(&mut self) -> Bytes {
        let mut rest = std::mem::take(&mut self.kept);
        let found = self.masks.0.find(&rest);
        found.into_iter().for_each(|found| rest[found.at].fill(b'*'));
        rest[..self.covered].fill(b'*');
        self.covered = 0;
        rest.freeze()
    }

    fn trailers(&self, trailers: &mut HeaderMap) {
        self.masks.cover_headers(trailers);
    }

    fn kept_bytes(&self) -> Option<u64> {
        Some(self.kept.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn masks(values: &[&str]) -> Masks {
        Masks::of(values.iter().map(|value| value.as_bytes().to_vec()))
    }

    fn through(masks: &Masks, chunks: &[&[u8]]) -> Vec<u8> {
        let mut stream = masks.of_body();
        let mut out: Vec<u8> = Vec::new();
        for chunk in chunks {
            out.extend(stream.next(Bytes::copy_from_slice(chunk)));
        }
        out.extend(stream.rest());
        out
    }

    #[test]
    fn a_value_is_masked_also_when_it_comes_in_pieces_or_overlaps_another() {
        let masks = masks(&["abcdefgh", "efghijkl"]);
        for chunks in [&["-abcdefghijkl-"][..], &["-abcdef", "ghij", "kl-"], &["-abcdefgh", "ijkl-"]] {
            let chunks: Vec<&[u8]> = chunks.iter().map(|chunk| chunk.as_bytes()).collect();
            assert_eq!(through(&masks, &chunks), b"-************-");
        }
    }

    #[test]
    fn nothing_waits_that_cannot_become_a_value() {
        let mut stream = masks(&["abcdefgh"]).of_body();
        assert_eq!(stream.next(Bytes::from_static(b"data: 1\n\n")), "data: 1\n\n");
        assert_eq!(stream.next(Bytes::from_static(b"data: abc")), "data: ");
        assert_eq!(stream.next(Bytes::from_static(b"x")), "abcx");
    }

    proptest! {
        #[test]
        fn how_it_is_cut_makes_no_difference(text in "[ab]{0,60}", cuts in prop::collection::vec(0usize..60, 0..5)) {
            let masks = masks(&["abababab", "bbbbbbbbb", "aabbaabba"]);
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(text.len())).collect();
            cuts.extend([0, text.len()]);
            cuts.sort_unstable();
            let chunks: Vec<&[u8]> = cuts.windows(2).map(|cut| &text.as_bytes()[cut[0]..cut[1]]).collect();
            let masked = through(&masks, &chunks);
            prop_assert_eq!(masked.len(), text.len());
            prop_assert!(masks.0.find(&masked).is_empty());
            let unmasked = masked.iter().zip(text.bytes()).all(|(out, given)| *out == b'*' || *out == given);
            prop_assert!(unmasked);
        }
    }
}
