//! Decodes an upstream response body incrementally and frames it again for the client. The upstream's chunk
//! extensions and trailers are dropped, so they cannot be used for response splitting.

use bytes::{Buf, BytesMut};
use httparse::{EMPTY_HEADER, Status};

use crate::fast_path::framing::response::{BodyLength, Malformed};

const SIZE_LINE_BYTES_MAX: usize = 1024;
/// Smaller amounts are copied, which is cheaper than a vectored write.
const UNCOPIED_BYTES_MIN: usize = 4 * 1024;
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
    pub fn uncopied(&mut self, from: &mut BytesMut) -> BytesMut {
        match *self {
            BodyReframer::Counted(left) if from.len() >= UNCOPIED_BYTES_MIN => {
                let bytes = from.split_to(within(left, from));
                *self = BodyReframer::new(BodyLength::Bytes(left - bytes.len() as u64));
                bytes
            }
            _ => BytesMut::new(),
        }
    }

    /// Reframes buffered bytes from `src` and appends them to `dst`. Any bytes left in `src` are incomplete
    /// or follow this body.
    pub fn advance(&mut self, from: &mut BytesMut, to: &mut Vec<u8>) -> Result<(), Malformed> {
        loop {
            let part = match self {
                BodyReframer::Done => return Ok(()),
                _ if from.is_empty() => return Ok(()),
                BodyReframer::Counted(left) => {
                    let bytes = within(*left, from);
                    to.extend_from_slice(&from[..bytes]);
                    from.advance(bytes);
                    *left -= bytes as u64;
                    if *left == 0 {
                        *self = BodyReframer::Done;
                    }
                    return Ok(());
                }
                BodyReframer::UntilClose => {
                    let bytes = from.len();
                    chunk(&from[..bytes], to);
                    from.clear();
                    return Ok(());
                }
                BodyReframer::Chunks(part) => part,
            };
            match part {
                ChunkPart::Size => match httparse::parse_chunk_size(from) {
                    Ok(Status::Complete((bytes, size))) if is_valid_size_line(&from[..bytes]) => {
                        from.advance(bytes);
                        *part = if size == 0 { ChunkPart::Trailers } else { ChunkPart::Data(size) };
                    }
                    Ok(Status::Partial) if from.len() <= SIZE_LINE_BYTES_MAX => return Ok(()),
                    Ok(_) | Err(_) => return Err(Malformed),
                },
                ChunkPart::Data(left) => {
                    let bytes = within(*left, from);
                    chunk(&from[..bytes], to);
                    from.advance(bytes);
                    *left -= bytes as u64;
                    if *left == 0 {
                        *part = ChunkPart::End;
                    }
                }
                ChunkPart::End => match &from[..] {
                    [b'\r', b'\n', ..] => {
                        from.advance(2);
                        *part = ChunkPart::Size;
                    }
                    [b'\r'] => return Ok(()),
                    _ => return Err(Malformed),
                },
                ChunkPart::Trailers => match httparse::parse_headers(from, &mut [EMPTY_HEADER; TRAILERS_MAX])
                {
                    Ok(Status::Complete((bytes, _))) if bytes <= TRAILERS_BYTES_MAX => {
                        from.advance(bytes);
                        to.extend_from_slice(LAST_CHUNK);
                        *self = BodyReframer::Done;
                    }
                    Ok(Status::Partial) if from.len() <= TRAILERS_BYTES_MAX => return Ok(()),
                    Ok(_) | Err(_) => return Err(Malformed),
                },
            }
        }
    }

    /// Handles EOF from the upstream.
    pub fn close(&mut self, to: &mut Vec<u8>) -> Result<(), Malformed> {
        match self {
            BodyReframer::Done => Ok(()),
            BodyReframer::UntilClose => {
                to.extend_from_slice(LAST_CHUNK);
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

fn within(left: u64, bytes: &[u8]) -> usize {
    usize::try_from(left).unwrap_or(usize::MAX).min(bytes.len())
}

fn chunk(data: &[u8], to: &mut Vec<u8>) {
    to.extend_from_slice(format!("{:x}\r\n", data.len()).as_bytes());
    to.extend_from_slice(data);
    to.extend_from_slice(b"\r\n");
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Feeds `wire` to a reframer in reads of at most `read_size` bytes. Returns the output and the leftover
    /// input.
    fn passed(length: BodyLength, wire: &[u8], piece: usize) -> Result<(Vec<u8>, Vec<u8>), Malformed> {
        let (mut body, mut from, mut to) = (BodyReframer::new(length), BytesMut::new(), Vec::new());
        for bytes in wire.chunks(piece) {
            from.extend_from_slice(bytes);
            body.advance(&mut from, &mut to)?;
        }
        body.close(&mut to)?;
        Ok((to, from.to_vec()))
    }

    /// A minimal reference decoder for chunked encoding.
    fn content(mut chunked: &[u8]) -> Vec<u8> {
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
        fn every_body_arrives_whole_however_it_is_cut(
            chunks in proptest::collection::vec(proptest::collection::vec(any::<u8>(), 1..50), 0..8),
            piece in 1..64_usize,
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

            let (chunked, left) = passed(BodyLength::Chunked, &wire, piece).unwrap();
            prop_assert_eq!(content(&chunked), &whole[..]);
            prop_assert_eq!(left, b"next");

            let (until_close, _) = passed(BodyLength::UntilClose, &whole, piece).unwrap();
            prop_assert_eq!(content(&until_close), &whole[..]);

            let counted = [&whole[..], b"next"].concat();
            let (same, left) = passed(BodyLength::Bytes(whole.len() as u64), &counted, piece).unwrap();
            prop_assert_eq!((same, &left[..]), (whole, &b"next"[..]));
        }
    }

    #[test]
    fn what_is_passed_on_uncopied_ends_where_its_body_does() {
        let (mut body, mut from) = (BodyReframer::Counted(15_000), BytesMut::zeroed(10_000));
        assert_eq!((body.uncopied(&mut from).len(), &body), (10_000, &BodyReframer::Counted(5_000)));

        from.resize(6_000, 0);
        assert_eq!((body.uncopied(&mut from).len(), body, from.len()), (5_000, BodyReframer::Done, 1_000));
        assert!(BodyReframer::new(BodyLength::Chunked).uncopied(&mut BytesMut::zeroed(10_000)).is_empty());
    }

    #[test]
    fn size_limits_hold_however_the_body_is_split() {
        let long_extension = format!("1;{}\r\na\r\n0\r\n\r\n", "x".repeat(SIZE_LINE_BYTES_MAX));
        let long_trailer = format!("0\r\nx: {}\r\n\r\n", "x".repeat(TRAILERS_BYTES_MAX));
        for wire in [long_extension, long_trailer] {
            for piece in [64, wire.len()] {
                assert_eq!(passed(BodyLength::Chunked, wire.as_bytes(), piece), Err(Malformed), "{piece}");
            }
        }
    }

    #[test]
    fn a_chunked_body_that_two_readers_could_read_differently_is_broken() {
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
            assert_eq!(passed(BodyLength::Chunked, wire.as_bytes(), 3), Err(Malformed), "{wire:?}");
        }
        let long = format!("5;{}", "x".repeat(2 * SIZE_LINE_BYTES_MAX));
        assert_eq!(passed(BodyLength::Chunked, long.as_bytes(), 64), Err(Malformed));
        assert_eq!(passed(BodyLength::Bytes(5), b"hell", 64), Err(Malformed));
    }
}
