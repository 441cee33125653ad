//! Multipart framing for `POST /files/bulk-download`: one `file` or `error` part per path, then the closing
//! boundary.

pub struct Framing {
    boundary: String,
}

impl Framing {
    /// Generates a boundary with a random suffix, so that it cannot collide with file contents.
    pub fn new() -> Framing {
        Framing { boundary: format!("DAYTONA-FILE-BOUNDARY-{}", uuid::Uuid::new_v4().simple()) }
    }

    pub fn content_type(&self) -> String {
        format!("multipart/form-data; boundary={}", self.boundary)
    }

    /// Returns a part's header. The client identifies the part by the requested path.
    pub fn part(&self, name: &str, requested: &str, content_type: &str, length: Option<u64>) -> String {
        let length = length.map(|length| format!("Content-Length: {length}\r\n")).unwrap_or_default();
        format!(
            "--{}\r\nContent-Disposition: form-data; name=\"{name}\"; {}\r\nContent-Type: {content_type}\r\n{length}\r\n",
            self.boundary,
            filename(requested),
        )
    }

    pub fn part_end(&self) -> &'static str {
        "\r\n"
    }

    pub fn end(&self) -> String {
        format!("--{}--\r\n", self.boundary)
    }
}

/// Formats `filename="…"; filename*=utf-8''…`, escaped to prevent header injection.
pub fn filename(name: &str) -> String {
    let mut quoted = String::with_capacity(name.len());
    for char in name.chars() {
        match char {
            '"' | '\\' => quoted.extend(['\\', char]),
            char if char.is_control() => quoted.push('_'),
            char => quoted.push(char),
        }
    }
    let encoded = atoll_api::percent::encode_except(name.as_bytes(), b"!#$&+^`|");
    format!("filename=\"{quoted}\"; filename*=utf-8''{encoded}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_name_cannot_inject_headers() {
        assert_eq!(
            filename("/a b/\"ä\\\r\n.txt"),
            "filename=\"/a b/\\\"ä\\\\__.txt\"; filename*=utf-8''%2Fa%20b%2F%22%C3%A4%5C%0D%0A.txt"
        );
    }

    #[test]
    fn part_header_has_name_type_and_length() {
        let framing = Framing { boundary: "B".into() };

        assert_eq!(
            framing.part("file", "/x", "application/octet-stream", Some(3)),
            "--B\r\nContent-Disposition: form-data; name=\"file\"; filename=\"/x\"; filename*=utf-8''%2Fx\r\nContent-Type: application/octet-stream\r\nContent-Length: 3\r\n\r\n"
        );
        assert_eq!(framing.end(), "--B--\r\n");
    }
}
