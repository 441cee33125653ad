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
const HEAD_BYTES: usize = 20;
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
    run: u64,
    offset: u64,
    /// Size at which a segment is full, excluding the bytes carried over from the previous segment.
    run_bytes: u64,
    carried_bytes: u64,
    /// Set permanently after a failed write, because the file's contents are then unknown.
    failed: bool,
}

impl Journal {
    /// Creates an empty journal, truncating any existing files.
    pub fn create(dir: &Path, key: Key, run_bytes: u64) -> io::Result<Journal> {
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
            run: 1,
            offset: 0,
            run_bytes,
            carried_bytes: 0,
            failed: false,
        })
    }

    /// Returns the record bodies of the last two segments, in order.
    pub fn read(dir: &Path, key: &Key) -> io::Result<Vec<Vec<u8>>> {
        let mut runs = Vec::new();
        for name in NAMES {
            match std::fs::read(dir.join(name)) {
                Ok(bytes) => runs.push(read_run(&bytes, key)),
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(error),
            }
        }
        runs.sort_by_key(|run| run.number);
        let newest = runs.last().map_or(0, |run| run.number);
        for run in &runs {
            // Detect records after a gap in this segment, and a recent segment whose first record is missing.
            let expected = if run.number == 0 { newest } else { run.number };
            if run.stray.is_some_and(|stray| stray >= expected.max(1)) {
                let message = "the journal is damaged: records are missing before others";
                return Err(io::Error::new(io::ErrorKind::InvalidData, message));
            }
        }
        Ok(runs.into_iter().flat_map(|run| run.bodies).collect())
    }

    pub fn is_full(&self) -> bool {
        self.offset >= self.carried_bytes + self.run_bytes
    }

    /// Rejects all further appends, to protect segments that were not flushed to the database.
    pub fn give_up(&mut self) {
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
        let mut record = Vec::with_capacity(HEAD_BYTES + body.len() + ALIGNMENT);
        record.extend_from_slice(&MAGIC.to_be_bytes());
        record.extend_from_slice(&length.to_be_bytes());
        record.extend_from_slice(&self.run.to_be_bytes());
        record.extend_from_slice(&sum(&self.key, self.run, body).to_be_bytes());
        record.extend_from_slice(body);
        record.resize(record.len().next_multiple_of(ALIGNMENT), 0);
        let (turn, end) = ((self.run % 2) as usize, self.offset + record.len() as u64);
        if self.offset == 0 && self.lengths[turn] > 0 {
            self.end_earlier_run(turn)?;
        }
        if end > self.lengths[turn] {
            self.lengths[turn] = end.next_multiple_of(GROWTH_BYTES);
            // Write one page at a time. The kernel caches a larger write as one folio, and any later write
            // would dirty all of it.
            for page in (end.next_multiple_of(PAGE_BYTES)..self.lengths[turn]).step_by(PAGE_BYTES as usize) {
                self.files[turn].write_all_at(&[0; PAGE_BYTES as usize], page)?;
            }
        }
        self.files[turn].write_all_at(&record, self.offset)?;
        self.files[turn].sync_data()?;
        self.offset = end;
        Ok(())
    }

    /// Erases the first header of the file's previous segment. Pages can reach the disk in any order, so if a
    /// new record's first page were lost, the old segment would otherwise be read with a hole in it.
    fn end_earlier_run(&self, turn: usize) -> io::Result<()> {
        self.files[turn].write_all_at(&[0; HEAD_BYTES], 0)?;
        self.files[turn].sync_data()
    }

    /// Switches to the other file. That file's contents must already be in the database or rewritten in the
    /// current segment.
    pub fn begin_run(&mut self, carried_bytes: u64) {
        self.carried_bytes = carried_bytes;
        self.run += 1;
        self.offset = 0;
    }
}

#[derive(Default)]
struct Run {
    /// Zero if the file does not start with a valid record.
    number: u64,
    bodies: Vec<Vec<u8>>,
    /// The highest segment number among valid records outside this segment.
    stray: Option<u64>,
}

fn read_run(bytes: &[u8], key: &Key) -> Run {
    let mut run = Run::default();
    let (mut at, mut ended) = (0, false);
    while at + HEAD_BYTES <= bytes.len() {
        match parse(&bytes[at..], key) {
            Some((number, body)) => {
                if at == 0 {
                    run.number = number;
                }
                ended = ended || number != run.number;
                if ended {
                    run.stray = run.stray.max(Some(number));
                } else {
                    run.bodies.push(body.to_vec());
                }
                at += (HEAD_BYTES + body.len()).next_multiple_of(ALIGNMENT);
            }
            None => {
                ended = true;
                at += ALIGNMENT;
            }
        }
    }
    run
}

fn parse<'a>(bytes: &'a [u8], key: &Key) -> Option<(u64, &'a [u8])> {
    let (head, rest) = bytes.split_at_checked(HEAD_BYTES)?;
    let number = |at: usize| Some(u32::from_be_bytes(head.get(at..at + 4)?.try_into().ok()?));
    if number(0)? != MAGIC {
        return None;
    }
    let body = rest.get(..number(4)? as usize)?;
    let run = u64::from(number(8)?) << 32 | u64::from(number(12)?);
    (number(16)? == sum(key, run, body)).then_some((run, body))
}

fn sum(key: &Key, run: u64, body: &[u8]) -> u32 {
    let mut sum = crc32fast::Hasher::new();
    for part in [&key[..], &run.to_be_bytes(), body] {
        sum.update(part);
    }
    sum.finalize()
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
    fn a_runs_first_record_may_reach_the_disk_without_its_first_page() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        (0..20).for_each(|_| journal.append(&[1; 1_000]).unwrap());
        journal.begin_run(0);
        journal.append(b"second").unwrap();

        journal.end_earlier_run(1).unwrap();
        journal.files[1].write_all_at(&[3; PAGE_BYTES as usize], PAGE_BYTES).unwrap();

        assert_eq!(read(dir.path()), [b"second"]);
    }

    #[test]
    fn all_records_of_the_last_two_runs_are_read_in_order() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        for run in 1..=5u8 {
            for number in 0..run {
                journal.append(&vec![number; usize::from(run) * 11]).unwrap();
            }
            let last = |run: u8| (0..run).map(move |number| vec![number; usize::from(run) * 11]);
            assert_eq!(read(dir.path()), last(run - 1).chain(last(run)).collect::<Vec<_>>());
            journal.begin_run(0);
        }
    }

    #[test]
    fn a_torn_last_record_is_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        journal.append(b"first").unwrap();
        journal.append(b"second").unwrap();
        let path = dir.path().join(NAMES[1]);
        let whole = fs::read(&path).unwrap()[..journal.offset as usize].to_vec();
        for length in 0..whole.len() {
            fs::write(&path, &whole[..length]).unwrap();
            let read = read(dir.path());
            assert!(read.len() < 2 || length > whole.len() - ALIGNMENT, "{length} bytes are enough");
            assert!(
                read.iter()
                    .zip([b"first".to_vec(), b"second".to_vec()])
                    .all(|(read, written)| *read == written)
            );
        }
    }

    #[test]
    fn damage_before_the_end_is_noticed() {
        let dir = tempfile::tempdir().unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        for number in 0..4 {
            journal.append(&[number; 30]).unwrap();
        }
        let path = dir.path().join(NAMES[1]);
        let whole = fs::read(&path).unwrap()[..journal.offset as usize].to_vec();
        let record = whole.len() / 4;
        for at in 0..whole.len() {
            let mut damaged = whole.clone();
            damaged[at] ^= 1;
            fs::write(&path, &damaged).unwrap();
            let read = Journal::read(dir.path(), &KEY);
            let is_padding = at % record >= HEAD_BYTES + 30;
            match at / record {
                _ if is_padding => assert_eq!(read.unwrap().len(), 4),
                // Corruption in the last record is indistinguishable from a torn write.
                3 => assert_eq!(read.unwrap().len(), 3),
                _ => assert!(read.is_err(), "byte {at}"),
            }
        }
    }

    #[test]
    fn records_within_what_users_have_written_are_none() {
        let dir = tempfile::tempdir().unwrap();
        let mut other = Journal::create(dir.path(), [9; 16], 0).unwrap();
        other.run = u64::MAX;
        other.append(b"looks like one").unwrap();
        let like_one = fs::read(dir.path().join(NAMES[1])).unwrap();
        let mut journal = Journal::create(dir.path(), KEY, 0).unwrap();
        journal.append(&[&[0; 4], &like_one[..]].concat()).unwrap();
        let path = dir.path().join(NAMES[1]);
        let mut torn = fs::read(&path).unwrap();
        torn[8] ^= 1;
        fs::write(&path, &torn).unwrap();
        assert_eq!(read(dir.path()), Vec::<Vec<u8>>::new());
    }
}
