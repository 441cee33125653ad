//! Keeps the logs of services on the sandbox's disk while the sandbox is stopped.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::log::{Log, SAVED_BYTES_MAX};
use super::log_times;
use crate::sys::accounts::is_root_only;

/// The log directory and its ancestors, from the top down. Root's file operations are safe from symlink
/// attacks only if no other user can modify any of them.
const DIRECTORIES: [&str; 3] = ["var", "var/lib", "var/lib/atoll-service-logs"];

/// The extension of the file with a log's times. A service's name has no dot.
const TIMES: &str = "times";

pub(super) struct SavedLogs {
    directories: [PathBuf; 3],
}

impl SavedLogs {
    pub fn beside(etc_dir: &Path) -> SavedLogs {
        SavedLogs { directories: DIRECTORIES.map(|directory| etc_dir.with_file_name(directory)) }
    }

    pub fn save(&self, name: &str, log: &Log) -> io::Result<()> {
        for directory in &self.directories {
            DirBuilder::new().recursive(true).mode(0o755).create(directory)?;
            if !is_root_only(directory) {
                return Err(io::Error::other(format!("other users can modify {}", directory.display())));
            }
        }
        let [.., directory] = &self.directories;
        let create = |path: PathBuf| File::options().write(true).create_new(true).mode(0o600).open(path);
        create(directory.join(name))?.write_all(&log.to_bytes())?;
        create(directory.join(name).with_extension(TIMES))?.write_all(&log.times_to_bytes())
    }

    /// Loads the saved logs and removes their files, including those of services that no longer exist.
    pub fn restore(&self, logs: Vec<(String, Arc<Log>)>) -> io::Result<()> {
        let [.., directory] = &self.directories;
        if !directory.exists() || !self.directories.iter().all(|directory| is_root_only(directory)) {
            return Ok(());
        }
        for (name, log) in logs {
            let path = directory.join(name);
            // A new service has no file.
            if let Ok(saved) = read(&path, SAVED_BYTES_MAX) {
                let times = read(&path.with_extension(TIMES), log_times::SAVED_BYTES_MAX);
                log.restore(&saved, &times.unwrap_or_default());
            }
        }
        fs::remove_dir_all(directory)
    }
}

fn read(path: &Path, bytes_max: usize) -> io::Result<Vec<u8>> {
    // Opening a FIFO would otherwise block.
    let flags = nix::libc::O_NONBLOCK | nix::libc::O_NOFOLLOW;
    let file = File::options().read(true).custom_flags(flags).open(path)?;
    let mut saved = Vec::new();
    file.take(bytes_max as u64).read_to_end(&mut saved)?;
    Ok(saved)
}
