//! Exports a space (log, vote and snapshot) to a single file, for changing storage engines or inspecting a
//! replica.
//!
//! The file contains `magic` followed by big-endian records of the form `kind (u8) ‖ length (u32) ‖ bytes ‖
//! …`: the pairs, at most one snapshot, and an end marker with the CRC-32 of all preceding bytes. The replica
//! must be stopped during export and import.

use std::io::{self, Read, Write};

use super::{Change, Disk};

const MAGIC: &[u8; 8] = b"ATOLLEX1";
const PAIR: u8 = 1;
const SNAPSHOT: u8 = 2;
const END: u8 = 3;
const WHOLE_SPACE_END: &[u8] = &[0xff];
const SCAN_BATCH_BYTES: usize = 4 * 1024 * 1024;
/// Maximum size of a record field. Larger than any value that a replica writes.
const PART_BYTES_MAX: usize = 4 * 1024 * 1024 * 1024 - 1;

pub fn export(disk: &dyn Disk, space: &str, writer: &mut dyn Write) -> io::Result<()> {
    let mut writer = Checksummed { inner: writer, checksum: crc32fast::Hasher::new() };
    writer.write_all(MAGIC)?;
    let mut from = Vec::new();
    loop {
        let pairs = disk.scan(space, from.clone()..WHOLE_SPACE_END.to_vec(), SCAN_BATCH_BYTES)?;
        let Some((last, _)) = pairs.last() else { break };
        from = [last.as_slice(), &[0xff, 0xff, 0]].concat();
        for (key, value) in &pairs {
            writer.write_all(&[PAIR])?;
            write_part(&mut writer, key)?;
            write_part(&mut writer, value)?;
        }
    }
    if let Some(snapshot) = disk.snapshot(space)? {
        writer.write_all(&[SNAPSHOT])?;
        write_part(&mut writer, &snapshot.read_all()?)?;
    }
    writer.write_all(&[END])?;
    let checksum = writer.checksum.finalize();
    writer.inner.write_all(&checksum.to_be_bytes())
}

/// Imports into an empty space and syncs it. A corrupt file is rejected but may be partially imported, so
/// wipe the space after an error.
pub fn import(disk: &dyn Disk, space: &str, snapshot_name: &str, reader: &mut dyn Read) -> io::Result<()> {
    if disk.last(space, Vec::new()..WHOLE_SPACE_END.to_vec())?.is_some() || disk.snapshot(space)?.is_some() {
        return Err(io::Error::new(io::ErrorKind::AlreadyExists, format!("{space} is not empty")));
    }
    let mut reader = Checksummed { inner: reader, checksum: crc32fast::Hasher::new() };
    if reader.read_array::<8>()? != *MAGIC {
        return Err(corrupt("its header is invalid"));
    }
    loop {
        match reader.read_array::<1>()?[0] {
            PAIR => {
                let key = reader.read_part()?;
                let value = reader.read_part()?;
                disk.write(space, vec![Change::Put { key, value }])?;
            }
            SNAPSHOT => {
                let bytes = reader.read_part()?;
                disk.save_snapshot(space, snapshot_name, &bytes)?;
            }
            END => break,
            _ => return Err(corrupt("a record has an unknown type")),
        }
    }
    let checksum = reader.checksum.clone().finalize();
    if reader.read_array::<4>()? != checksum.to_be_bytes() {
        return Err(corrupt("its checksum differs"));
    }
    disk.sync()
}

struct Checksummed<T> {
    inner: T,
    checksum: crc32fast::Hasher,
}

impl Write for Checksummed<&mut dyn Write> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.checksum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

impl Checksummed<&mut dyn Read> {
    fn read_array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let mut bytes = [0; N];
        self.inner.read_exact(&mut bytes)?;
        self.checksum.update(&bytes);
        Ok(bytes)
    }

    fn read_part(&mut self) -> io::Result<Vec<u8>> {
        let length = u32::from_be_bytes(self.read_array()?);
        let mut bytes = Vec::new();
        // Grow the buffer while reading instead of trusting the declared length.
        let read = (&mut *self.inner).take(u64::from(length)).read_to_end(&mut bytes)?;
        if read != length as usize {
            return Err(corrupt("it ends too early"));
        }
        self.checksum.update(&bytes);
        Ok(bytes)
    }
}

fn write_part(writer: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    if bytes.len() > PART_BYTES_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "a part is too big to export"));
    }
    writer.write_all(&(bytes.len() as u32).to_be_bytes())?;
    writer.write_all(bytes)
}

fn corrupt(reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("the export is damaged: {reason}"))
}
