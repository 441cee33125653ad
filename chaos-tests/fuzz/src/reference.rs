//! A small HTTP/1 parser that shares no code with the edge. The targets run it on messages that the edge has
//! accepted, so it panics on anything that the edge should have rejected.

pub struct Head<'a> {
    /// The start line and the field lines, without their line endings.
    pub lines: Vec<&'a [u8]>,
    /// The length including the empty line.
    pub bytes: usize,
}

impl<'a> Head<'a> {
    /// Reads up to the first empty line. RFC 9112 section 2.2 allows a bare LF as a line ending.
    pub fn parse(input: &'a [u8]) -> Head<'a> {
        let mut head = Head { lines: Vec::new(), bytes: 0 };
        for line in input.split_inclusive(|byte| *byte == b'\n') {
            head.bytes += line.len();
            let line = line.strip_suffix(b"\n").expect("the head is complete");
            let line = line.strip_suffix(b"\r").unwrap_or(line);
            if line.is_empty() {
                return head;
            }
            assert!(!line.contains(&b'\r') && !line.contains(&0), "a bare CR or a NUL in {line:?}");
            head.lines.push(line);
        }
        panic!("the head is not terminated");
    }

    /// Parses a head that the edge has written, which must be in the form that all parsers agree on.
    pub fn parse_canonical(output: &'a [u8]) -> Head<'a> {
        let head = Head::parse(output);
        assert_eq!([&head.lines.join(&b"\r\n"[..]), &b"\r\n\r\n"[..]].concat(), output);
        head.assert_names_are_tokens();
        head
    }

    /// Rules out line folding and whitespace before the colon.
    pub fn assert_names_are_tokens(&self) {
        let is_tchar = |byte: &u8| byte.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(byte);
        for line in &self.lines[1..] {
            let (name, _) = split_field(line).expect("a field has a colon");
            assert!(!name.is_empty() && name.iter().all(is_tchar), "an invalid name in {line:?}");
        }
    }

    pub fn values(&self, wanted: &str) -> Vec<&'a [u8]> {
        let fields = self.lines[1..].iter().filter_map(|line| split_field(line));
        fields
            .filter(|(name, _)| name.trim_ascii_end().eq_ignore_ascii_case(wanted.as_bytes()))
            .map(|(_, value)| value.trim_ascii())
            .collect()
    }
}

fn split_field(line: &[u8]) -> Option<(&[u8], &[u8])> {
    let colon = line.iter().position(|byte| *byte == b':')?;
    Some((&line[..colon], &line[colon + 1..]))
}

/// Parses one or more digits, without a sign or a prefix.
pub fn number(text: &[u8], radix: u32) -> u64 {
    assert!(text.iter().all(|byte| char::from(*byte).is_digit(radix)), "not a number: {text:?}");
    u64::from_str_radix(std::str::from_utf8(text).unwrap(), radix).expect("a number")
}

/// Decodes a chunked body. Returns its content and the bytes that follow the body.
pub fn dechunk(mut input: &[u8]) -> (Vec<u8>, &[u8]) {
    let mut content = Vec::new();
    loop {
        let end = input.iter().position(|byte| *byte == b'\n').expect("a size line");
        let line = input[..end].strip_suffix(b"\r").expect("a size line ends with CRLF");
        let size = number(line.split(|byte| *byte == b';').next().unwrap().trim_ascii_end(), 16);
        input = &input[end + 1..];
        if size == 0 {
            return (content, &input[Head::parse(input).bytes..]);
        }
        let (data, rest) = input.split_at(size.try_into().unwrap());
        content.extend_from_slice(data);
        input = rest.strip_prefix(b"\r\n").expect("a chunk ends with CRLF");
    }
}
