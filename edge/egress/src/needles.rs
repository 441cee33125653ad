//! Multi-pattern search in a chunked stream.

use std::ops::Range;

use memchr::memmem::Finder;

pub(crate) struct Needles(Vec<Needle>);

struct Needle {
    finder: Finder<'static>,
    /// The Knuth-Morris-Pratt prefix table.
    prefix_table: Vec<usize>,
}

pub(crate) struct Match {
    /// The index of the matched needle.
    pub(crate) needle: usize,
    pub(crate) range: Range<usize>,
}

impl Needles {
    /// Creates a searcher. The patterns must not be empty.
    pub(crate) fn new(patterns: impl IntoIterator<Item = Vec<u8>>) -> Needles {
        Needles(patterns.into_iter().map(|text| Needle::new(&text)).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns all matches in order. Only matches of different needles can overlap.
    pub(crate) fn find(&self, bytes: &[u8]) -> Vec<Match> {
        let mut found: Vec<Match> = Vec::new();
        for (needle, Needle { finder, prefix_table }) in self.0.iter().enumerate() {
            let length = prefix_table.len();
            found.extend(finder.find_iter(bytes).map(|start| Match { needle, range: start..start + length }));
        }
        found.sort_by_key(|found| (found.range.start, found.needle));
        found
    }

    /// Returns the length of the longest suffix of `bytes` that is a proper prefix of a needle.
    pub(crate) fn partial_match_len(&self, bytes: &[u8]) -> usize {
        self.0.iter().map(|needle| needle.partial_match_len(bytes)).max().unwrap_or(0)
    }
}

impl Needle {
    fn new(text: &[u8]) -> Needle {
        let mut prefix_table = vec![0; text.len()];
        for index in 1..text.len() {
            prefix_table[index] = step(text, &prefix_table, prefix_table[index - 1], text[index]);
        }
        Needle { finder: Finder::new(text).into_owned(), prefix_table }
    }

    fn partial_match_len(&self, bytes: &[u8]) -> usize {
        let text = self.finder.needle();
        let tail = &bytes[bytes.len().saturating_sub(text.len() - 1)..];
        tail.iter().fold(0, |matched, byte| step(text, &self.prefix_table, matched, *byte))
    }
}

/// Returns the length of the matched prefix after one more byte.
fn step(text: &[u8], prefix_table: &[usize], mut matched: usize, byte: u8) -> usize {
    while matched > 0 && text[matched] != byte {
        matched = prefix_table[matched - 1];
    }
    matched + usize::from(text[matched] == byte)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn partial_match_at_end_is_detected() {
        let needles = Needles::new([b"abab".to_vec(), b"xyz".to_vec()]);
        for (bytes, expected) in
            [("", 0), ("a", 1), ("aba", 3), ("ababa", 3), ("abx", 1), ("abxy", 2), ("abc", 0)]
        {
            assert_eq!(needles.partial_match_len(bytes.as_bytes()), expected, "{bytes}");
        }
    }

    proptest! {
        #[test]
        fn partial_match_is_longest_proper_prefix(text in "[ab]{1,8}", bytes in "[ab]{0,20}") {
            let longest = (0..text.len()).rev().find(|length| bytes.ends_with(&text[..*length])).unwrap_or(0);
            prop_assert_eq!(Needles::new([text.into_bytes()]).partial_match_len(bytes.as_bytes()), longest);
        }
    }
}
