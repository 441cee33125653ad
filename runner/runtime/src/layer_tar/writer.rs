//! Writes tar entries: a plain ustar header, and PAX records for whatever does not fit into one.

use std::fs::File;
use std::io::{self, BufWriter, Read, Seek, Write};

use rustix::fs::Stat;
use tar::{EntryType, Header};

use super::extended::{REGIONS_MAX, SparseMap, XATTRS_MAX};
use super::patch::{self, DIGEST_BYTES, FilePatch, LAYER_TRAILER};
use super::reader::{BLOCK, EXTENSION_BYTES_MAX};

const NAME_FIELD_BYTES: usize = 100;
/// Eleven octal digits.
const OCTAL_MAX: u64 = 0o77_777_777_777;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Type {
    File,
    Dir,
    Symlink,
    HardLink,
    Fifo,
}

/// One entry, without its content.
#[derive(Debug, Clone)]
pub struct EntryHeader {
    pub kind: Type,
    /// Empty for the root.
    pub path: Vec<u8>,
    pub link: Vec<u8>,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime_s: i64,
    pub mtime_ns: u32,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    pub size: u64,
    pub sparse: Option<SparseMap>,
    /// Requires `sparse`.
    pub patch: Option<FilePatch>,
}

impl EntryHeader {
    pub fn new(kind: Type, path: &[u8], stat: &Stat) -> EntryHeader {
        EntryHeader {
            kind,
            path: path.to_vec(),
            link: Vec::new(),
            mode: stat.st_mode & 0o7777,
            uid: stat.st_uid,
            gid: stat.st_gid,
            mtime_s: stat.st_mtime,
            mtime_ns: stat.st_mtime_nsec as u32,
            xattrs: Vec::new(),
            size: 0,
            sparse: None,
            patch: None,
        }
    }

    /// The size of the content without its holes.
    pub fn stored_bytes(&self) -> u64 {
        self.sparse.as_ref().map_or(self.size, |map| map.0.iter().map(|(_, length)| length).sum())
    }

    /// The size of the content that follows the maps.
    fn content_bytes(&self) -> u64 {
        self.stored_bytes() + self.patch.as_ref().map_or(0, |_| DIGEST_BYTES)
    }

    fn maps(&self) -> impl Iterator<Item = &SparseMap> {
        self.sparse.iter().chain(self.patch.iter().map(|patch| &patch.inherited))
    }

    fn link_name(&self) -> &[u8] {
        self.patch.as_ref().map_or(&self.link, |patch| &patch.base)
    }

    pub fn marker(path: &[u8]) -> EntryHeader {
        EntryHeader {
            kind: Type::File,
            path: path.to_vec(),
            link: Vec::new(),
            mode: 0,
            uid: 0,
            gid: 0,
            mtime_s: 0,
            mtime_ns: 0,
            xattrs: Vec::new(),
            size: 0,
            sparse: None,
            patch: None,
        }
    }
}

pub struct TarWriter<W: Write> {
    out: BufWriter<W>,
    /// Whether to zero-pad files that are shorter than their declared size.
    pad_short_files: bool,
    has_patches: bool,
}

impl<W: Write> TarWriter<W> {
    pub fn new(out: W) -> TarWriter<W> {
        TarWriter {
            out: BufWriter::with_capacity(128 * 1024, out),
            pad_short_files: false,
            has_patches: false,
        }
    }

    /// Creates a writer that zero-pads files that shrink while they are read.
    pub fn with_padding(out: W) -> TarWriter<W> {
        TarWriter { pad_short_files: true, ..TarWriter::new(out) }
    }

    /// `content` is open at its beginning and has `head.size` bytes; `None` for an entry without content.
    pub fn append(&mut self, head: &EntryHeader, content: Option<&mut File>) -> io::Result<()> {
        let stored = self.begin(head)?;
        if let Some(file) = content {
            match &head.sparse {
                Some(sparse) => {
                    for (offset, length) in &sparse.0 {
                        self.copy_region(file, *offset, *length)?;
                    }
                }
                None => self.copy_region(file, 0, head.size)?,
            }
        }
        self.pad_to_block(stored)
    }

    /// Like [`TarWriter::append`], but `content` is as a tar stores it: for a sparse file, only its regions.
    pub fn append_stored(&mut self, head: &EntryHeader, content: impl Read) -> io::Result<()> {
        let stored = self.begin(head)?;
        let length = head.content_bytes();
        if io::copy(&mut content.take(length), &mut self.out)? < length {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.pad_to_block(stored)
    }

    /// Like [`TarWriter::append_stored`], for content that `write` produces. It must write all of it, or fail.
    pub fn append_with(
        &mut self,
        head: &EntryHeader,
        write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
    ) -> io::Result<()> {
        let stored = self.begin(head)?;
        write(&mut self.out)?;
        self.pad_to_block(stored)
    }

    pub fn has_patches(&self) -> bool {
        self.has_patches
    }

    /// Writes the headers and the map of a sparse file. Returns the length of the stored content, map included.
    fn begin(&mut self, head: &EntryHeader) -> io::Result<u64> {
        let maps: Vec<u8> = head.maps().flat_map(map_bytes).collect();
        let stored = maps.len() as u64 + head.content_bytes();
        self.has_patches |= head.patch.is_some();
        let path = match head.kind {
            Type::Dir if head.path.is_empty() => b"./".to_vec(),
            Type::Dir => [&head.path, b"/".as_slice()].concat(),
            _ => head.path.clone(),
        };
        let records = records(head, &path, stored);
        check_readable(head, &records)?;
        if !records.is_empty() {
            let mut extended = header(EntryType::XHeader, b"PaxHeaders/entry", records.len() as u64);
            extended.set_cksum();
            self.out.write_all(extended.as_bytes())?;
            self.out.write_all(&records)?;
            self.pad_to_block(records.len() as u64)?;
        }
        let mut header = header(entry_type(head), &path, stored);
        header.set_mode(head.mode);
        header.set_uid(head.uid.into());
        header.set_gid(head.gid.into());
        header.set_mtime(u64::try_from(head.mtime_s).unwrap_or(0).min(OCTAL_MAX));
        let link = &head.link_name()[..head.link_name().len().min(NAME_FIELD_BYTES)];
        header.as_mut_bytes()[157..157 + link.len()].copy_from_slice(link);
        header.set_cksum();
        self.out.write_all(header.as_bytes())?;
        self.out.write_all(&maps)?;
        Ok(stored)
    }

    /// Writes the end marker and flushes.
    pub fn finish(mut self) -> io::Result<()> {
        self.out.write_all(&[0; 2 * BLOCK])?;
        if self.has_patches {
            self.out.write_all(&LAYER_TRAILER)?;
        }
        self.out.flush()
    }

    /// Copies `length` bytes from `offset` on.
    fn copy_region(&mut self, file: &mut File, offset: u64, length: u64) -> io::Result<()> {
        file.seek(io::SeekFrom::Start(offset))?;
        let copied = io::copy(&mut file.take(length), &mut self.out)?;
        if copied < length && !self.pad_short_files {
            return Err(io::Error::other(
                "a file became shorter while it was read; stop or pause the sandbox first",
            ));
        }
        io::copy(&mut io::repeat(0).take(length - copied), &mut self.out).map(drop)
    }

    fn pad_to_block(&mut self, written: u64) -> io::Result<()> {
        let rest = (written.next_multiple_of(BLOCK as u64) - written) as usize;
        self.out.write_all(&[0; BLOCK][..rest])
    }
}

/// Rejects an entry that [`super::TarReader`] would reject or misread.
fn check_readable(head: &EntryHeader, records: &[u8]) -> io::Result<()> {
    let problem = if head.xattrs.len() > XATTRS_MAX || records.len() as u64 > EXTENSION_BYTES_MAX {
        format!(
            "has more than {XATTRS_MAX} extended attributes, or more than {EXTENSION_BYTES_MAX} bytes of them"
        )
    } else if head.xattrs.iter().any(|(name, _)| name.contains(&b'=')) {
        "has an extended attribute with '=' in its name".to_owned()
    } else if head.maps().any(|map| map.0.len() > REGIONS_MAX) {
        format!("has more than {REGIONS_MAX} holes")
    } else {
        return Ok(());
    };
    Err(io::Error::other(format!("/{} cannot be stored because it {problem}", head.path.escape_ascii())))
}

fn entry_type(head: &EntryHeader) -> EntryType {
    match head.kind {
        Type::File if head.patch.is_some() => EntryType::new(patch::ENTRY_TYPE),
        Type::File => EntryType::Regular,
        Type::Dir => EntryType::Directory,
        Type::Symlink => EntryType::Symlink,
        Type::HardLink => EntryType::Link,
        Type::Fifo => EntryType::Fifo,
    }
}

fn header(kind: EntryType, path: &[u8], size: u64) -> Header {
    let mut header = Header::new_ustar();
    header.set_entry_type(kind);
    header.set_mode(0o644);
    header.set_uid(0);
    header.set_gid(0);
    header.set_mtime(0);
    // A PAX record has the size if it is larger.
    header.set_size(size.min(OCTAL_MAX));
    let name = &path[..path.len().min(NAME_FIELD_BYTES)];
    header.as_mut_bytes()[..name.len()].copy_from_slice(name);
    header
}

fn records(head: &EntryHeader, path: &[u8], stored: u64) -> Vec<u8> {
    let mut records = Vec::new();
    if head.sparse.is_some() {
        record(&mut records, b"GNU.sparse.major", b"1");
        record(&mut records, b"GNU.sparse.minor", b"0");
        record(&mut records, b"GNU.sparse.name", path);
        record(&mut records, b"GNU.sparse.realsize", head.size.to_string().as_bytes());
    }
    if path.len() > NAME_FIELD_BYTES {
        record(&mut records, b"path", path);
    }
    if head.link_name().len() > NAME_FIELD_BYTES {
        record(&mut records, b"linkpath", head.link_name());
    }
    if stored > OCTAL_MAX {
        record(&mut records, b"size", stored.to_string().as_bytes());
    }
    if head.mtime_ns != 0 || !(0..=OCTAL_MAX as i64).contains(&head.mtime_s) {
        record(&mut records, b"mtime", time(head.mtime_s, head.mtime_ns).as_bytes());
    }
    for (name, value) in &head.xattrs {
        record(&mut records, &[b"SCHILY.xattr.", name.as_slice()].concat(), value);
    }
    records
}

/// Formats a PAX timestamp. For negative times, the fraction counts away from zero.
fn time(seconds: i64, nanos: u32) -> String {
    if seconds < 0 && nanos > 0 {
        let (seconds, nanos) = (seconds + 1, 1_000_000_000 - nanos);
        return format!("-{}.{nanos:09}", seconds.unsigned_abs());
    }
    format!("{seconds}.{nanos:09}")
}

/// `<length> <key>=<value>\n`, where the length counts its own digits.
fn record(records: &mut Vec<u8>, key: &[u8], value: &[u8]) {
    let rest = key.len() + value.len() + 3;
    let mut length = rest + 1;
    while length != rest + length.to_string().len() {
        length = rest + length.to_string().len();
    }
    records.extend_from_slice(format!("{length} ").as_bytes());
    records.extend_from_slice(key);
    records.push(b'=');
    records.extend_from_slice(value);
    records.push(b'\n');
}

fn map_bytes(map: &SparseMap) -> Vec<u8> {
    let mut text = format!("{}\n", map.0.len());
    for (offset, length) in &map.0 {
        text.push_str(&format!("{offset}\n{length}\n"));
    }
    let mut bytes = text.into_bytes();
    bytes.resize(bytes.len().next_multiple_of(BLOCK), 0);
    bytes
}
