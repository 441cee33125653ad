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
    pub(crate) fn new(values: impl Iterator<Item = Vec<u8>>) -> Masks {
        Masks(Arc::new(Needles::new(values.filter(|value| value.len() >= MASKED_BYTES_MIN))))
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn mask_headers(&self, headers: &mut HeaderMap) {
        for value in headers.values_mut() {
            let found = self.0.find(value.as_bytes());
            if found.is_empty() {
                continue;
            }
            let mut masked = value.as_bytes().to_vec();
            found.into_iter().for_each(|found| masked[found.range].fill(b'*'));
            if let Ok(masked) = HeaderValue::from_bytes(&masked) {
                *value = masked;
            }
        }
    }

    pub(crate) fn body_stream(&self) -> MaskedStream {
        MaskedStream { masks: self.clone(), buffered: BytesMut::new(), masked_prefix: 0 }
    }
}

pub(crate) struct MaskedStream {
    masks: Masks,
    /// An unmasked suffix of the input that may be the start of a value.
    buffered: BytesMut,
    /// The number of leading bytes in `buffered` that belong to an earlier match.
    masked_prefix: usize,
}

impl Rewrite for MaskedStream {
    fn feed(&mut self, chunk: Bytes) -> Bytes {
        let needles = &self.masks.0;
        if self.buffered.is_empty()
            && needles.partial_match_len(&chunk) == 0
            && needles.find(&chunk).is_empty()
        {
            return chunk;
        }
        let mut bytes = std::mem::take(&mut self.buffered);
        bytes.extend_from_slice(&chunk);
        let found = needles.find(&bytes);
        let emit_len = bytes.len() - needles.partial_match_len(&bytes);
        self.buffered = BytesMut::from(&bytes[emit_len..]);
        bytes[..self.masked_prefix].fill(b'*');
        let mut masked_until = self.masked_prefix;
        for found in found {
            if found.range.start < emit_len {
                masked_until = masked_until.max(found.range.end);
            }
            bytes[found.range].fill(b'*');
        }
        self.masked_prefix = masked_until.saturating_sub(emit_len);
        bytes.truncate(emit_len);
        bytes.freeze()
    }

    fn finish(&mut self) -> Bytes {
        let mut rest = std::mem::take(&mut self.buffered);
        let found = self.masks.0.find(&rest);
        found.into_iter().for_each(|found| rest[found.range].fill(b'*'));
        rest[..self.masked_prefix].fill(b'*');
        self.masked_prefix = 0;
        rest.freeze()
    }

    fn trailers(&self, trailers: &mut HeaderMap) {
        self.masks.mask_headers(trailers);
    }

    fn buffered_bytes(&self) -> Option<u64> {
        Some(self.buffered.len() as u64)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn masks(values: &[&str]) -> Masks {
        Masks::new(values.iter().map(|value| value.as_bytes().to_vec()))
    }

    fn mask_chunks(masks: &Masks, chunks: &[&[u8]]) -> Vec<u8> {
        let mut stream = masks.body_stream();
        let mut out: Vec<u8> = Vec::new();
        for chunk in chunks {
            out.extend(stream.feed(Bytes::copy_from_slice(chunk)));
        }
        out.extend(stream.finish());
        out
    }

    #[test]
    fn split_and_overlapping_values_are_masked() {
        let masks = masks(&["abcdefgh", "efghijkl"]);
        for chunks in [&["-abcdefghijkl-"][..], &["-abcdef", "ghij", "kl-"], &["-abcdefgh", "ijkl-"]] {
            let chunks: Vec<&[u8]> = chunks.iter().map(|chunk| chunk.as_bytes()).collect();
            assert_eq!(mask_chunks(&masks, &chunks), b"-************-");
        }
    }

    #[test]
    fn only_partial_matches_are_buffered() {
        let mut stream = masks(&["abcdefgh"]).body_stream();
        assert_eq!(stream.feed(Bytes::from_static(b"data: 1\n\n")), "data: 1\n\n");
        assert_eq!(stream.feed(Bytes::from_static(b"data: abc")), "data: ");
        assert_eq!(stream.feed(Bytes::from_static(b"x")), "abcx");
    }

    proptest! {
        #[test]
        fn values_are_masked_for_any_chunking(text in "[ab]{0,60}", cuts in prop::collection::vec(0usize..60, 0..5)) {
            let masks = masks(&["abababab", "bbbbbbbbb", "aabbaabba"]);
            let mut cuts: Vec<usize> = cuts.into_iter().map(|cut| cut.min(text.len())).collect();
            cuts.extend([0, text.len()]);
            cuts.sort_unstable();
            let chunks: Vec<&[u8]> = cuts.windows(2).map(|cut| &text.as_bytes()[cut[0]..cut[1]]).collect();
            let masked = mask_chunks(&masks, &chunks);
            prop_assert_eq!(masked.len(), text.len());
            prop_assert!(masks.0.find(&masked).is_empty());
            let unmasked = masked.iter().zip(text.bytes()).all(|(out, original)| *out == b'*' || *out == original);
            prop_assert!(unmasked);
        }
    }
}
