//! Audit log storage: JSON Lines files with rotation and retention by age and size.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use atoll_ops::audit::AuditEntry;
use parking_lot::Mutex;

const MAX_FILE_BYTES: u64 = 8 << 20;
/// Roughly 200,000 entries.
const MAX_TOTAL_BYTES: u64 = 64 << 20;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a file is retained after its last write.
const RETENTION_PERIOD: Duration = DAY.saturating_mul(90);
/// Files are also rotated by age, so that new entries do not keep old ones from expiring.
const ROTATION_INTERVAL: Duration = DAY.saturating_mul(7);
const EXTENSION: &str = "jsonl";

#[derive(Debug, Clone)]
pub(super) struct LogFiles {
    dir: PathBuf,
    current: Arc<Mutex<ActiveFile>>,
}

#[derive(Debug)]
struct ActiveFile {
    file: File,
    number: u64,
    bytes: u64,
    created_at: SystemTime,
}

impl LogFiles {
    pub(super) fn open(dir: &Path) -> io::Result<LogFiles> {
        fs::create_dir_all(dir)?;
        let number = file_numbers(dir)?.last().copied().unwrap_or(1);
        let current = ActiveFile::open(dir, number)?;
        Ok(LogFiles { dir: dir.to_owned(), current: Arc::new(Mutex::new(current)) })
    }

    pub(super) fn append(&self, entries: &[AuditEntry]) -> io::Result<()> {
        let mut lines = Vec::new();
        for entry in entries {
            serde_json::to_writer(&mut lines, entry)?;
            lines.push(b'\n');
        }
        let mut current = self.current.lock();
        if current.bytes >= MAX_FILE_BYTES {
            *current = ActiveFile::open(&self.dir, current.number + 1)?;
            self.remove_old(&current, SystemTime::now())?;
        }
        if let Err(error) = current.file.write_all(&lines) {
            // The write may have been partial. Reopening makes the next entry start on a new line.
            *current = ActiveFile::open(&self.dir, current.number)?;
            return Err(error);
        }
        current.bytes += lines.len() as u64;
        Ok(())
    }

    /// Rotates and deletes old files. Must be called periodically, because appends may be rare.
    pub(super) fn expire(&self, now: SystemTime) -> io::Result<()> {
        let mut current = self.current.lock();
        if current.bytes > 0 && current.created_at + ROTATION_INTERVAL <= now {
            *current = ActiveFile::open(&self.dir, current.number + 1)?;
        }
        self.remove_old(&current, now)
    }

    fn remove_old(&self, current: &ActiveFile, now: SystemTime) -> io::Result<()> {
        let (mut retained, mut bytes) = (Vec::new(), 0);
        for number in file_numbers(&self.dir)?.into_iter().filter(|number| *number != current.number) {
            let path = path(&self.dir, number);
            let metadata = fs::metadata(&path)?;
            if metadata.modified()? + RETENTION_PERIOD <= now {
                fs::remove_file(path)?;
            } else {
                bytes += metadata.len();
                retained.push(path);
            }
        }
        let budget = MAX_TOTAL_BYTES - MAX_FILE_BYTES;
        if bytes > budget {
            super::retention::trim(&retained, budget)?;
        }
        Ok(())
    }

    /// Returns the contents of each file, newest first. Skips files that are deleted concurrently.
    pub(super) fn contents(&self) -> impl Iterator<Item = String> {
        let dir = self.dir.clone();
        let numbers = file_numbers(&dir).unwrap_or_default().into_iter().rev();
        numbers.filter_map(move |number| fs::read(path(&dir, number)).ok()).map(|bytes| {
            String::from_utf8(bytes)
                .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
        })
    }
}

impl ActiveFile {
    fn open(dir: &Path, number: u64) -> io::Result<ActiveFile> {
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path(dir, number))?;
        let metadata = file.metadata()?;
        let (bytes, created_at) = (metadata.len(), metadata.created().or_else(|_| metadata.modified())?);
        if bytes > 0 {
            // The last line may have been truncated when the node exited.
            file.write_all(b"\n")?;
        }
        Ok(ActiveFile { file, number, bytes, created_at })
    }
}

fn path(dir: &Path, number: u64) -> PathBuf {
    dir.join(format!("{number:08}.{EXTENSION}"))
}

fn file_numbers(dir: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(dir)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(EXTENSION)?.strip_suffix('.'));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn idle_log_expires_after_ninety_days() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(path(dir.path(), 1), "old").unwrap();
        let files = LogFiles::open(dir.path()).unwrap();
        let after = |days| {
            files.expire(SystemTime::now() + DAY * days).unwrap();
            files.contents().collect::<String>()
        };

        assert_eq!([after(0), after(8), after(89), after(91)], ["old\n", "old\n", "old\n", ""]);
    }
}
