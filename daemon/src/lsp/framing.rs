//! Language Server Protocol framing: header lines, an empty line, and a body of `Content-Length` bytes.

use std::io;

use tokio::io::{AsyncBufRead, AsyncBufReadExt, AsyncReadExt};

/// A server that sends a larger message is considered broken and is killed.
pub const MESSAGE_BYTES_MAX: usize = 16 * 1024 * 1024;
const HEADER_BYTES_MAX: u64 = 4 * 1024;

/// Reads one message. Returns `None` on EOF at a message boundary.
pub async fn read(reader: &mut (impl AsyncBufRead + Unpin)) -> io::Result<Option<Vec<u8>>> {
    let mut length = None;
    let mut header = reader.take(HEADER_BYTES_MAX);
    let mut line = Vec::new();
    loop {
        line.clear();
        if header.read_until(b'\n', &mut line).await? == 0 {
            return match header.limit() {
                HEADER_BYTES_MAX => Ok(None),
                _ => Err(invalid_data("the header is too long")),
            };
        }
        let text = String::from_utf8_lossy(&line);
        match text.trim_end() {
            "" => break,
            text => {
                // Ignore other headers, and stray lines printed by libraries.
                if let Some((name, value)) = text.split_once(':')
                    && name.eq_ignore_ascii_case("content-length")
                {
                    length = value.trim().parse::<usize>().ok();
                }
            }
        }
    }
    let length = length.ok_or_else(|| invalid_data("the header has no Content-Length"))?;
    if length > MESSAGE_BYTES_MAX {
        return Err(invalid_data("the message is too long"));
    }
    let mut message = vec![0; length];
    header.into_inner().read_exact(&mut message).await?;
    Ok(Some(message))
}

pub fn framed(message: &[u8]) -> Vec<u8> {
    let mut framed = format!("Content-Length: {}\r\n\r\n", message.len()).into_bytes();
    framed.extend_from_slice(message);
    framed
}

fn invalid_data(message: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, message.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn read_all(mut bytes: &[u8]) -> Result<Vec<String>, String> {
        let mut messages = Vec::new();
        while let Some(message) = read(&mut bytes).await.map_err(|error| error.to_string())? {
            messages.push(String::from_utf8(message).unwrap());
        }
        Ok(messages)
    }

    #[tokio::test]
    async fn consecutive_messages_are_read() {
        let mut bytes = framed("{\"é\":1}".as_bytes());
        bytes.extend_from_slice(b"content-length: 2\r\nContent-Type: x\r\n\r\n{}");

        assert_eq!(read_all(&bytes).await.unwrap(), ["{\"é\":1}", "{}"]);
    }

    #[tokio::test]
    async fn malformed_and_oversized_messages_are_rejected() {
        for input in [
            "\r\n{}".to_owned(),
            "Content-Length: many\r\n\r\n{}".into(),
            format!("Content-Length: {}\r\n\r\n", MESSAGE_BYTES_MAX + 1),
            "Content-Length: 9\r\n\r\n{}".into(),
            "x".repeat(100_000),
        ] {
            assert!(read_all(input.as_bytes()).await.is_err(), "{input:.40}");
        }
    }
}
