//! The framing of Connect streams: one byte of flags, a big-endian `u32` length, and the message.
//!
//! This module does no I/O. The `connect_envelope` fuzz target includes it by path.

use bytes::{Buf, Bytes, BytesMut};

pub const MESSAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
const HEADER_BYTES: usize = 5;

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Message = 0,
    /// The last envelope of a response, which carries the error, if any.
    EndStream = 2,
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    #[error("unsupported envelope flags {0:#04x}; send uncompressed messages in Connect envelopes")]
    Flags(u8),
    #[error("a message of {0} bytes exceeds the limit of {MESSAGE_BYTES_MAX}; send the data in parts")]
    TooLarge(usize),
    #[error("the request ended in the middle of a message")]
    Truncated,
}

pub fn encode(kind: Kind, message: &[u8]) -> Bytes {
    let length = u32::try_from(message.len()).expect("messages are far smaller than 4 GiB");
    [&[kind as u8][..], &length.to_be_bytes(), message].concat().into()
}

/// Splits a request body into messages. A header is validated as soon as it is complete, and memory is only
/// allocated for bytes that have arrived.
#[derive(Default)]
pub struct Decoder {
    buffer: BytesMut,
}

impl Decoder {
    pub fn push(&mut self, bytes: &[u8]) {
        self.buffer.extend_from_slice(bytes);
    }

    /// Returns the next message, or `None` if more input is needed.
    pub fn pop(&mut self) -> Result<Option<Bytes>, DecodeError> {
        let Some(&[flags, ref length @ ..]) = self.buffer.first_chunk::<HEADER_BYTES>() else {
            return Ok(None);
        };
        let length = u32::from_be_bytes(*length) as usize;
        if flags != Kind::Message as u8 {
            return Err(DecodeError::Flags(flags));
        }
        if length > MESSAGE_BYTES_MAX {
            return Err(DecodeError::TooLarge(length));
        }
        if self.buffer.len() < HEADER_BYTES + length {
            return Ok(None);
        }
        self.buffer.advance(HEADER_BYTES);
        Ok(Some(self.buffer.split_to(length).freeze()))
    }

    /// Checks that the input ended at a message boundary.
    pub fn finish(&self) -> Result<(), DecodeError> {
        if self.buffer.is_empty() { Ok(()) } else { Err(DecodeError::Truncated) }
    }
}
