//! An incremental UTF-8 decoder that never splits a character across chunks.

/// Buffers an incomplete trailing character until the next chunk. Invalid bytes become U+FFFD.
#[derive(Debug, Default)]
pub struct Decoder {
    partial: Vec<u8>,
}

impl Decoder {
    pub fn decode(&mut self, bytes: &[u8]) -> String {
        if self.partial.is_empty()
            && let Ok(text) = std::str::from_utf8(bytes)
        {
            return text.to_owned();
        }
        let mut input = std::mem::take(&mut self.partial);
        input.extend_from_slice(bytes);
        let mut text = String::with_capacity(input.len());
        let mut chunks = input.utf8_chunks().peekable();
        while let Some(chunk) = chunks.next() {
            text.push_str(chunk.valid());
            if chunk.invalid().is_empty() {
                continue;
            }
            if chunks.peek().is_none() && is_incomplete(chunk.invalid()) {
                self.partial = chunk.invalid().to_vec();
            } else {
                text.push(char::REPLACEMENT_CHARACTER);
            }
        }
        text
    }

    /// Flushes an incomplete trailing character as U+FFFD.
    pub fn finish(&mut self) -> String {
        let partial = std::mem::take(&mut self.partial);
        if partial.is_empty() { String::new() } else { char::REPLACEMENT_CHARACTER.to_string() }
    }
}

fn is_incomplete(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_err_and(|error| error.error_len().is_none())
}

/// Returns the length of an incomplete UTF-8 sequence at the end of `bytes`.
pub fn incomplete_len(bytes: &[u8]) -> usize {
    const CHARACTER_BYTES_MAX: usize = 4;
    let tail = &bytes[bytes.len() - bytes.len().min(CHARACTER_BYTES_MAX - 1)..];
    let Some(first) = tail.iter().rposition(|byte| byte & 0xC0 == 0xC0) else { return 0 };
    match std::str::from_utf8(&tail[first..]) {
        Err(error) if error.error_len().is_none() => tail.len() - first,
        _ => 0,
    }
}

/// Returns the largest character boundary that does not exceed `bytes_max`. It is nonzero if the first
/// character fits.
pub fn floor_char_boundary(text: &str, bytes_max: usize) -> usize {
    let mut end = text.len().min(bytes_max);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_character_is_reassembled() {
        let (mut decoder, bytes) = (Decoder::default(), "aä€😀".as_bytes());

        for at in 0..=bytes.len() {
            let text = decoder.decode(&bytes[..at]) + &decoder.decode(&bytes[at..]);
            assert_eq!(text + &decoder.finish(), "aä€😀", "cut at {at}");
        }
    }

    #[test]
    fn invalid_bytes_are_replaced() {
        let mut decoder = Decoder::default();

        assert_eq!(decoder.decode(b"a\xffb\xe2\x82"), "a\u{fffd}b");
        assert_eq!(decoder.decode(b"c"), "\u{fffd}c");
        assert_eq!(decoder.decode(b"\xf0\x9f"), "");
        assert_eq!(decoder.finish(), "\u{fffd}");
        assert_eq!(decoder.finish(), "");
    }

    #[test]
    fn boundary_never_splits_a_character() {
        assert_eq!(floor_char_boundary("aä", 2), 1);
        assert_eq!(floor_char_boundary("aä", 3), 3);
        assert_eq!(floor_char_boundary("ab", 9), 2);
    }
}
