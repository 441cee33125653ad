//! Writes a backup under a temporary name, so that the previous backup survives until the new one is durable.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use crate::backup_file::BackupFile;

/// The file `FILE.partial`, which is locked against other backups and is removed unless it is committed.
pub struct PartialFile {
    path: PathBuf,
    file: File,
}

impl PartialFile {
    pub fn create(destination: &Path) -> Result<PartialFile> {
        let path = with_suffix(destination, ".partial");
        let file = OpenOptions::new().write(true).create(true).truncate(false).mode(0o600).open(&path);
        let file = file.with_context(|| format!("create {}", path.display()))?;
        // Some network file systems have no locks.
        let is_locked = matches!(file.try_lock(), Err(std::fs::TryLockError::WouldBlock));
        ensure!(
            !is_locked && is_at(&file, &path),
            "another backup is writing {}; wait for it, or choose another file",
            path.display()
        );
        file.set_len(0).with_context(|| format!("truncate {}", path.display()))?;
        Ok(PartialFile { path, file })
    }

    pub fn writer(&self) -> Result<File> {
        Ok(self.file.try_clone()?)
    }

    /// Makes the contents durable, and returns their length.
    pub fn sync(&self) -> Result<u64> {
        self.file.sync_all().with_context(|| format!("write {}", self.path.display()))?;
        Ok(self.file.metadata()?.len())
    }

    /// Durably renames the file, after [`PartialFile::sync`].
    pub fn commit(self, destination: &Path) -> Result<()> {
        std::fs::rename(&self.path, destination)
            .with_context(|| format!("rename the backup to {}", destination.display()))?;
        let directory = std::path::absolute(destination)?.with_file_name(".");
        File::open(directory)
            .and_then(|directory| directory.sync_all())
            .context("sync the backup's directory")
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        if is_at(&self.file, &self.path) {
            let _ = std::fs::remove_file(&self.path);
        }
    }
}

fn is_at(file: &File, path: &Path) -> bool {
    matches!((file.metadata(), path.metadata()), (Ok(open), Ok(named)) if open.ino() == named.ino())
}

pub fn with_suffix(file: &Path, suffix: &str) -> PathBuf {
    let mut name = file.as_os_str().to_owned();
    name.push(suffix);
    name.into()
}

/// Renames an existing backup that may contain disks to an unused name, and returns that name.
pub fn preserve_disks(file: &Path, passphrase: &str) -> Result<Option<PathBuf>> {
    if !file.is_file() {
        return Ok(None);
    }
    let has_disks = || BackupFile::open(File::open(file)?, passphrase)?.has_blobs();
    // A file with another passphrase cannot be inspected.
    if !has_disks().unwrap_or(true) {
        return Ok(None);
    }
    let numbered = |number: u32| with_suffix(file, &format!(".previous-{number}"));
    let preserved =
        (1..u32::MAX).map(numbered).find(|name| !name.exists()).context("find an unused file name")?;
    std::fs::rename(file, &preserved)
        .with_context(|| format!("keep the previous backup as {}", preserved.display()))?;
    Ok(Some(preserved))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn only_a_committed_backup_replaces_the_previous_one() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("backup");
        std::fs::write(&file, "previous").unwrap();
        let write = |text: &str| {
            let partial = PartialFile::create(&file).unwrap();
            partial.writer().unwrap().write_all(text.as_bytes()).unwrap();
            partial
        };
        let listing = || (std::fs::read_dir(&dir).unwrap().count(), std::fs::read_to_string(&file).unwrap());

        drop(write("failed"));
        assert_eq!(listing(), (1, "previous".to_owned()));

        let running = write("new");
        assert!(PartialFile::create(&file).is_err_and(|error| error.to_string().contains("another backup")));
        running.commit(&file).unwrap();
        assert_eq!(listing(), (1, "new".to_owned()));
    }
}
