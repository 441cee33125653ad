//! Decompresses a layer blob as a stream, while limiting its size and optionally hashing it.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read};

use flate2::bufread::MultiGzDecoder;
use ring::digest::{Context, SHA256};

use crate::image::{Compression, Digest};

/// Limits the decoder's window to 128 MiB. Image tools use smaller windows, as does `zstd` by default (8 MiB
/// at its highest regular level).
const ZSTD_WINDOW_LOG_MAX: u32 = 27;

/// Reads the tar in a blob.
pub struct BlobDecoder {
    decoder: Box<dyn Read + Send>,
    compression: Compression,
    bytes_left: u64,
}

/// A [`BlobDecoder`] that also hashes the tar.
pub struct BlobReader {
    tar: BlobDecoder,
    sha256: Context,
    position: u64,
}

impl BlobDecoder {
    /// Creates a reader that fails after `bytes_max` uncompressed bytes, so that a small blob cannot expand
    /// without limit. Unless the blob is known to be uncompressed, its content decides how it is decompressed,
    /// because media types can be wrong.
    pub fn new(blob: File, compression: Compression, bytes_max: u64) -> io::Result<BlobDecoder> {
        let mut blob = BufReader::with_capacity(128 * 1024, blob);
        let compression = match compression {
            Compression::None => Compression::None,
            Compression::Gzip | Compression::Zstd => detect(blob.fill_buf()?)?,
        };
        let decoder: Box<dyn Read + Send> = match compression {
            Compression::None => Box::new(blob),
            Compression::Gzip => Box::new(MultiGzDecoder::new(blob)),
            Compression::Zstd => {
                let mut decoder = zstd::stream::read::Decoder::with_buffer(blob)?;
                decoder.window_log_max(ZSTD_WINDOW_LOG_MAX)?;
                Box::new(decoder)
            }
        };
        Ok(BlobDecoder { decoder, compression, bytes_left: bytes_max })
    }
}

impl BlobReader {
    /// See [`BlobDecoder::new`].
    pub fn new(blob: File, compression: Compression, bytes_max: u64) -> io::Result<BlobReader> {
        let tar = BlobDecoder::new(blob, compression, bytes_max)?;
        Ok(BlobReader { tar, sha256: Context::new(&SHA256), position: 0 })
    }

    /// Returns how many bytes of the tar have been read.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Returns the compression that the blob really has.
    pub fn compression(&self) -> Compression {
        self.tar.compression
    }

    /// Returns the digest of the bytes read so far.
    pub fn digest(&self) -> Digest {
        Digest::from_context(self.sha256.clone())
    }
}

fn detect(head: &[u8]) -> io::Result<Compression> {
    match head {
        [0x1f, 0x8b, ..] => Ok(Compression::Gzip),
        // The second pattern is a skippable frame.
        [0x28, 0xb5, 0x2f, 0xfd, ..] | [0x50..=0x5f, 0x2a, 0x4d, 0x18, ..] => Ok(Compression::Zstd),
        [b'B', b'Z', b'h', ..] | [0xfd, b'7', b'z', b'X', b'Z', 0, ..] => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            "it is compressed with bzip2 or xz; use gzip or zstd",
        )),
        _ => Ok(Compression::None),
    }
}

impl Read for BlobDecoder {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.decoder.read(buffer)?;
        self.bytes_left = self.bytes_left.checked_sub(count as u64).ok_or_else(|| {
            io::Error::new(io::ErrorKind::InvalidData, "the tar exceeds the layer size limit")
        })?;
        Ok(count)
    }
}

impl Read for BlobReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.tar.read(buffer)?;
        self.sha256.update(&buffer[..count]);
        self.position += count as u64;
        Ok(count)
    }
}
