//! A ring buffer with the most recent bytes of a stream.

use std::collections::VecDeque;

#[derive(Default)]
pub struct Ring<const BYTES_MAX: usize>(VecDeque<u8>);

impl<const BYTES_MAX: usize> Ring<BYTES_MAX> {
    /// Appends `bytes`, and returns the number of bytes that were dropped from the start of the stream.
    pub fn push(&mut self, bytes: &[u8]) -> usize {
        let excess = (self.0.len() + bytes.len()).saturating_sub(BYTES_MAX);
        let evicted = excess.min(self.0.len());
        self.0.drain(..evicted);
        self.0.extend(&bytes[excess - evicted..]);
        excess
    }

    pub fn bytes(&mut self) -> &[u8] {
        self.0.make_contiguous()
    }

    pub fn last_byte(&self) -> Option<u8> {
        self.0.back().copied()
    }

    /// Returns the bytes as text. Invalid UTF-8 becomes U+FFFD.
    pub fn text(&mut self) -> String {
        String::from_utf8_lossy(self.bytes()).into_owned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oldest_bytes_are_dropped_and_counted() {
        let mut ring = Ring::<4>::default();

        for (pushed, dropped, kept) in
            [("abc", 0, "abc"), ("de", 1, "bcde"), ("fghijk", 6, "hijk"), ("", 0, "hijk")]
        {
            assert_eq!((ring.push(pushed.as_bytes()), ring.text().as_str()), (dropped, kept));
        }
    }
}
