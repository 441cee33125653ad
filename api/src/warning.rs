//! Warnings about a request that was accepted. As in Kubernetes, each is a response header `Warning: 299 - "text"`.

pub const HEADER: &str = "warning";
/// The code for a persistent warning in RFC 7234, and an empty agent.
const PREFIX: &str = "299 - \"";
const TEXT_CHARS_MAX: usize = 400;

/// Returns the header's value, which contains only printable ASCII. Long text is truncated.
pub fn encode(text: &str) -> String {
    let mut printable = String::new();
    for c in text.chars() {
        match c {
            ' '..='~' => printable.push(c),
            _ => printable.extend(c.escape_default()),
        }
    }
    if printable.len() > TEXT_CHARS_MAX {
        printable.truncate(TEXT_CHARS_MAX);
        printable.push_str("...");
    }
    format!("{PREFIX}{}\"", printable.replace('\\', r"\\").replace('"', "\\\""))
}

/// Returns the warnings in a header's value. A proxy may have joined several headers with commas.
pub fn decode(mut value: &str) -> Vec<String> {
    let mut warnings = Vec::new();
    while let Some((_, quoted)) = value.split_once(PREFIX) {
        let (mut chars, mut text) = (quoted.chars(), String::new());
        loop {
            match chars.next() {
                Some('"') => break,
                Some('\\') => text.extend(chars.next()),
                Some(c) => text.push(c),
                None => return warnings,
            }
        }
        warnings.push(text);
        value = chars.as_str();
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joined_headers_round_trip() {
        let texts = ["plain", r#"a "quote", a \ and 299 - "more""#, ""];
        assert_eq!(decode(&texts.map(encode).join(", ")), texts);
        assert_eq!(encode("plain"), r#"299 - "plain""#);
    }

    #[test]
    fn text_is_escaped_and_truncated() {
        assert_eq!(decode(&encode("é\r\n\x1b")), [r"\u{e9}\r\n\u{1b}"]);
        assert_eq!(decode(&encode(&"é".repeat(1_000)))[0].len(), TEXT_CHARS_MAX + 3);
    }

    #[test]
    fn foreign_and_malformed_warnings_are_ignored() {
        assert!(decode(r#"110 cache "Response is stale", 299 - "unterminated"#).is_empty());
    }
}
