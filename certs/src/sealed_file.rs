//! Passphrase-based stream encryption for data that leaves the cluster and cannot rely on the cluster secret.
//!
//! The format is `magic ‖ rounds (u32) ‖ salt (16 bytes)`, followed by chunks of `length (u32) ‖ sealed`, big
//! endian. The key is derived with PBKDF2-HMAC-SHA-256. Each chunk authenticates its index and whether it is
//! the last, so omission, reordering and truncation are detected.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::num::NonZeroU32;

use ring::pbkdf2;

use crate::seal::ClusterSecret;

const MAGIC: &[u8; 8] = b"ATOLLSF1";
/// The iteration count that OWASP recommends for PBKDF2-HMAC-SHA-256.
const ROUNDS: u32 = 600_000;
/// Bounds the CPU time that a file can demand from its reader.
const ROUNDS_MAX: u32 = 10_000_000;
const CHUNK_BYTES: usize = 1024 * 1024;
/// Version, nonce and tag: see [`ClusterSecret::seal`].
const SEAL_OVERHEAD_BYTES: usize = 1 + 12 + 16;
/// The size of a full chunk in the file, including its length.
const FRAME_BYTES: usize = 4 + CHUNK_BYTES + SEAL_OVERHEAD_BYTES;

pub struct Sealer<W: Write> {
    writer: W,
    key: ClusterSecret,
    index: u64,
    chunk: Vec<u8>,
}

impl<W: Write> Sealer<W> {
    pub fn new(mut writer: W, passphrase: &str) -> io::Result<Sealer<W>> {
        let salt: [u8; 16] = rand::random();
        writer.write_all(MAGIC)?;
        writer.write_all(&ROUNDS.to_be_bytes())?;
        writer.write_all(&salt)?;
        Ok(Sealer { writer, key: derive_key(passphrase, &salt, ROUNDS)?, index: 0, chunk: Vec::new() })
    }

    /// Writes the final chunk. Without it, readers treat the file as truncated.
    pub fn finish(mut self) -> io::Result<W> {
        self.seal(true)?;
        Ok(self.writer)
    }

    fn seal(&mut self, is_last: bool) -> io::Result<()> {
        let sealed = self.key.seal(&purpose(self.index, is_last), &self.chunk);
        let length = u32::try_from(sealed.len()).map_err(io::Error::other)?;
        self.writer.write_all(&length.to_be_bytes())?;
        self.writer.write_all(&sealed)?;
        self.index += 1;
        self.chunk.clear();
        Ok(())
    }
}

/// A position in a sealed file that [`Sealer::rewind`] returns to.
pub struct Savepoint {
    offset: u64,
    index: u64,
    chunk: Vec<u8>,
}

impl Sealer<File> {
    pub fn savepoint(&mut self) -> io::Result<Savepoint> {
        Ok(Savepoint { offset: self.writer.stream_position()?, index: self.index, chunk: self.chunk.clone() })
    }

    /// Discards everything that was written since the savepoint. Nonces are random, so sealing another chunk with
    /// the same index is safe.
    pub fn rewind(&mut self, savepoint: Savepoint) -> io::Result<()> {
        self.writer.set_len(savepoint.offset)?;
        self.writer.seek(SeekFrom::Start(savepoint.offset))?;
        (self.index, self.chunk) = (savepoint.index, savepoint.chunk);
        Ok(())
    }
}

impl<W: Write> Write for Sealer<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.chunk.len() == CHUNK_BYTES {
            self.seal(false)?;
        }
        let taken = bytes.len().min(CHUNK_BYTES - self.chunk.len());
        self.chunk.extend_from_slice(&bytes[..taken]);
        Ok(taken)
    }

    /// Flushes the inner writer. A partial chunk stays buffered.
    fn flush(&mut self) -> io::Result<()> {
        self.writer.flush()
    }
}

pub struct Unsealer<R: Read> {
    reader: R,
    key: ClusterSecret,
    index: u64,
    chunk: io::Cursor<Vec<u8>>,
    finished: bool,
    /// Whether `reader` has reached its end.
    is_exhausted: bool,
}

impl<R: Read> Unsealer<R> {
    /// Reads the header and the first chunk. Fails immediately if the passphrase is wrong.
    pub fn new(mut reader: R, passphrase: &str) -> io::Result<Unsealer<R>> {
        let header: [u8; 28] = read_array(&mut reader)?;
        let rest = header.strip_prefix(MAGIC).ok_or_else(|| corrupt("its header is invalid"))?;
        let (rounds, salt) = rest.split_at(4);
        let rounds = rounds.try_into().map(u32::from_be_bytes).map_err(io::Error::other)?;
        if rounds > ROUNDS_MAX {
            return Err(corrupt("its key derivation cost is too high"));
        }
        let key = derive_key(passphrase, salt, rounds)?;
        let mut unsealer = Unsealer {
            reader,
            key,
            index: 0,
            chunk: io::Cursor::default(),
            finished: false,
            is_exhausted: false,
        };
        // Decrypting the first chunk verifies the passphrase.
        unsealer
            .read_chunk()
            .map_err(|error| io::Error::new(error.kind(), format!("the passphrase is wrong, or {error}")))?;
        Ok(unsealer)
    }

    /// Continues after a failed read with the next intact chunk. Returns `false` if the file has none.
    pub fn skip_damage(&mut self) -> io::Result<bool> {
        while !self.is_exhausted {
            match self.read_chunk() {
                Ok(()) => return Ok(true),
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    fn read_chunk(&mut self) -> io::Result<()> {
        // Only the last chunk is shorter, so a damaged length does not hide where the next chunk begins.
        let mut frame = Vec::new();
        self.reader.by_ref().take(FRAME_BYTES as u64).read_to_end(&mut frame)?;
        self.is_exhausted = frame.len() < FRAME_BYTES;
        let index = self.index;
        self.index += 1;
        let (length, rest) = frame.split_first_chunk().ok_or_else(|| corrupt("it ends too early"))?;
        let length = u32::from_be_bytes(*length) as usize;
        if length > CHUNK_BYTES + SEAL_OVERHEAD_BYTES {
            return Err(corrupt("a part is too long"));
        }
        let sealed = rest.get(..length).ok_or_else(|| corrupt("it ends too early"))?;
        let unseal = |is_last| self.key.unseal(&purpose(index, is_last), sealed);
        let (chunk, is_last) = match unseal(false) {
            Ok(chunk) => (chunk, false),
            Err(_) => (unseal(true).map_err(|_| corrupt("a part was changed"))?, true),
        };
        (self.chunk, self.finished) = (io::Cursor::new(chunk), is_last);
        Ok(())
    }
}

impl<R: Read> Read for Unsealer<R> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.chunk.read(buf)?;
            if read > 0 || self.finished || buf.is_empty() {
                return Ok(read);
            }
            self.read_chunk()?;
        }
    }
}

fn derive_key(passphrase: &str, salt: &[u8], rounds: u32) -> io::Result<ClusterSecret> {
    let rounds = NonZeroU32::new(rounds).ok_or_else(|| corrupt("its key derivation cost is zero"))?;
    let mut key = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, rounds, salt, passphrase.as_bytes(), &mut key);
    Ok(ClusterSecret::from_bytes(key))
}

fn purpose(index: u64, is_last: bool) -> String {
    format!("{} {index} of a sealed file", if is_last { "last chunk" } else { "chunk" })
}

fn read_array<const N: usize>(reader: &mut impl Read) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    reader.read_exact(&mut bytes).map_err(|_| corrupt("it ends too early"))?;
    Ok(bytes)
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the sealed file is damaged: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Seals `text` with a single KDF round to keep the tests fast.
    fn sealed(text: &[u8]) -> Vec<u8> {
        let (rounds, salt) = (1_u32, [7; 16]);
        let header = [&MAGIC[..], &rounds.to_be_bytes(), &salt].concat();
        let key = derive_key("open", &salt, rounds).unwrap();
        let mut sealer = Sealer { writer: header, key, index: 0, chunk: Vec::new() };
        sealer.write_all(text).unwrap();
        sealer.finish().unwrap()
    }

    fn unsealed(bytes: &[u8], passphrase: &str) -> io::Result<Vec<u8>> {
        let mut text = Vec::new();
        Unsealer::new(bytes, passphrase)?.read_to_end(&mut text)?;
        Ok(text)
    }

    #[test]
    fn round_trips_only_with_correct_passphrase() {
        for length in [0, 1, CHUNK_BYTES - 1, CHUNK_BYTES, CHUNK_BYTES + 1, 3 * CHUNK_BYTES] {
            let text: Vec<u8> = (0..length).map(|offset| (offset % 251) as u8).collect();
            assert!(unsealed(&sealed(&text), "open").unwrap() == text, "{length}");
        }
        assert!(unsealed(&sealed(b"x"), "other").unwrap_err().to_string().contains("passphrase"));
        let mut sealer = Sealer::new(Vec::new(), "open").unwrap();
        sealer.write_all(b"in full").unwrap();
        assert_eq!(unsealed(&sealer.finish().unwrap(), "open").unwrap(), b"in full");
    }

    #[test]
    fn reading_continues_after_a_damaged_chunk() {
        let text: Vec<u8> = [1, 2, 3].iter().flat_map(|byte| vec![*byte; CHUNK_BYTES]).collect();
        // The first offset is in the second chunk's length, and the other is in its content.
        for offset in [2, 100] {
            let mut file = sealed(&text);
            file[28 + FRAME_BYTES + offset] ^= 1;
            let (mut unsealer, mut read) = (Unsealer::new(file.as_slice(), "open").unwrap(), Vec::new());

            assert!(unsealer.read_to_end(&mut read).is_err());
            assert!(unsealer.skip_damage().unwrap());
            unsealer.read_to_end(&mut read).unwrap();

            assert!(read == [&text[..CHUNK_BYTES], &text[2 * CHUNK_BYTES..]].concat(), "{offset}");
        }
        let file = sealed(&text);
        let mut truncated = Unsealer::new(&file[..28 + FRAME_BYTES + 100], "open").unwrap();
        assert!(truncated.read_to_end(&mut Vec::new()).is_err());
        assert!(!truncated.skip_damage().unwrap());
    }

    #[test]
    fn tampering_reordering_and_truncation_are_detected() {
        let text = vec![1; 2 * CHUNK_BYTES + 10];
        let whole = sealed(&text);
        let chunk = 4 + CHUNK_BYTES + SEAL_OVERHEAD_BYTES;
        let swapped = [
            &whole[..28],
            &whole[28 + chunk..28 + 2 * chunk],
            &whole[28..28 + chunk],
            &whole[28 + 2 * chunk..],
        ];
        let left_out = [&whole[..28 + chunk], &whole[28 + 2 * chunk..]];

        for bad in [swapped.concat(), left_out.concat(), whole[..28 + 2 * chunk].to_vec(), Vec::new()] {
            assert!(unsealed(&bad, "open").is_err());
        }
        let small = sealed(b"a few words");
        for offset in 0..small.len() {
            let mut changed = small.clone();
            changed[offset] ^= 1;
            // Skip the round count: a higher count is slow and only yields a different key.
            if !(8..12).contains(&offset) {
                assert!(unsealed(&changed, "open").is_err(), "byte {offset}");
            }
            assert!(unsealed(&small[..offset], "open").is_err(), "cut at {offset}");
        }
    }
}
