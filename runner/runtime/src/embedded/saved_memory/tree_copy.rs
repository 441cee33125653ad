//! Copies the daemon's state directory, whose contents are untrusted.
//!
//! Symlinks are never followed. Holes and hard links are preserved, so the copy is no larger than its source. Sockets and
//! devices are skipped, as in a layer, and so are extended attributes.

use std::collections::HashMap;
use std::fs::{self, File, FileTimes, Metadata};
use std::io::{self, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileTypeExt, MetadataExt, fchown, lchown, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, SeekFrom, linkat, mkdirat, mkfifoat, openat2, seek};
use rustix::io::Errno;

use super::{DIR_FLAGS, RESOLVE_FLAGS};

/// Bounds the recursion and its open descriptors. The daemon's own files are far less deep.
const DEPTH_MAX: usize = 32;
/// Opening a FIFO must not block.
const READ_FLAGS: OFlags = OFlags::RDONLY.union(OFlags::NONBLOCK).union(OFlags::CLOEXEC);

/// Replaces the contents, owner and mode of the directory `to` with those of the directory `from`.
pub(super) fn copy(from: OwnedFd, to: OwnedFd) -> io::Result<()> {
    let (from, to) = (File::from(from), File::from(to));
    // A failed import is retried.
    for entry in fs::read_dir(fd_path(&to))? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        } else {
            fs::remove_file(entry.path())?;
        }
    }
    Copier { root: &to, links: HashMap::new() }.copy_dir(&from, &to, Path::new(""))
}

struct Copier<'a> {
    root: &'a File,
    /// The path below `root` of the first copy of each hard-linked inode.
    links: HashMap<u64, PathBuf>,
}

impl Copier<'_> {
    /// `path` leads from the root of the copy to `to`.
    fn copy_dir(&mut self, from: &File, to: &File, path: &Path) -> io::Result<()> {
        if path.components().count() > DEPTH_MAX {
            let reason = format!("the daemon's state has more than {DEPTH_MAX} levels of directories");
            return Err(io::Error::other(reason));
        }
        for entry in fs::read_dir(fd_path(from))? {
            let entry = entry?;
            let (name, metadata) = (PathBuf::from(entry.file_name()), entry.metadata()?);
            if metadata.is_dir() {
                mkdirat(to, &name, Mode::RWXU)?;
                let (from, to) = (open(from, &name, DIR_FLAGS)?, open(to, &name, DIR_FLAGS)?);
                self.copy_dir(&from, &to, &path.join(&name))?;
            } else if metadata.is_file() {
                self.copy_file(&open(from, &name, READ_FLAGS)?, to, &name, path)?;
            } else if metadata.is_symlink() {
                let link = fd_path(to).join(&name);
                symlink(fs::read_link(entry.path())?, &link)?;
                lchown(&link, Some(metadata.uid()), Some(metadata.gid()))?;
            } else if metadata.file_type().is_fifo() {
                mkfifoat(to, &name, Mode::RUSR)?;
                set_attributes(&open(to, &name, READ_FLAGS)?, &metadata)?;
            }
        }
        set_attributes(to, &from.metadata()?)
    }

    fn copy_file(&mut self, source: &File, dir: &File, name: &Path, dir_path: &Path) -> io::Result<()> {
        let metadata = source.metadata()?;
        if let Some(first) = self.links.get(&metadata.ino()) {
            let first = open(self.root, first, READ_FLAGS)?;
            return Ok(linkat(CWD, fd_path(&first), dir, name, AtFlags::SYMLINK_FOLLOW)?);
        }
        if metadata.nlink() > 1 {
            self.links.insert(metadata.ino(), dir_path.join(name));
        }
        let mut target = File::create_new(fd_path(dir).join(name))?;
        target.set_len(metadata.len())?;
        let mut position = 0;
        while position < metadata.len() {
            let start = match seek(source, SeekFrom::Data(position)) {
                Err(Errno::NXIO) => break,
                start => start?,
            };
            position = seek(source, SeekFrom::Hole(start))?;
            seek(source, SeekFrom::Start(start))?;
            seek(&target, SeekFrom::Start(start))?;
            io::copy(&mut source.take(position - start), &mut target)?;
        }
        set_attributes(&target, &metadata)
    }
}

fn open(dir: &File, path: &Path, flags: OFlags) -> io::Result<File> {
    Ok(File::from(openat2(dir, path, flags, Mode::empty(), RESOLVE_FLAGS)?))
}

fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The owner comes first, because changing it clears the setuid bit.
fn set_attributes(file: &File, source: &Metadata) -> io::Result<()> {
    fchown(file, Some(source.uid()), Some(source.gid()))?;
    file.set_permissions(source.permissions())?;
    file.set_times(FileTimes::new().set_accessed(source.accessed()?).set_modified(source.modified()?))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    fn copy_path(from: &Path, to: &Path) -> io::Result<()> {
        copy(File::open(from)?.into(), File::open(to)?.into())
    }

    #[test]
    fn links_fifos_and_holes_are_preserved_by_repeated_copies() {
        const OFFSET: u64 = 64 << 20;
        let temp = tempfile::tempdir().unwrap();
        let [from, to] = ["from", "to"].map(|name| temp.path().join(name));
        fs::create_dir_all(from.join("session")).unwrap();
        fs::create_dir(&to).unwrap();
        File::create(from.join("session/log")).unwrap().write_all_at(b"end", OFFSET).unwrap();
        fs::hard_link(from.join("session/log"), from.join("same")).unwrap();
        symlink(temp.path(), from.join("link")).unwrap();
        mkfifoat(CWD, from.join("fifo"), Mode::RUSR | Mode::WUSR).unwrap();

        for _ in 0..2 {
            copy_path(&from, &to).unwrap();
        }

        let log = File::open(to.join("session/log")).unwrap();
        let (mut end, metadata) = ([0; 3], log.metadata().unwrap());
        log.read_exact_at(&mut end, OFFSET).unwrap();
        assert_eq!((&end, metadata.nlink()), (b"end", 2));
        assert!(metadata.blocks() * 512 < OFFSET / 2);
        assert_eq!(fs::read_link(to.join("link")).unwrap(), temp.path());
        let mode = |dir: &Path| fs::metadata(dir.join("fifo")).unwrap().mode();
        assert_eq!(mode(&to), mode(&from));
    }

    #[test]
    fn deep_tree_is_rejected() {
        let (from, to) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        fs::create_dir_all(from.path().join("a/".repeat(DEPTH_MAX + 1))).unwrap();

        assert!(copy_path(from.path(), to.path()).is_err());
    }
}
