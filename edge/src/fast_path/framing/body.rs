//! Decodes an upstream response body incrementally and frames it again for the client. The upstream's chunk
//! extensions and trailers are dropped, so they cannot be used for response splitting.

use bytes::{Buf, BytesMut};
use httparse::{EMPTY_HEADER, Status};

use crate::fast_path::framing::response::{BodyLength, Malformed};

const SIZE_LINE_BYTES_MAX: usize = 1024;
/// Smaller amounts are copied, which is cheaper than a vectored write.
const ZERO_COPY_BYTES_MIN: usize = 4 * 1024;
const TRAILERS_MAX: usize = 64;
const TRAILERS_BYTES_MAX: usize = 16 * 1024;

#[derive(Debug, PartialEq, Eq)]
pub enum BodyReframer {
    /// The number of body bytes remaining.
    Counted(u64),
    Chunks(ChunkPart),
    UntilClose,
    Done,
}

/// The next element expected in a chunked body.
#[derive(Debug, PartialEq, Eq)]
pub enum ChunkPart {
    Size,
    Data(u64),
    /// The CRLF after the chunk data.
    End,
    Trailers,
}

impl BodyReframer {
    pub fn new(length: BodyLength) -> BodyReframer {
        match length {
            BodyLength::Bytes(0) => BodyReframer::Done,
            BodyLength::Bytes(bytes) => BodyReframer::Counted(bytes),
            BodyLength::Chunked => BodyReframer::Chunks(ChunkPart::Size),
            BodyLength::UntilClose => BodyReframer::UntilClose,
        }
    }

    /// Splits off the buffered body bytes without copying, if they are large enough and need no reframing. In
    /// that case no bytes of this body remain in `src`.
    pub fn take_zero_copy(&mut self, src: &mut BytesMut) -> BytesMut {
        match *self {
            BodyReframer::Counted(remaining) if src.len() >= ZERO_COPY_BYTES_MIN => {
                let bytes = src.split_to(clamp_len(remaining, src));
                *self = BodyReframer::new(BodyLength::Bytes(remaining - bytes.len() as u64));
                bytes
            }
            _ => BytesMut::new(),
        }
    }

    /// Reframes buffered bytes from `src` and appends them to `dst`. Any bytes left in `src` are incomplete
    /// or follow this body.
    pub fn advance(&mut self, src: &mut BytesMut, dst: &mut Vec<u8>) -> Result<(), Malformed> {
        loop {
            let part = match self {
                BodyReframer::Done => return Ok(()),
                _ if src.is_empty() => return Ok(()),
                BodyReframer::Counted(remaining) => {
                    let bytes = clamp_len(*remaining, src);
                    dst.extend_from_slice(&src[..bytes]);
                    src.advance(bytes);
                    *remaining -= bytes as u64;
                    if *remaining == 0 {
                        *self = BodyReframer::Done;
                    }
                    return Ok(());
                }
                BodyReframer::UntilClose => {
                    let bytes = src.len();
                    write_chunk(&src[..bytes], dst);
                    src.clear();
                    return Ok(());
                }
                BodyReframer::Chunks(part) => part,
            };
            match part {
                ChunkPart::Size => match httparse::parse_chunk_size(src) {
                    Ok(Status::Complete((bytes, size))) if is_valid_size_line(&src[..bytes]) => {
                        src.advance(bytes);
                        *part = if size == 0 { ChunkPart::Trailers } else { ChunkPart::Data(size) };
                    }
                    Ok(Status::Partial) if src.len() <= SIZE_LINE_BYTES_MAX => return Ok(()),
                    Ok(_) | Err(_) => return Err(Malformed),
                },
                ChunkPart::Data(remaining) => {
                    let bytes = clamp_len(*remaining, src);
                    write_chunk(&src[..bytes], dst);
                    src.advance(bytes);
                    *remaining -= bytes as u64;
                    if *remaining == 0 {
                        *part = ChunkPart::End;
                    }
                }
                ChunkPart::End => match &src[..] {
                    [b'\r', b'\n', ..] => {
                        src.advance(2);
                        *part = ChunkPart::Size;
                    }
                    [b'\r'] => return Ok(()),
                    _ => return Err(Malformed),
                },
                ChunkPart::Trailers => {
                    match httparse::parse_headers(src, &mut [EMPTY_HEADER; TRAILERS_MAX]) {
                        Ok(Status::Complete((bytes, _))) if bytes <= TRAILERS_BYTES_MAX => {
                            src.advance(bytes);
                            dst.extend_from_slice(LAST_CHUNK);
                            *self = BodyReframer::Done;
                        }
                        Ok(Status::Partial) if src.len() <= TRAILERS_BYTES_MAX => return Ok(()),
                        Ok(_) | Err(_) => return Err(Malformed),
                    }
                }
            }
        }
    }

    /// Handles EOF from the upstream.
    pub fn close(&mut self, dst: &mut Vec<u8>) -> Result<(), Malformed> {
        match self {
            BodyReframer::Done => Ok(()),
            BodyReframer::UntilClose => {
                dst.extend_from_slice(LAST_CHUNK);
                *self = BodyReframer::Done;
                Ok(())
            }
            BodyReframer::Counted(_) | BodyReframer::Chunks(_) => Err(Malformed),
        }
    }
}

const LAST_CHUNK: &[u8] = b"0\r\n\r\n";

/// `httparse` reads a line without digits as the last chunk, and accepts a bare LF in a chunk extension.
fn is_valid_size_line(line: &[u8]) -> bool {
    line.len() <= SIZE_LINE_BYTES_MAX
        && line.first().is_some_and(u8::is_ascii_hexdigit)
        && line.strip_suffix(b"\r\n").is_some_and(|text| !text.contains(&b'\n'))
}

fn clamp_len(remaining: u64, bytes: &[u8]) -> usize {
    usize::try_from(remaining).unwrap_or(usize::MAX).min(bytes.len())
}

fn write_chunk(data: &[u8], dst: &mut Vec<u8>) {
    dst.extend_from_slice(format!("{:x}\r\n", data.len()).as_bytes());
    dst.extend_from_slice(data);
    dst.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds `wire` to a reframer in reads of at most `read_size` bytes. Returns the output and the leftover
    /// input.
    fn reframe(length: BodyLength, wire: &[u8], read_size: usize) -> Result<(Vec<u8>, Vec<u8>), Malformed> {
        let (mut body, mut src, mut dst) = (BodyReframer::new(length), BytesMut::new(), Vec::new());
        for bytes in wire.chunks(read_size) {
            src.extend_from_slice(bytes);
            body.advance(&mut src, &mut dst)?;
        }
        body.close(&mut dst)?;
        Ok((dst, src.to_vec()))
    }

    /// A minimal reference decoder for chunked encoding.
    fn decode_chunked(mut chunked: &[u8]) -> Vec<u8> {
        let mut content = Vec::new();
        loop {
            let end = chunked.windows(2).position(|end| end == b"\r\n").unwrap();
            let size = usize::from_str_radix(std::str::from_utf8(&chunked[..end]).unwrap(), 16).unwrap();
            let data = &chunked[end + 2..];
            content.extend_from_slice(&data[..size]);
            assert_eq!(&data[size..size + 2], b"\r\n");
            chunked = &data[size + 2..];
            if size == 0 {
                assert!(chunked.is_empty(), "nothing follows the last chunk");
                return content;
            }
        }
    }

    proptest! {
        #[test]
        fn body_is_preserved_for_any_read_size(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..50), 0..8),
            read_size in 1..64_usize,
            extension in "(;[a-z]{0,5})?",
            trailers in "(x: [a-z]{0,5}\r\n)?",
        ) {
            let mut wire = Vec::new();
            for data in &chunks {
                wire.extend_from_slice(format!("{:X}{extension}\r\n", data.len()).as_bytes());
                wire.extend_from_slice(data);
                wire.extend_from_slice(b"\r\n");
            }
            wire.extend_from_slice(format!("0\r\n{trailers}\r\nnext").as_bytes());
            let whole = chunks.concat();

            let (chunked, remaining) = reframe(BodyLength::Chunked, &wire, read_size).unwrap();
            prop_assert_eq!(decode_chunked(&chunked), &whole[..]);
            prop_assert_eq!(remaining, b"next");

            let (until_close, _) = reframe(BodyLength::UntilClose, &whole, read_size).unwrap();
            prop_assert_eq!(decode_chunked(&until_close), &whole[..]);

            let counted = [&whole[..], b"next"].concat();
            let (same, remaining) = reframe(BodyLength::Bytes(whole.len() as u64), &counted, read_size).unwrap();
            prop_assert_eq!((same, &remaining[..]), (whole, &b"next"[..]));
        }
    }

    #[test]
    fn zero_copy_stops_at_end_of_body() {
        let (mut body, mut src) = (BodyReframer::Counted(15_000), BytesMut::zeroed(10_000));
        assert_eq!((body.take_zero_copy(&mut src).len(), &body), (10_000, &BodyReframer::Counted(5_000)));

        src.resize(6_000, 0);
        assert_eq!(
            (body.take_zero_copy(&mut src).len(), body, src.len()),
            (5_000, BodyReframer::Done, 1_000)
        );
        assert!(
            BodyReframer::new(BodyLength::Chunked).take_zero_copy(&mut BytesMut::zeroed(10_000)).is_empty()
        );
    }

    #[test]
    fn size_limits_hold_however_the_body_is_split() {
        let long_extension = format!("1;{}\r\na\r\n0\r\n\r\n", "x".repeat(SIZE_LINE_BYTES_MAX));
        let long_trailer = format!("0\r\nx: {}\r\n\r\n", "x".repeat(TRAILERS_BYTES_MAX));
        for wire in [long_extension, long_trailer] {
            for read_size in [64, wire.len()] {
                assert_eq!(
                    reframe(BodyLength::Chunked, wire.as_bytes(), read_size),
                    Err(Malformed),
                    "{read_size}"
                );
            }
        }
    }

    #[test]
    fn ambiguous_or_truncated_body_is_malformed() {
        for wire in [
            "5\r\nhello\n0\r\n\r\n",
            "5\r\nhelloo\r\n0\r\n\r\n",
            "-5\r\nhello\r\n0\r\n\r\n",
            "ffffffffffffffffff\r\n",
            "5\nhello\r\n",
            "0\r\nno colon\r\n\r\n",
            "5\r\nhell",
            "5\r\nhello\r\n\r\n\r\n",
            ";x\r\n\r\n",
            "5;x\ny\r\nhello\r\n0\r\n\r\n",
        ] {
            assert_eq!(reframe(BodyLength::Chunked, wire.as_bytes(), 3), Err(Malformed), "{wire:?}");
        }
        let long = format!("5;{}", "x".repeat(2 * SIZE_LINE_BYTES_MAX));
        assert_eq!(reframe(BodyLength::Chunked, long.as_bytes(), 64), Err(Malformed));
        assert_eq!(reframe(BodyLength::Bytes(5), b"hell", 64), Err(Malformed));
    }
}
