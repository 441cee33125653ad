//! A streaming, lossy UTF-8 decoder. Invalid bytes become U+FFFD, and a character may span chunks.

#[derive(Debug, Default)]
pub struct Utf8Decoder {
    /// An incomplete trailing character, at most three bytes.
    partial: Vec<u8>,
    is_mid_line: bool,
}

impl Utf8Decoder {
    pub fn push(&mut self, bytes: &[u8]) -> String {
        let mut pending = std::mem::take(&mut self.partial);
        pending.extend_from_slice(bytes);
        let mut text = String::with_capacity(pending.len());
        let mut chunks = pending.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            text.push_str(chunk.valid());
            let invalid = chunk.invalid();
            if invalid.is_empty() {
                continue;
            }
            if chunks.peek().is_none() && is_incomplete(invalid) {
                self.partial = invalid.to_vec();
            } else {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        if let Some(last) = text.chars().next_back() {
            self.is_mid_line = last != '\n';
        }
        text
    }

    /// Returns the remaining text, adding a newline if the last line is unterminated.
    pub fn finish(self) -> &'static str {
        match (self.partial.is_empty(), self.is_mid_line) {
            (false, _) => "\u{fffd}\n",
            (true, true) => "\n",
            (true, false) => "",
        }
    }
}

/// Returns whether `bytes` are an incomplete UTF-8 sequence rather than an invalid one.
fn is_incomplete(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_err_and(|error| error.error_len().is_none())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn decode(chunks: &[&[u8]]) -> String {
        let mut text = Utf8Decoder::default();
        let mut all: String = chunks.iter().map(|chunk| text.push(chunk)).collect();
        all += text.finish();
        all
    }

    #[test]
    fn character_can_span_chunks() {
        assert_eq!(decode(&["a\u{20ac}b\n".as_bytes()]), "a\u{20ac}b\n");
        assert_eq!(decode(&[b"a\xe2\x82", b"", b"\xac\n"]), "a\u{20ac}\n");
        assert_eq!(decode(&[b"a\xe2\x82", b"x\n"]), "a\u{fffd}x\n");
    }

    #[test]
    fn finish_terminates_last_line() {
        assert_eq!(decode(&[b"a"]), "a\n");
        assert_eq!(decode(&[b"a\n\xf0"]), "a\n\u{fffd}\n");
        assert_eq!(decode(&[]), "");
    }

    proptest! {
        #[test]
        fn chunked_decoding_matches_whole_input(bytes: Vec<u8>, cut in 1usize..9) {
            let cut: Vec<&[u8]> = bytes.chunks(cut).collect();
            let whole = String::from_utf8_lossy(&bytes).into_owned();
            let expected = if whole.is_empty() || whole.ends_with('\n') { whole } else { whole + "\n" };
            prop_assert_eq!(decode(&cut), expected);
        }
    }
}
