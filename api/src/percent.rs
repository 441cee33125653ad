//! Percent-encoding (RFC 3986). A `+` has no special meaning.

const HEX_DIGITS: &[u8; 16] = b"0123456789ABCDEF";

/// Encodes a path segment or a query value: everything but letters, digits and `-._~`.
pub fn encode(text: &str) -> String {
    encode_except(text.as_bytes(), b"")
}

/// Like [`encode`], but also leaves the ASCII characters in `kept` unchanged.
pub fn encode_except(bytes: &[u8], kept: &[u8]) -> String {
    debug_assert!(kept.is_ascii());
    let mut text = String::with_capacity(bytes.len());
    for &byte in bytes {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) || kept.contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push('%');
            text.extend([byte >> 4, byte & 0xf].map(|digit| char::from(HEX_DIGITS[usize::from(digit)])));
        }
    }
    text
}

/// Decodes `text`. Returns `None` for a malformed escape, or if the result is not UTF-8.
pub fn decode(text: &str) -> Option<String> {
    if !escapes(text).all(|escape| escape.is_some()) {
        return None;
    }
    String::from_utf8(decode_lenient(text.as_bytes())).ok()
}

/// Decodes `bytes`, and leaves malformed escapes unchanged.
pub fn decode_lenient(mut bytes: &[u8]) -> Vec<u8> {
    let mut decoded = Vec::with_capacity(bytes.len());
    while let Some((&first, rest)) = bytes.split_first() {
        if first == b'%'
            && let Some(byte) = hex_prefix(rest)
        {
            decoded.push(byte);
            bytes = &rest[2..];
        } else {
            decoded.push(first);
            bytes = rest;
        }
    }
    decoded
}

/// Returns whether decoding would change `text`.
pub(crate) fn contains_escape(text: &str) -> bool {
    escapes(text).any(|escape| escape.is_some())
}

/// Returns the byte that each `%` introduces, or `None` if the escape is malformed.
fn escapes(text: &str) -> impl Iterator<Item = Option<u8>> {
    text.split('%').skip(1).map(|rest| hex_prefix(rest.as_bytes()))
}

fn hex_prefix(bytes: &[u8]) -> Option<u8> {
    let mut byte = [0];
    hex::decode_to_slice(bytes.get(..2)?, &mut byte).ok().map(|()| byte[0])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unreserved_and_kept_characters_stay_unencoded() {
        assert_eq!(encode("aZ9-._~ /+%:é"), "aZ9-._~%20%2F%2B%25%3A%C3%A9");
        assert_eq!(encode_except(b"/a b:\xff", b"/"), "/a%20b%3A%FF");
    }

    #[test]
    fn every_byte_survives_a_round_trip() {
        let bytes: Vec<u8> = (0..=u8::MAX).collect();
        assert_eq!(decode_lenient(encode_except(&bytes, b"").as_bytes()), bytes);
    }

    #[test]
    fn escapes_are_decoded_once_in_either_case() {
        assert_eq!(decode("a+%2f%2F%c3%A9é%2541").as_deref(), Some("a+//éé%41"));
        assert!(contains_escape("100%%41"));
    }

    #[test]
    fn malformed_escapes_are_rejected_or_left_unchanged() {
        for malformed in ["%", "a%", "%4", "%4g", "%+1", "%-1", "% 1", "%%", "%é", "%4é"] {
            assert_eq!(decode(malformed), None, "{malformed}");
            assert_eq!(decode_lenient(malformed.as_bytes()), malformed.as_bytes());
            assert!(!contains_escape(malformed), "{malformed}");
        }
        assert_eq!(decode("%%41"), None);
        assert_eq!(decode_lenient(b"%%41%4%42"), b"%A%4B");
    }

    #[test]
    fn only_strict_decoding_requires_utf8() {
        assert_eq!(decode("%FF"), None);
        assert_eq!(decode_lenient(b"%FF"), [0xff]);
    }
}
