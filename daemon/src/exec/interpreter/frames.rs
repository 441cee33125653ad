//! The output frames of a run. Output that is written together is sent as one frame, because some clients
//! buffer as few as ten unread messages.

use std::collections::VecDeque;

use serde::Serialize;
use serde_json::Value;

use crate::utf8::{Decoder, floor_char_boundary};

/// Maximum text per message. Even after escaping, this is far below the clients' limits.
pub const TEXT_BYTES_MAX: usize = 64 * 1024;

/// One message to the client. Unused fields are omitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
pub enum Frame {
    Stdout {
        text: String,
    },
    Stderr {
        text: String,
    },
    /// Rich output, keyed by MIME type. Sent only on request.
    Display {
        data: Value,
    },
    /// The value of the last expression, in the same format. Sent only on request.
    Result {
        data: Value,
    },
    Error {
        name: String,
        value: String,
        traceback: String,
    },
    Control {
        text: Control,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Control {
    Completed,
    Interrupted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    Stdout,
    Stderr,
}

impl Source {
    fn frame(self, text: String) -> Frame {
        match self {
            Source::Stdout => Frame::Stdout { text },
            Source::Stderr => Frame::Stderr { text },
        }
    }

    /// Returns the frame's text if it belongs to this stream.
    fn text_mut(self, frame: &mut Frame) -> Option<&mut String> {
        match (self, frame) {
            (Source::Stdout, Frame::Stdout { text }) | (Source::Stderr, Frame::Stderr { text }) => Some(text),
            _ => None,
        }
    }
}

/// Converts one stream's bytes into frames. Partial lines are not buffered, because the program flushed them.
pub struct Framer {
    source: Source,
    decoder: Decoder,
}

impl Framer {
    pub fn new(source: Source) -> Framer {
        Framer { source, decoder: Decoder::default() }
    }

    /// Appends output, extending the last frame if it belongs to this stream and is not full.
    pub fn push(&mut self, bytes: &[u8], frames: &mut VecDeque<Frame>) {
        let text = self.decoder.decode(bytes);
        self.push_text(&text, frames);
    }

    pub fn finish(&mut self, frames: &mut VecDeque<Frame>) {
        let text = self.decoder.finish();
        self.push_text(&text, frames);
    }

    fn push_text(&self, mut text: &str, frames: &mut VecDeque<Frame>) {
        if let Some(last_text) = frames.back_mut().and_then(|last| self.source.text_mut(last)) {
            let (head, rest) = text.split_at(floor_char_boundary(text, TEXT_BYTES_MAX - last_text.len()));
            last_text.push_str(head);
            text = rest;
        }
        while !text.is_empty() {
            let (head, rest) = text.split_at(floor_char_boundary(text, TEXT_BYTES_MAX));
            frames.push_back(self.source.frame(head.to_owned()));
            text = rest;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_output_is_coalesced_up_to_the_limit() {
        let (mut stdout, mut stderr) = (Framer::new(Source::Stdout), Framer::new(Source::Stderr));
        let mut frames = VecDeque::new();
        for _ in 0..20 {
            stdout.push(b"line\n", &mut frames);
        }
        stderr.push(b"oh\n", &mut frames);
        stdout.push("ä".repeat(TEXT_BYTES_MAX).as_bytes(), &mut frames);
        stdout.push(b"end", &mut frames);

        let lengths: Vec<_> = frames
            .iter()
            .map(|frame| match frame {
                Frame::Stdout { text } | Frame::Stderr { text } => text.len(),
                other => panic!("{other:?}"),
            })
            .collect();

        assert_eq!(lengths, [100, 3, TEXT_BYTES_MAX, TEXT_BYTES_MAX, 3]);
    }

    #[test]
    fn frames_serialize_as_documented() {
        let mut frames = VecDeque::new();
        let mut framer = Framer::new(Source::Stderr);
        framer.push(b"a\n\xc3", &mut frames);
        framer.finish(&mut frames);
        frames.push_back(Frame::Control { text: Control::Interrupted });

        let encoded: Vec<_> = frames.iter().map(|frame| serde_json::to_string(frame).unwrap()).collect();
        assert_eq!(
            encoded,
            ["{\"type\":\"stderr\",\"text\":\"a\\n\u{fffd}\"}", r#"{"type":"control","text":"interrupted"}"#]
        );
    }
}
