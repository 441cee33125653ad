//! Finds the files in rclone's cache that have not reached their bucket.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Read;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, openat2};
use serde::Deserialize;

use crate::embedded::sys;

/// Two trees with the same paths.
const METADATA_DIR: &str = "vfsMeta";
const CONTENT_DIR: &str = "vfs";
/// Size limit for rclone's per-file metadata, which lists the cached ranges.
const METADATA_BYTES_MAX: u64 = 16 << 20;
/// rclone rewrites the metadata in place, so it can be empty for a moment.
const READ_ATTEMPTS: usize = 5;
const READ_RETRY_DELAY: Duration = Duration::from_millis(5);

#[derive(Deserialize)]
struct Metadata {
    #[serde(rename = "Dirty", default)]
    dirty: bool,
}

pub(super) fn has_pending_uploads(cache: &Path) -> bool {
    !Backlog::scan(cache).is_empty()
}

/// The files that were waiting for their upload at one moment, and still are.
#[derive(Default)]
pub(crate) struct Backlog {
    cache: PathBuf,
    files: Vec<PendingFile>,
}

struct PendingFile {
    path: PathBuf,
    /// Set by [`Backlog::remove_files_in_use`].
    modified_at: Option<SystemTime>,
}

impl Backlog {
    pub(super) fn scan(cache: &Path) -> Backlog {
        let (mut dirs, mut files) = (vec![PathBuf::new()], Vec::new());
        while let Some(dir) = dirs.pop() {
            let entries = open(cache, METADATA_DIR, &dir).and_then(|dir| Dir::new(dir).ok());
            for entry in entries.into_iter().flatten().flatten() {
                let name = OsStr::from_bytes(entry.file_name().to_bytes());
                let path = dir.join(name);
                match entry.file_type() {
                    FileType::Directory if name != "." && name != ".." => dirs.push(path),
                    FileType::RegularFile if is_dirty(cache, &path) => {
                        files.push(PendingFile { path, modified_at: None });
                    }
                    _ => {}
                }
            }
        }
        Backlog { cache: cache.to_owned(), files }
    }

    pub(super) fn len(&self) -> usize {
        self.files.len()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.files.is_empty()
    }

    pub(crate) fn remove_uploaded_files(&mut self) {
        self.files.retain(|file| is_dirty(&self.cache, &file.path));
    }

    /// Removes the files that are open, or that have changed since the previous call. rclone uploads a file only once
    /// it has been closed for a second, so a program can postpone the upload indefinitely.
    pub(crate) fn remove_files_in_use(&mut self) {
        self.files.retain_mut(|file| {
            let Some(content) = open(&self.cache, CONTENT_DIR, &file.path) else { return true };
            let modified_at = content.metadata().and_then(|metadata| metadata.modified()).ok();
            let has_changed = std::mem::replace(&mut file.modified_at, modified_at)
                .is_some_and(|before| Some(before) != modified_at);
            !has_changed && !sys::is_open_for_writing(content).unwrap_or(false)
        });
    }
}

fn is_dirty(cache: &Path, path: &Path) -> bool {
    for _ in 0..READ_ATTEMPTS {
        let file = open(cache, METADATA_DIR, path);
        let Some(file) = file.filter(|file| file.metadata().is_ok_and(|metadata| metadata.is_file())) else {
            return false;
        };
        let mut text = Vec::new();
        if file.take(METADATA_BYTES_MAX).read_to_end(&mut text).is_ok_and(|length| length > 0) {
            return serde_json::from_slice(&text).is_ok_and(|Metadata { dirty }| dirty);
        }
        std::thread::sleep(READ_RETRY_DELAY);
    }
    false
}

/// A compromised rclone may have planted symlinks or FIFOs in the cache.
fn open(cache: &Path, tree: &str, path: &Path) -> Option<File> {
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let cache = File::open(cache).ok()?;
    openat2(cache, Path::new(tree).join(path), flags, Mode::empty(), resolve).map(File::from).ok()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::fs::CWD;

    use super::*;

    #[test]
    fn detects_pending_uploads() {
        let dir = tempfile::tempdir().unwrap();
        assert!(!has_pending_uploads(dir.path()));
        let metadata_dir = dir.path().join("vfsMeta/bucket/b/deep");
        fs::create_dir_all(&metadata_dir).unwrap();
        fs::write(metadata_dir.join("saved"), "{\n\t\"Size\": 6,\n\t\"Dirty\": false\n}").unwrap();
        fs::write(metadata_dir.join("odd"), "\"Dirty\": true").unwrap();
        assert!(!has_pending_uploads(dir.path()));
        let outside = tempfile::tempdir().unwrap();
        fs::write(outside.path().join("note"), "{\"Dirty\": true}").unwrap();
        std::os::unix::fs::symlink(outside.path().join("note"), metadata_dir.join("link")).unwrap();
        std::os::unix::fs::symlink(outside.path(), metadata_dir.join("folder")).unwrap();
        rustix::fs::mkfifoat(CWD, metadata_dir.join("pipe"), Mode::RUSR).unwrap();
        assert!(!has_pending_uploads(dir.path()));
        fs::write(metadata_dir.join("new"), "{\n\t\"Size\": 6,\n\t\"Dirty\": true\n}").unwrap();
        assert!(has_pending_uploads(dir.path()));
    }

    #[test]
    fn a_backlog_keeps_only_the_files_whose_upload_can_be_awaited() {
        let dir = tempfile::tempdir().unwrap();
        let [metadata, content] = [METADATA_DIR, CONTENT_DIR].map(|tree| dir.path().join(tree));
        let write = |name: &str, is_dirty: bool| {
            fs::write(metadata.join(name), format!("{{\"Dirty\": {is_dirty}}}")).unwrap();
            File::create(content.join(name)).unwrap()
        };
        fs::create_dir(&metadata).unwrap();
        fs::create_dir(&content).unwrap();
        let open = write("open", true);
        for name in ["rewritten", "uploaded", "waiting"] {
            write(name, true);
        }
        let mut backlog = Backlog::scan(dir.path());
        assert_eq!(backlog.len(), 4);

        backlog.remove_files_in_use();
        write("rewritten", true).set_modified(SystemTime::UNIX_EPOCH).unwrap();
        fs::write(metadata.join("uploaded"), "{\"Dirty\": false}").unwrap();
        write("later", true);
        backlog.remove_uploaded_files();
        backlog.remove_files_in_use();

        assert_eq!(backlog.files.iter().map(|file| &*file.path).collect::<Vec<_>>(), [Path::new("waiting")]);
        drop(open);
    }
}
