//! Reads an untrusted tar (ustar, PAX, GNU) as a stream. Every size is checked before memory is allocated for it.
//!
//! Uses the headers of the `tar` crate, but not its iterator: that reads a PAX header of any length into memory and
//! splits records at line ends, which breaks extended attributes with binary values.

use std::io::{self, Read, Seek};

use tar::{EntryType, Header};

use super::LayerError;
use super::extended::{Extended, SparseMap};
use super::patch::{self, DIGEST_BYTES, FilePatch, intersect};
use crate::image::Digest;

pub const BLOCK: usize = 512;
/// Per PAX header or GNU long name.
pub(super) const EXTENSION_BYTES_MAX: u64 = 1024 * 1024;

/// A tar entry with its extension headers applied.
#[derive(Debug)]
pub struct Entry {
    pub kind: Kind,
    /// As written in the tar, not validated.
    pub path: Vec<u8>,
    pub link: Vec<u8>,
    pub mode: u32,
    pub uid: u64,
    pub gid: u64,
    /// Seconds since the Unix epoch.
    pub mtime_s: i64,
    pub mtime_ns: u32,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Size of the unpacked content, holes included.
    pub size: u64,
    /// The data regions, if this is a sparse file.
    pub sparse: Option<SparseMap>,
    /// Set if the file is stored as a patch. Its digest then follows its data regions.
    pub patch: Option<FilePatch>,
    /// The digest that replaces the content in an index.
    pub object: Option<Digest>,
}

impl Entry {
    /// Returns whether an index replaces this entry's content with its digest.
    pub(super) fn has_object(&self) -> bool {
        self.kind == Kind::File && self.size > 0 && self.sparse.is_none()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    File,
    Dir,
    Symlink,
    HardLink,
    Fifo,
    Device,
}

/// A streaming reader of tar entries.
pub struct TarReader<R> {
    input: R,
    /// Content of the current entry that was not read yet.
    content_left: u64,
    padding: u64,
    is_index: bool,
    accepts_patches: bool,
}

impl<R: Read> TarReader<R> {
    pub fn new(input: R) -> TarReader<R> {
        TarReader { input, content_left: 0, padding: 0, is_index: false, accepts_patches: false }
    }

    /// Creates a reader for a caller that handles [`Entry::patch`]. Other readers reject patches.
    pub fn with_patches(input: R) -> TarReader<R> {
        TarReader { accepts_patches: true, ..TarReader::new(input) }
    }

    /// Creates a reader for the output of [`super::split()`].
    pub fn for_index(input: R) -> TarReader<R> {
        TarReader { is_index: true, ..TarReader::new(input) }
    }

    pub fn input(&self) -> &R {
        &self.input
    }

    pub(super) fn input_mut(&mut self) -> &mut R {
        &mut self.input
    }

    /// Returns the next entry, or `None` at the archive's end. Skips what was not read of the previous entry.
    pub fn next_entry(&mut self) -> Result<Option<Entry>, LayerError> {
        let mut extended = Extended::default();
        loop {
            self.skip_rest()?;
            let Some(header) = self.header()? else { return Ok(None) };
            let size = stored_size(&header)?;
            match header.entry_type() {
                EntryType::XHeader => extended.read_pax(&self.extension(size)?)?,
                EntryType::XGlobalHeader => drop(self.extension(size)?),
                EntryType::GNULongName => extended.path = Some(until_nul(self.extension(size)?)),
                EntryType::GNULongLink => extended.link = Some(until_nul(self.extension(size)?)),
                entry_type => return self.entry(&header, entry_type, extended).map(Some),
            }
        }
    }

    /// Reads the rest of the input after the end marker, so that the digest covers the whole stream.
    pub fn drain(mut self) -> io::Result<()> {
        io::copy(&mut self.input, &mut io::sink()).map(|_| ())
    }

    fn entry(
        &mut self,
        header: &Header,
        entry_type: EntryType,
        extended: Extended,
    ) -> Result<Entry, LayerError> {
        let stored = extended.size.map_or_else(|| stored_size(header), Ok)?;
        let path = extended.path.unwrap_or_else(|| header.path_bytes().into_owned());
        let is_patch = entry_type.as_byte() == patch::ENTRY_TYPE;
        let kind = match entry_type {
            _ if is_patch && self.accepts_patches => Kind::File,
            _ if is_patch => {
                return Err(LayerError::Bad("it is part of a saved disk; use a snapshot instead".to_owned()));
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse if path.ends_with(b"/") => {
                Kind::Dir
            }
            EntryType::Regular | EntryType::Continuous | EntryType::GNUSparse => Kind::File,
            EntryType::Directory => Kind::Dir,
            EntryType::Symlink => Kind::Symlink,
            EntryType::Link => Kind::HardLink,
            EntryType::Fifo => Kind::Fifo,
            EntryType::Char | EntryType::Block => Kind::Device,
            other => {
                return Err(LayerError::Bad(format!("its tar has an entry of the unknown type {other:?}")));
            }
        };
        // Only files have content, but some writers put a size into the header of a link.
        self.set_content(if kind == Kind::File { stored } else { 0 })?;
        let (mut size, mut sparse) = (self.content_left, None);
        if kind == Kind::File {
            if entry_type == EntryType::GNUSparse {
                let map = self.old_gnu_map(header)?;
                size = header.as_gnu().map_or(Ok(0), |gnu| gnu.real_size()).map_err(malformed)?;
                sparse = Some(map);
            } else if let Some(real_size) = extended.sparse_size {
                sparse = Some(extended.sparse_map.map_or_else(|| self.map_in_content(), Ok)?);
                size = real_size;
            }
            if let Some(map) = &sparse {
                map.check(size, self.content_left)?;
            }
        }
        let (mtime_s, mtime_ns) = match extended.mtime {
            Some(mtime) => mtime,
            None => {
                (i64::try_from(number(&header.as_bytes()[136..148], header.mtime())?).unwrap_or(i64::MAX), 0)
            }
        };
        let entry = Entry {
            kind,
            path,
            link: extended.link.unwrap_or_else(|| {
                header.link_name_bytes().map(|name| name.into_owned()).unwrap_or_default()
            }),
            mode: number(&header.as_bytes()[100..108], header.mode())?,
            uid: extended.uid.map_or_else(|| number(&header.as_bytes()[108..116], header.uid()), Ok)?,
            gid: extended.gid.map_or_else(|| number(&header.as_bytes()[116..124], header.gid()), Ok)?,
            mtime_s,
            mtime_ns,
            xattrs: extended.xattrs,
            size,
            sparse,
            patch: None,
            object: None,
        };
        if is_patch { self.with_patch(entry) } else { self.with_object(entry) }
    }

    fn with_patch(&mut self, mut entry: Entry) -> Result<Entry, LayerError> {
        let inherited = self.map_in_content()?;
        inherited.check(entry.size, u64::MAX)?;
        let is_valid = entry.sparse.as_ref().is_some_and(|stored| {
            let data: u64 = stored.0.iter().map(|(_, length)| length).sum();
            data + DIGEST_BYTES == self.content_left && intersect(&stored.0, &inherited.0).is_empty()
        });
        if !is_valid {
            return Err(LayerError::Bad("its tar has a malformed patch".to_owned()));
        }
        entry.patch = Some(FilePatch { base: std::mem::take(&mut entry.link), inherited });
        Ok(entry)
    }

    fn with_object(&mut self, mut entry: Entry) -> Result<Entry, LayerError> {
        if self.is_index && entry.has_object() {
            let mut digest = [0; 32];
            self.input.read_exact(&mut digest).map_err(map_eof)?;
            self.content_left = 0;
            entry.object = Some(Digest::new(digest));
        }
        Ok(entry)
    }

    /// Returns `None` at the end marker, which is a block of zeros, or if the input ends between two entries.
    fn header(&mut self) -> Result<Option<Header>, LayerError> {
        let mut header = Header::new_old();
        let block = header.as_mut_bytes();
        let mut filled = 0;
        while filled < BLOCK {
            match self.input.read(&mut block[filled..])? {
                0 if filled == 0 => return Ok(None),
                0 => return Err(truncated()),
                count => filled += count,
            }
        }
        if block.iter().all(|byte| *byte == 0) {
            return Ok(None);
        }
        // The checksum counts its own field as spaces. Some old writers add the bytes as signed numbers.
        let sum = |value: fn(u8) -> i64| {
            block[..148].iter().chain(&block[156..]).map(|byte| value(*byte)).sum::<i64>() + 8 * 32
        };
        let sums = [sum(i64::from), sum(|byte| byte.cast_signed().into())];
        if !sums.contains(&header.cksum().map_err(malformed)?.into()) {
            return Err(LayerError::Bad(
                "its tar has a header with a wrong checksum; the image is corrupt".to_owned(),
            ));
        }
        Ok(Some(header))
    }

    fn set_content(&mut self, size: u64) -> Result<(), LayerError> {
        // Ensures that adding the padding cannot overflow.
        if size > u64::MAX / 2 {
            return Err(LayerError::Bad("its tar has an entry with an invalid size".to_owned()));
        }
        self.content_left = size;
        self.padding = size.next_multiple_of(BLOCK as u64) - size;
        Ok(())
    }

    fn extension(&mut self, size: u64) -> Result<Vec<u8>, LayerError> {
        if size > EXTENSION_BYTES_MAX {
            return Err(LayerError::Bad(format!(
                "its tar has an extended header of {size} bytes; the limit is {EXTENSION_BYTES_MAX}"
            )));
        }
        self.set_content(size)?;
        let mut bytes = vec![0; size as usize];
        self.read_exact(&mut bytes).map_err(map_eof)?;
        Ok(bytes)
    }

    /// The input may end within the padding, which some writers omit after the last entry.
    fn skip_rest(&mut self) -> Result<(), LayerError> {
        let content = self.content_left;
        let skipped = io::copy(&mut (&mut self.input).take(content + self.padding), &mut io::sink())?;
        (self.content_left, self.padding) = (0, 0);
        if skipped < content { Err(truncated()) } else { Ok(()) }
    }

    /// GNU's oldest format: the map is in the header and in blocks after it, which the entry's size does not count.
    fn old_gnu_map(&mut self, header: &Header) -> Result<SparseMap, LayerError> {
        let gnu = header
            .as_gnu()
            .ok_or_else(|| LayerError::Bad("its tar has a malformed sparse file".to_owned()))?;
        let mut map = SparseMap::default();
        for region in gnu.sparse.iter().filter(|region| !region.is_empty()) {
            map.push(region.offset().map_err(malformed)?, region.length().map_err(malformed)?)?;
        }
        let mut more = gnu.is_extended();
        while more {
            let mut block = tar::GnuExtSparseHeader::new();
            self.input.read_exact(block.as_mut_bytes()).map_err(map_eof)?;
            for region in block.sparse().iter().filter(|region| !region.is_empty()) {
                map.push(region.offset().map_err(malformed)?, region.length().map_err(malformed)?)?;
            }
            more = block.is_extended();
        }
        Ok(map)
    }

    /// PAX format 1.0: the content begins with the map, as one decimal number per line, padded to a whole block.
    fn map_in_content(&mut self) -> Result<SparseMap, LayerError> {
        let mut read = 0u64;
        let mut number = || -> Result<u64, LayerError> {
            let mut value = 0u64;
            loop {
                let mut byte = [0];
                self.read_exact(&mut byte).map_err(map_eof)?;
                read += 1;
                match byte[0] {
                    b'\n' => return Ok(value),
                    digit @ b'0'..=b'9' => {
                        value = value
                            .checked_mul(10)
                            .and_then(|value| value.checked_add(u64::from(digit - b'0')))
                            .ok_or_else(SparseMap::malformed)?;
                    }
                    _ => return Err(SparseMap::malformed()),
                }
            }
        };
        let mut map = SparseMap::default();
        for _ in 0..number()? {
            let (offset, length) = (number()?, number()?);
            map.push(offset, length)?;
        }
        let mut padding = [0; BLOCK];
        let rest = (read.next_multiple_of(BLOCK as u64) - read) as usize;
        self.read_exact(&mut padding[..rest]).map_err(map_eof)?;
        Ok(map)
    }
}

impl<R: Seek> TarReader<R> {
    /// Seeks past the current entry's content instead of reading it, and returns the content's offset.
    pub fn skip_content(&mut self) -> io::Result<u64> {
        let offset = self.input.stream_position()?;
        // A seek succeeds beyond the end. Reading the last byte later detects a truncated tar.
        let length = self.content_left.saturating_sub(1);
        self.input.seek_relative(i64::try_from(length).map_err(io::Error::other)?)?;
        self.content_left -= length;
        Ok(offset)
    }
}

/// Reads the stored content of the current entry; for a sparse file, its regions one after the other.
impl<R: Read> Read for TarReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.content_left).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let count = self.input.read(&mut buffer[..wanted])?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.content_left -= count as u64;
        Ok(count)
    }
}

fn until_nul(mut bytes: Vec<u8>) -> Vec<u8> {
    if let Some(end) = bytes.iter().position(|byte| *byte == 0) {
        bytes.truncate(end);
    }
    bytes
}

fn stored_size(header: &Header) -> Result<u64, LayerError> {
    number(&header.as_bytes()[124..136], header.entry_size())
}

/// Some writers leave fields empty that they do not use.
fn number<T: Default>(field: &[u8], parsed: io::Result<T>) -> Result<T, LayerError> {
    match field.iter().all(|byte| matches!(byte, 0 | b' ')) {
        true => Ok(T::default()),
        false => parsed.map_err(malformed),
    }
}

fn malformed(error: io::Error) -> LayerError {
    LayerError::Bad(format!("its tar is malformed: {error}"))
}

fn truncated() -> LayerError {
    LayerError::Bad("its tar ends in the middle of an entry".to_owned())
}

fn map_eof(error: io::Error) -> LayerError {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => truncated(),
        _ => LayerError::Io(error),
    }
}
