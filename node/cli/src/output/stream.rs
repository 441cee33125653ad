//! Writes a remote program's output as it arrives. Chunks may end inside a character or an escape sequence.

use std::io::{self, IsTerminal};

use tokio::io::{AsyncWrite, AsyncWriteExt};

use super::{SGR_RESET, escape_except_colours};

/// A longer unfinished colour sequence is escaped instead of buffered.
const MAX_SGR_BYTES: usize = 64;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Filter {
    None,
    /// Replaces invalid UTF-8, and escapes control sequences other than colours.
    Terminal,
}

pub struct OutputStream {
    writer: Box<dyn AsyncWrite + Unpin>,
    filter: Filter,
    pending: Vec<u8>,
    needs_reset: bool,
}

impl OutputStream {
    pub fn stdout() -> OutputStream {
        let filter = if io::stdout().is_terminal() { Filter::Terminal } else { Filter::None };
        OutputStream::new(Box::new(tokio::io::stdout()), filter)
    }

    pub fn stderr() -> OutputStream {
        let filter = if io::stderr().is_terminal() { Filter::Terminal } else { Filter::None };
        OutputStream::new(Box::new(tokio::io::stderr()), filter)
    }

    fn new(writer: Box<dyn AsyncWrite + Unpin>, filter: Filter) -> OutputStream {
        OutputStream { writer, filter, pending: Vec::new(), needs_reset: false }
    }

    pub async fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.pending.extend_from_slice(bytes);
        let withheld = match self.filter {
            Filter::None => 0,
            Filter::Terminal => partial_char_len(&self.pending).max(partial_sgr_len(&self.pending)),
        };
        self.flush(self.pending.len() - withheld).await
    }

    /// Writes the buffered bytes and restores the terminal's colours.
    pub async fn finish(&mut self) -> io::Result<()> {
        if self.needs_reset {
            self.pending.extend_from_slice(SGR_RESET.as_bytes());
        }
        self.flush(self.pending.len()).await
    }

    async fn flush(&mut self, length: usize) -> io::Result<()> {
        if length == 0 {
            return Ok(());
        }
        let withheld = self.pending.split_off(length);
        let bytes = std::mem::replace(&mut self.pending, withheld);
        let filtered = match self.filter {
            Filter::None => bytes,
            Filter::Terminal => {
                let (text, is_coloured) = escape_except_colours(&String::from_utf8_lossy(&bytes));
                self.needs_reset |= is_coloured;
                text.into_bytes()
            }
        };
        self.writer.write_all(&filtered).await?;
        self.writer.flush().await
    }
}

fn partial_char_len(bytes: &[u8]) -> usize {
    bytes.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len())
}

fn partial_sgr_len(bytes: &[u8]) -> usize {
    let Some(after) = bytes.iter().rev().take(MAX_SGR_BYTES).position(|byte| *byte == 0x1b) else { return 0 };
    match &bytes[bytes.len() - after..] {
        [] => 1,
        [b'[', rest @ ..] if rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b';' | b':')) => after + 1,
        _ => 0,
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;

    use super::*;
    use crate::output::sanitize_keeping_colours;

    #[tokio::test]
    async fn output_does_not_depend_on_chunk_boundaries() {
        let input = b"\x1b[1;31m\xe2\x98\xba \xff\x1b[2J\xc2\x9b\x1b]0;title\x07\xe2\x98";
        let text = String::from_utf8_lossy(input);
        let escaped = sanitize_keeping_colours(&text);
        for (filter, expected) in [(Filter::None, &input[..]), (Filter::Terminal, escaped.as_bytes())] {
            for size in 1..=input.len() {
                let (writer, mut reader) = tokio::io::duplex(1024);
                let mut stream = OutputStream::new(Box::new(writer), filter);
                for chunk in input.chunks(size) {
                    stream.write(chunk).await.unwrap();
                }
                stream.finish().await.unwrap();
                drop(stream);
                let mut written = Vec::new();
                reader.read_to_end(&mut written).await.unwrap();
                assert_eq!(written, expected, "{filter:?} in chunks of {size}");
            }
        }
    }
}
