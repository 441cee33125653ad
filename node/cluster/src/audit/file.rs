//! Audit log storage: JSON Lines files with rotation and retention by age and size.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, SystemTime};

use atoll_ops::audit::AuditEntry;

const FILE_BYTES_MAX: u64 = 8 << 20;
/// Roughly 200,000 entries.
const ALL_BYTES_MAX: u64 = 64 << 20;
const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a file is retained after its last write.
const FILE_KEPT_FOR: Duration = DAY.saturating_mul(90);
/// Files are also rotated by age, so that new entries do not keep old ones from expiring.
const FILE_WRITTEN_FOR: Duration = DAY.saturating_mul(7);
const ENDING: &str = "jsonl";

#[derive(Debug, Clone)]
pub(super) struct Files {
    folder: PathBuf,
    current: Arc<Mutex<Current>>,
}

#[derive(Debug)]
struct Current {
    file: File,
    number: u64,
    bytes: u64,
    begun_at: SystemTime,
}

impl Files {
    pub(super) fn open(folder: &Path) -> io::Result<Files> {
        fs::create_dir_all(folder)?;
        let number = numbers(folder)?.last().copied().unwrap_or(1);
        let current = Current::open(folder, number)?;
        Ok(Files { folder: folder.to_owned(), current: Arc::new(Mutex::new(current)) })
    }

    pub(super) fn append(&self, entries: &[AuditEntry]) -> io::Result<()> {
        let mut lines = Vec::new();
        for entry in entries {
            serde_json::to_writer(&mut lines, entry)?;
            lines.push(b'\n');
        }
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.bytes >= FILE_BYTES_MAX {
            *current = Current::open(&self.folder, current.number + 1)?;
            self.remove_old(&current, SystemTime::now())?;
        }
        if let Err(error) = current.file.write_all(&lines) {
            // The write may have been partial. Reopening makes the next entry start on a new line.
            *current = Current::open(&self.folder, current.number)?;
            return Err(error);
        }
        current.bytes += lines.len() as u64;
        Ok(())
    }

    /// Rotates and deletes old files. Must be called periodically, because appends may be rare.
    pub(super) fn expire(&self, now: SystemTime) -> io::Result<()> {
        let mut current = self.current.lock().unwrap_or_else(PoisonError::into_inner);
        if current.bytes > 0 && current.begun_at + FILE_WRITTEN_FOR <= now {
            *current = Current::open(&self.folder, current.number + 1)?;
        }
        self.remove_old(&current, now)
    }

    fn remove_old(&self, current: &Current, now: SystemTime) -> io::Result<()> {
        let (mut kept, mut bytes) = (Vec::new(), 0);
        for number in numbers(&self.folder)?.into_iter().filter(|number| *number != current.number) {
            let path = path(&self.folder, number);
            let found = fs::metadata(&path)?;
            if found.modified()? + FILE_KEPT_FOR <= now {
                fs::remove_file(path)?;
            } else {
                bytes += found.len();
                kept.push(path);
            }
        }
        let budget = ALL_BYTES_MAX - FILE_BYTES_MAX;
        if bytes > budget {
            super::retention::trim(&kept, budget)?;
        }
        Ok(())
    }

    /// Returns the contents of each file, newest first. Skips files that are deleted concurrently.
    pub(super) fn texts(&self) -> impl Iterator<Item = String> {
        let folder = self.folder.clone();
        let numbers = numbers(&folder).unwrap_or_default().into_iter().rev();
        numbers.filter_map(move |number| fs::read(path(&folder, number)).ok()).map(|bytes| {
            String::from_utf8(bytes)
                .unwrap_or_else(|error| String::from_utf8_lossy(error.as_bytes()).into_owned())
        })
    }
}

impl Current {
    fn open(folder: &Path, number: u64) -> io::Result<Current> {
        let mut file = OpenOptions::new().create(true).append(true).mode(0o600).open(path(folder, number))?;
        let found = file.metadata()?;
        let (bytes, begun_at) = (found.len(), found.created().or_else(|_| found.modified())?);
        if bytes > 0 {
            // The last line may have been truncated when the node exited.
            file.write_all(b"\n")?;
        }
        Ok(Current { file, number, bytes, begun_at })
    }
}

fn path(folder: &Path, number: u64) -> PathBuf {
    folder.join(format!("{number:08}.{ENDING}"))
}

fn numbers(folder: &Path) -> io::Result<Vec<u64>> {
    let mut numbers = Vec::new();
    for entry in fs::read_dir(folder)? {
        let name = entry?.file_name();
        let number = name.to_str().and_then(|name| name.strip_suffix(ENDING)?.strip_suffix('.'));
        numbers.extend(number.and_then(|number| number.parse::<u64>().ok()));
    }
    numbers.sort_unstable();
    Ok(numbers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_go_after_ninety_days_although_no_others_come() {
        let folder = tempfile::tempdir().unwrap();
        fs::write(path(folder.path(), 1), "old").unwrap();
        let files = Files::open(folder.path()).unwrap();
        let after = |days| {
            files.expire(SystemTime::now() + DAY * days).unwrap();
            files.texts().collect::<String>()
        };

        assert_eq!([after(0), after(8), after(89), after(91)], ["old\n", "old\n", "old\n", ""]);
    }
}
