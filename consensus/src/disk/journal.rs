//! A write-ahead journal with group commit.
//!
//! Two files are used alternately. Each use of a file is a *segment*, and data left past its end by an
//! earlier segment is ignored. A record is `magic (u32) ‖ body length (u32) ‖ segment (u64) ‖ CRC-32 of key,
//! segment and body (u32) ‖ body`, big-endian and aligned to eight bytes. Each record is synced before the
//! next is written, so only the last record of a segment can be torn. The key is private to this disk, so
//! user data cannot be mistaken for a record.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

const MAGIC: u32 = 0xA701_10C6;
const HEADER_BYTES: usize = 20;
const ALIGNMENT: usize = 8;
/// Files are extended with zeros in steps of this size. Syncing already allocated bytes does not wait for the
/// file system's journal.
const GROWTH_BYTES: u64 = 32 * 1024;
const PAGE_BYTES: u64 = 4096;
const NAMES: [&str; 2] = ["journal-0", "journal-1"];

pub type Key = [u8; 16];

pub struct Journal {
    key: Key,
    files: [File; 2],
    lengths: [u64; 2],
    segment: u64,
    offset: u64,
    /// Size at which a segment is full, excluding the bytes carried over from the previous segment.
    segment_bytes: u64,
    carried_bytes: u64,
    /// Set permanently after a failed write, because the file's contents are then unknown.
    failed: bool,
}

impl Journal {
    /// Creates an empty journal, truncating any existing files.
    pub fn create(dir: &Path, key: Key, segment_bytes: u64) -> io::Result<Journal> {
        let create = |name| -> io::Result<File> {
            let file = OpenOptions::new().create(true).write(true).truncate(true).open(dir.join(name))?;
            file.sync_all()?;
            Ok(file)
        };
        let files = [create(NAMES[0])?, create(NAMES[1])?];
        Ok(Journal {
            key,
            files,
            lengths: [0; 2],
            segment: 1,
            offset: 0,
            segment_bytes,
            carried_bytes: 0,
            failed: false,
        })
    }

    /// Returns the record bodies of the last two segments, in order.
    pub fn read(dir: &Path, key: &Key) -> io::Result<Vec<Vec<u8>>> {
        let mut segments = Vec::new();
        for name in NAMES {
            match std::fs::read(dir.join(name)) {
                Ok(bytes) => segments.push(read_segment(&bytes, key)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        segments.sort_by_key(|segment| segment.number);
        let newest = segments.last().map_or(0, |segment| segment.number);
        for segment in &segments {
            // Detect records after a gap in this segment, and a recent segment whose first record is missing.
            let expected = if segment.number == 0 { newest } else { segment.number };
            if segment.stray.is_some_and(|stray| stray >= expected.max(1)) {
                let message = "the journal is damaged: records are missing before others";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(segments.into_iter().flat_map(|segment| segment.bodies).collect())
    }

    pub fn is_full(&self) -> bool {
        self.offset >= self.carried_bytes + self.segment_bytes
    }

    /// Rejects all further appends, to protect segments that were not flushed to the database.
    pub fn poison(&mut self) {
        self.failed = true;
    }

    /// Appends a record and syncs it.
    pub fn append(&mut self, body: &[u8]) -> io::Result<()> {
        if self.failed {
            return Err(io::Error::other("an earlier write of the journal, or of sled, failed"));
        }
        let written = self.write(body);
        self.failed = written.is_err();
        written
    }

    fn write(&mut self, body: &[u8]) -> io::Result<()> {
        let length = u32::try_from(body.len()).map_err(io::Error::other)?;
        let mut record = Vec::with_capacity(HEADER_BYTES + body.len() + ALIGNMENT);
        record.extend_from_slice(&MAGIC.to_be_bytes());
        record.extend_from_slice(&length.to_be_bytes());
        record.extend_from_slice(&self.segment.to_be_bytes());
        record.extend_from_slice(&checksum(&self.key, self.segment, body).to_be_bytes());
        record.extend_from_slice(body);
        record.resize(record.len().next_multiple_of(ALIGNMENT), 0);
        let (file_index, end) = ((self.segment % 2) as usize, self.offset + record.len() as u64);
        if self.offset == 0 && self.lengths[file_index] > 0 {
            self.invalidate_old_segment(file_index)?;
        }
        if end > self.lengths[file_index] {
            self.lengths[file_index] = end.next_multiple_of(GROWTH_BYTES);
            // Write one page at a time. The kernel caches a larger write as one folio, and any later write
            // would dirty all of it.
            for page in
                (end.next_multiple_of(PAGE_BYTES)..self.lengths[file_index]).step_by(PAGE_BYTES as usize)
            {
                self.files[file_index].write_all_at(&[0; PAGE_BYTES as usize], page)?;
            }
        }
        self.files[file_index].write_all_at(&record, self.offset)?;
        self.files[file_index].sync_data()?;
        self.offset = end;
        Ok(())
    }

    /// Erases the first header of the file's previous segment. Pages can reach the disk in any order, so if a
    /// new record's first page were lost, the old segment would otherwise be read with a hole in it.
    fn invalidate_old_segment(&self, file_index: usize) -> io::Result<()> {
        self.files[file_index].write_all_at(&[0; HEADER_BYTES], 0)?;
        self.files[file_index].sync_data()
    }

    /// Switches to the other file. That file's contents must already be in the database or rewritten in the
    /// current segment.
    pub fn start_segment(&mut self, carried_bytes: u64) {
        self.carried_bytes = carried_bytes;
        self.segment += 1;
        self.offset = 0;
    }
}

#[derive(Default)]
struct Segment {
    /// Zero if the file does not start with a valid record.
    number: u64,
    bodies: Vec<Vec<u8>>,
    /// The highest segment number among valid records outside this segment.
    stray: Option<u64>,
}

fn read_segment(bytes: &[u8], key: &Key) -> Segment {
    let mut segment = Segment::default();
    let (mut offset, mut ended) = (0, false);
    while offset + HEADER_BYTES <= bytes.len() {
        match parse(&bytes[offset..], key) {
            Some((number, body)) => {
                if offset == 0 {
                    segment.number = number;
                }
                ended = ended || number != segment.number;
                if ended {
                    segment.stray = segment.stray.max(Some(number));
                } else {
                    segment.bodies.push(body.to_vec());
                }
                offset += (HEADER_BYTES + body.len()).next_multiple_of(ALIGNMENT);
            }
            None => {
                ended = true;
                offset += ALIGNMENT;
            }
        }
    }
    segment
}

fn parse<'a>(bytes: &'a [u8], key: &Key) -> Option<(u64, &'a [u8])> {
    let (header, rest) = bytes.split_at_checked(HEADER_BYTES)?;
    let number = |offset: usize| Some(u32::from_be_bytes(header.get(offset..offset + 4)?.try_into().ok()?));
    if number(0)? != MAGIC {
        return None;
    }
    let body = rest.get(..number(4)? as usize)?;
    let segment = u64::from(number(8)?) << 32 | u64::from(number(12)?);
    (number(16)? == checksum(key, segment, body)).then_some((segment, body))
}

fn checksum(key: &Key, segment: u64, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    for part in [&key[..], &segment.to_be_bytes(), body] {
        hasher.update(part);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const KEY: Key = [7; 16];

    fn read(dir: &Path) -> Vec<Vec<u8>> {
        Journal::read(dir, &KEY).unwrap()
    }

    #[test]
    fn segment_with_lost_first_page_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        (0..20).for_each(|_| journal.append(&[1; 1_000]).unwrap());
        journal.start_segment(0);
        journal.append(b"second").unwrap();

        journal.invalidate_old_segment(1).unwrap();
        journal.files[1].write_all_at(&[3; PAGE_BYTES as usize], PAGE_BYTES).unwrap();

        assert_eq!(read(dir.path()), [b"second"]);
    }

    #[test]
    fn last_two_segments_are_read_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        for segment in 1..=5u8 {
            for number in 0..segment {
                journal.append(&vec![number; usize::from(segment) * 11]).unwrap();
            }
            let last = |segment: u8| (0..segment).map(move |number| vec![number; usize::from(segment) * 11]);
            assert_eq!(read(dir.path()), last(segment - 1).chain(last(segment)).collect::<Vec<_>>());
            journal.start_segment(0);
        }
    }

    #[test]
    fn torn_last_record_is_ignored() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        journal.append(b"first").unwrap();
        journal.append(b"second").unwrap();
        let path = dir.path().join(NAMES[1]);
        let intact = fs::read(&path).unwrap()[..journal.offset as usize].to_vec();
        for length in 0..intact.len() {
            fs::write(&path, &intact[..length]).unwrap();
            let read = read(dir.path());
            assert!(read.len() < 2 || length > intact.len() - ALIGNMENT, "{length} bytes are enough");
            assert!(
                read.iter()
                    .zip([b"first".to_vec(), b"second".to_vec()])
                    .all(|(read, written)| *read == written)
            );
        }
    }

    #[test]
    fn corruption_before_last_record_is_detected() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        for number in 0..4 {
            journal.append(&[number; 30]).unwrap();
        }
        let path = dir.path().join(NAMES[1]);
        let intact = fs::read(&path).unwrap()[..journal.offset as usize].to_vec();
        let record = intact.len() / 4;
        for offset in 0..intact.len() {
            let mut damaged = intact.clone();
            damaged[offset] ^= 1;
            fs::write(&path, &damaged).unwrap();
            let read = Journal::read(dir.path(), &KEY);
            let is_padding = offset % record >= HEADER_BYTES + 30;
            match offset / record {
                _ if is_padding => assert_eq!(read.unwrap().len(), 4),
                // Corruption in the last record is indistinguishable from a torn write.
                3 => assert_eq!(read.unwrap().len(), 3),
                _ => assert!(read.is_err(), "byte {offset}"),
            }
        }
    }

    #[test]
    fn user_data_is_not_mistaken_for_records() {
        let dir = tempfile::tempdir().unwrap();
        let mut other = Journal::create(dir.path(), [9; 16], 0).unwrap();
        other.segment = u64::MAX;
        other.append(b"looks like one").unwrap();
        let fake_record = fs::read(dir.path().join(NAMES[1])).unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        journal.append(&[&[0; 4], &fake_record[..]].concat()).unwrap();
        let path = dir.path().join(NAMES[1]);
        let mut torn = fs::read(&path).unwrap();
        torn[8] ^= 1;
        fs::write(&path, &torn).unwrap();
        assert_eq!(read(dir.path()), Vec::<Vec<u8>>::new());
    }
}
