//! The header fields of a request or response, in their original order and case.
//!
//! The policy looks up about thirty fields per request, and most are absent. Here a miss costs one bit test,
//! and all fields share one buffer. Hash maps with an allocation per name and value took a fifth of the
//! user-space time of a small preview request.

mod name;

pub use name::Name;

const SEPARATOR: &[u8] = b": ";
const LINE_END: &[u8] = b"\r\n";
/// Spare capacity for the headers that the edge adds.
const SPARE_BYTES: usize = 320;
const SPARE_LINES: usize = 8;

#[derive(Debug, Default)]
pub struct Fields {
    /// Complete HTTP/1 header lines, including lines that have been removed.
    text: Vec<u8>,
    lines: Vec<Line>,
    /// A bitset of the known names in `lines`.
    present: u64,
}

/// The offsets of one header line in `Fields::text`.
#[derive(Debug, Clone, Copy)]
struct Line {
    start: usize,
    value: usize,
    end: usize,
    known: Option<Name>,
}

impl Line {
    fn name(self, text: &[u8]) -> &[u8] {
        &text[self.start..self.value - SEPARATOR.len()]
    }

    fn value(self, text: &[u8]) -> &[u8] {
        &text[self.value..self.end - LINE_END.len()]
    }
}

impl Fields {
    /// Copies parsed headers. `head_bytes` is the size of the head that they came from.
    pub fn from_parsed(headers: &[httparse::Header<'_>], head_bytes: usize) -> Fields {
        let mut fields = Fields::with_capacity(headers.len(), head_bytes);
        for header in headers {
            fields.append_named(header.name.as_bytes(), header.value);
        }
        fields
    }

    pub fn with_capacity(lines: usize, bytes: usize) -> Fields {
        let text = Vec::with_capacity(bytes + SPARE_BYTES);
        Fields { text, lines: Vec::with_capacity(lines + SPARE_LINES), present: 0 }
    }

    pub fn count(&self) -> usize {
        self.lines.len()
    }

    /// Returns an upper bound on the encoded size.
    pub fn bytes(&self) -> usize {
        self.text.len()
    }

    pub fn has(&self, name: Name) -> bool {
        self.present & name.bit() != 0
    }

    /// Returns the first value of `name`.
    #[inline]
    pub fn get(&self, name: Name) -> Option<&[u8]> {
        if self.has(name) { self.first(name) } else { None }
    }

    #[inline(never)]
    fn first(&self, name: Name) -> Option<&[u8]> {
        self.all(name).next()
    }

    /// Returns the first value of `name`, if it is ASCII.
    #[inline]
    pub fn text(&self, name: Name) -> Option<&str> {
        self.get(name).and_then(ascii)
    }

    /// Returns whether the first value of `name` equals `value`, ignoring case.
    pub fn has_value(&self, name: Name, value: &str) -> bool {
        self.get(name).is_some_and(|actual| actual.eq_ignore_ascii_case(value.as_bytes()))
    }

    pub fn all(&self, name: Name) -> impl Iterator<Item = &[u8]> {
        let lines = if self.has(name) { &self.lines[..] } else { &[] };
        lines.iter().filter(move |line| line.known == Some(name)).map(|line| line.value(&self.text))
    }

    /// Iterates over name-value pairs.
    pub fn iter(&self) -> impl Iterator<Item = (&[u8], &[u8])> {
        self.lines.iter().map(|line| (line.name(&self.text), line.value(&self.text)))
    }

    pub fn append(&mut self, name: Name, value: impl AsRef<[u8]>) {
        let line = self.push_line(name.as_str().as_bytes(), Some(name), value.as_ref());
        self.lines.push(line);
    }

    /// Appends a field. `name` must be a valid token, from a parser or a constant.
    pub fn append_named(&mut self, name: &[u8], value: &[u8]) {
        let line = self.push_line(name, Name::lookup(name), value);
        self.lines.push(line);
    }

    /// Replaces all fields named `name`, keeping the position of the first.
    pub fn set(&mut self, name: Name, value: impl AsRef<[u8]>) {
        let position = self.has(name).then(|| self.lines.iter().position(|line| line.known == Some(name)));
        self.remove(name);
        let line = self.push_line(name.as_str().as_bytes(), Some(name), value.as_ref());
        self.lines.insert(position.flatten().unwrap_or(self.lines.len()), line);
    }

    pub fn set_named(&mut self, name: &'static str, value: &str) {
        self.remove_if(|other| other.eq_ignore_ascii_case(name.as_bytes()));
        self.append_named(name.as_bytes(), value.as_bytes());
    }

    pub fn remove(&mut self, name: Name) {
        if self.has(name) {
            self.lines.retain(|line| line.known != Some(name));
            self.present &= !name.bit();
        }
    }

    /// Removes the fields whose name, in its original case, matches `predicate`.
    pub fn remove_if(&mut self, predicate: impl Fn(&[u8]) -> bool) {
        self.lines.retain(|line| !predicate(line.name(&self.text)));
        self.present =
            self.lines.iter().filter_map(|line| line.known).fold(0, |bits, name| bits | name.bit());
    }

    /// Encodes the fields and the empty line that terminates a head.
    pub fn write(&self, dst: &mut Vec<u8>) {
        for line in &self.lines {
            dst.extend_from_slice(&self.text[line.start..line.end]);
        }
        dst.extend_from_slice(LINE_END);
    }

    /// Appends a line to `text`. All writes go through here, so control characters, such as the line breaks
    /// in a folded value, are always replaced with spaces.
    fn push_line(&mut self, name: &[u8], known: Option<Name>, value: &[u8]) -> Line {
        let start = self.text.len();
        self.text.extend_from_slice(name);
        self.text.extend_from_slice(SEPARATOR);
        let value_start = self.text.len();
        self.text.extend(value.iter().map(|byte| if *byte < b' ' && *byte != b'\t' { b' ' } else { *byte }));
        self.text.extend_from_slice(LINE_END);
        self.present |= known.map_or(0, Name::bit);
        Line { start, value: value_start, end: self.text.len(), known }
    }
}

pub fn ascii(value: &[u8]) -> Option<&str> {
    std::str::from_utf8(value).ok().filter(|text| text.is_ascii())
}

/// Parses a decimal number that consists only of digits.
pub fn parse_decimal(value: &[u8]) -> Option<u64> {
    let digit = |byte: &u8| byte.is_ascii_digit().then(|| u64::from(byte - b'0'));
    let (first, rest) = value.split_first()?;
    rest.iter().try_fold(digit(first)?, |number, byte| number.checked_mul(10)?.checked_add(digit(byte)?))
}

#[cfg(test)]
impl Fields {
    pub fn from_pairs(pairs: &[(&str, &str)]) -> Fields {
        let mut fields = Fields::default();
        for (name, value) in pairs {
            fields.append_named(name.as_bytes(), value.as_bytes());
        }
        fields
    }

    /// Formats each field as `name: value`.
    pub fn as_lines(&self) -> Vec<String> {
        let text = |bytes| String::from_utf8_lossy(bytes);
        self.iter().map(|(name, value)| format!("{}: {}", text(name), text(value))).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn order_and_case_are_preserved() {
        let mut fields = Fields::from_pairs(&[("HOST", "a"), ("X-Mine", "1"), ("host", "b"), ("VARY", "x")]);

        fields.set(Name::Host, "c");
        fields.append(Name::Vary, "y");

        assert_eq!(fields.as_lines(), ["Host: c", "X-Mine: 1", "VARY: x", "vary: y"]);
        assert_eq!(fields.all(Name::Vary).collect::<Vec<_>>(), [b"x", b"y"]);
    }

    #[test]
    fn parse_decimal_accepts_only_digits() {
        assert_eq!(parse_decimal(b"0042"), Some(42));
        assert_eq!(parse_decimal(b"18446744073709551615"), Some(u64::MAX));
        for text in ["", "+1", "-1", "1 ", "1,1", "0x1", "18446744073709551616"] {
            assert_eq!(parse_decimal(text.as_bytes()), None, "{text}");
        }
    }

    const NAMES: [Name; 3] = [Name::Host, Name::Cookie, Name::Vary];

    proptest! {
        #[test]
        fn fields_round_trip_through_parser(
            changes in proptest::collection::vec((0..4_u8, 0..NAMES.len(), "[a:\r\n\0é]{0,6}"), 0..20),
        ) {
            let (mut fields, mut expected) = (Fields::default(), [const { Vec::new() }; NAMES.len()]);
            for (change, index, value) in changes {
                let name = NAMES[index];
                match change {
                    0 => fields.append(name, &value),
                    1 => fields.set(name, &value),
                    2 => fields.remove(name),
                    _ => fields.remove_if(|other| other == name.as_str().as_bytes()),
                }
                if change > 0 {
                    expected[index].clear();
                }
                if change < 2 {
                    expected[index].push(value.replace(['\r', '\n', '\0'], " ").trim().as_bytes().to_vec());
                }
            }

            let mut wire = Vec::new();
            fields.write(&mut wire);
            let mut storage = [httparse::EMPTY_HEADER; 32];
            let (bytes, headers) = httparse::parse_headers(&wire, &mut storage).unwrap().unwrap();
            let parsed = Fields::from_parsed(headers, bytes);

            prop_assert_eq!((bytes, parsed.count()), (wire.len(), fields.count()));
            for (name, values) in NAMES.into_iter().zip(expected) {
                prop_assert_eq!(fields.has(name), !values.is_empty());
                prop_assert_eq!(parsed.all(name).collect::<Vec<_>>(), values);
            }
        }
    }
}
