//! Decodes text files as editors and shells save them.

use std::borrow::Cow;

/// Decodes UTF-8, or the UTF-16 that Windows PowerShell writes, and drops the byte order mark. The error is a
/// user-facing message.
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let text = match bytes {
        [0xff, 0xfe, rest @ ..] => decode_utf16(rest, u16::from_le_bytes)?,
        [0xfe, 0xff, rest @ ..] => decode_utf16(rest, u16::from_be_bytes)?,
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => String::from_utf8(rest.to_vec()).map_err(|error| {
            let line = rest[..error.utf8_error().valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("line {line} is not valid UTF-8; save the file as UTF-8")
        })?,
    };
    // UTF-16 without a byte order mark is often valid UTF-8.
    match text.contains('\0') {
        true => Err("the text contains NUL bytes; save the file as UTF-8".to_owned()),
        false => Ok(text),
    }
}

fn decode_utf16(bytes: &[u8], code_unit: fn([u8; 2]) -> u16) -> Result<String, String> {
    let (pairs, remainder) = bytes.as_chunks();
    let units: Vec<u16> = pairs.iter().copied().map(code_unit).collect();
    let text = String::from_utf16(&units).ok().filter(|_| remainder.is_empty());
    text.ok_or_else(|| "the text is not valid UTF-16; save the file as UTF-8".to_owned())
}

/// Converts CRLF and CR line endings to LF.
pub fn normalize_newlines(text: &str) -> Cow<'_, str> {
    match text.contains('\r') {
        true => text.replace("\r\n", "\n").replace('\r', "\n").into(),
        false => text.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn byte_order_mark_selects_the_encoding() {
        for bytes in [&b"a\xc3\xa9"[..], b"\xef\xbb\xbfa\xc3\xa9", b"\xff\xfea\0\xe9\0", b"\xfe\xff\0a\0\xe9"]
        {
            assert_eq!(decode(bytes).unwrap(), "aé");
        }
    }

    #[test]
    fn other_encodings_are_rejected() {
        assert!(decode(b"a\ncaf\xe9").unwrap_err().starts_with("line 2 is not valid UTF-8"));
        assert!(decode(b"a\0b\0").unwrap_err().contains("NUL"));
        assert!(decode(b"\xff\xfea").unwrap_err().contains("UTF-16"));
    }
}
