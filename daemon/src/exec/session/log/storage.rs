//! The bytes of a log: a file, followed by an in-memory overflow for the bytes that did not fit on the disk.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicUsize, Ordering};

const OVERFLOW_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Budget for all logs. Beyond it, each log still gets [`OVER_BUDGET_BYTES_MAX`], so that commands such as
/// `du` keep their output.
const TOTAL_BYTES_MAX: usize = 4 * OVERFLOW_BYTES_MAX;
const OVER_BUDGET_BYTES_MAX: usize = 32 * 1024;

static TOTAL_BYTES: AtomicUsize = AtomicUsize::new(0);

/// All methods block on disk I/O.
pub struct Storage {
    file: Option<File>,
    file_bytes: u64,
    overflow: Vec<u8>,
}

impl Storage {
    pub fn new(file: Option<File>) -> Storage {
        Storage { file, file_bytes: 0, overflow: Vec::new() }
    }

    /// Appends `bytes`, unless both the disk and the overflow buffer are full. Returns whether it did.
    pub fn try_append(&mut self, bytes: &[u8]) -> bool {
        if self.write_to_disk(bytes).is_ok() {
            return true;
        }
        let is_over_budget = TOTAL_BYTES.load(Ordering::Relaxed) >= TOTAL_BYTES_MAX;
        let bytes_max = if is_over_budget { OVER_BUDGET_BYTES_MAX } else { OVERFLOW_BYTES_MAX };
        let fits = self.overflow.len() + bytes.len() <= bytes_max;
        if fits {
            self.append_in_memory(bytes);
        }
        fits
    }

    /// Appends `bytes` regardless of the limits.
    pub fn append_in_memory(&mut self, bytes: &[u8]) {
        TOTAL_BYTES.fetch_add(bytes.len(), Ordering::Relaxed);
        self.overflow.extend_from_slice(bytes);
    }

    /// Writes the overflow too, because space may have been freed.
    fn write_to_disk(&mut self, bytes: &[u8]) -> io::Result<()> {
        let file = self.file.as_ref().ok_or(io::ErrorKind::StorageFull)?;
        file.write_all_at(&self.overflow, self.file_bytes)?;
        file.write_all_at(bytes, self.length())?;
        self.file_bytes = self.length() + bytes.len() as u64;
        self.release_overflow();
        Ok(())
    }

    fn release_overflow(&mut self) {
        TOTAL_BYTES.fetch_sub(std::mem::take(&mut self.overflow).len(), Ordering::Relaxed);
    }

    pub fn length(&self) -> u64 {
        self.file_bytes + self.overflow.len() as u64
    }

    /// Reads `range`, which must lie within the log.
    pub fn read(&self, range: Range<u64>) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; range.end.min(self.file_bytes).saturating_sub(range.start) as usize];
        if let Some(file) = &self.file {
            file.read_exact_at(&mut bytes, range.start)?;
        }
        let index = |offset: u64| offset.saturating_sub(self.file_bytes) as usize;
        bytes.extend_from_slice(&self.overflow[index(range.start)..index(range.end)]);
        Ok(bytes)
    }
}

impl Drop for Storage {
    fn drop(&mut self) {
        self.release_overflow();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflow_is_readable_bounded_and_written_back() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut storage = Storage::new(Some(file.reopen().unwrap()));
        assert!(storage.try_append(b"abc"));

        let writable = storage.file.replace(File::open(&file).unwrap());
        assert!(storage.try_append(b"def") && !storage.try_append(&vec![0; OVERFLOW_BYTES_MAX]));
        for (range, expected) in [(0..2, "ab"), (1..5, "bcde"), (4..6, "ef")] {
            assert_eq!(storage.read(range).unwrap(), expected.as_bytes());
        }

        storage.file = writable;
        assert!(storage.try_append(b"g") && storage.overflow.is_empty());
        assert_eq!(std::fs::read(&file).unwrap(), b"abcdefg");
    }
}
