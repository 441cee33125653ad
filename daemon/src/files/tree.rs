//! Creates, moves and removes files and directories.

use std::ffi::CString;
use std::fs;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{
    AtFlags, CWD, Dir, Mode, OFlags, RenameFlags, Timespec, Timestamps, fstat, openat, renameat_with,
    unlinkat, utimensat,
};
use rustix::io::Errno;

/// Creates a directory with exactly `mode`, ignoring the umask. Missing parents get the default mode. An
/// existing directory is not an error.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    match fs::DirBuilder::new().mode(mode).create(path) {
        Ok(()) => fs::set_permissions(path, fs::Permissions::from_mode(mode)),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Moves a path without overwriting the destination.
///
/// Across file systems, and for directories in a lower overlay layer, this copies the source with its modes
/// and times and then removes it. A failed copy keeps the source and leaves no destination.
pub fn move_to(source: &Path, destination: &Path) -> io::Result<()> {
    match rename_no_replace(source, destination) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => copy_and_remove(source, destination),
        renamed => renamed,
    }
}

/// Renames a path unless the destination exists. The check is not atomic on file systems without
/// `RENAME_NOREPLACE`, such as gVisor's.
pub fn rename_no_replace(source: &Path, destination: &Path) -> io::Result<()> {
    match renameat_with(CWD, source, CWD, destination, RenameFlags::NOREPLACE) {
        Err(Errno::INVAL | Errno::NOSYS) => {
            fs::symlink_metadata(source)?;
            if exists(destination) { Err(Errno::EXIST.into()) } else { fs::rename(source, destination) }
        }
        renamed => Ok(renamed?),
    }
}

fn copy_and_remove(source: &Path, destination: &Path) -> io::Result<()> {
    if exists(destination) {
        return Err(io::ErrorKind::AlreadyExists.into());
    }
    if let Err(error) = copy(source, destination) {
        let _ = remove(destination, Recursive::Yes);
        return Err(error);
    }
    remove(source, Recursive::Yes)
}

/// A pending step of a copy. An explicit stack avoids overflowing the thread's stack on deep trees.
enum Step {
    Copy(PathBuf, PathBuf),
    /// Restores a directory's times and mode. This comes last, because copying changes the times and the mode
    /// may forbid writing.
    Finish(PathBuf, fs::Metadata),
}

fn copy(source: &Path, destination: &Path) -> io::Result<()> {
    let mut steps = vec![Step::Copy(source.to_owned(), destination.to_owned())];
    while let Some(step) = steps.pop() {
        let (source, destination) = match step {
            Step::Finish(dir, metadata) => {
                copy_times(&metadata, &dir)?;
                fs::set_permissions(dir, metadata.permissions())?;
                continue;
            }
            Step::Copy(source, destination) => (source, destination),
        };
        let metadata = fs::symlink_metadata(&source)?;
        if metadata.is_symlink() {
            symlink(fs::read_link(source)?, destination)?;
        } else if metadata.is_file() {
            fs::copy(source, &destination)?;
            copy_times(&metadata, &destination)?;
        } else if metadata.is_dir() {
            fs::create_dir(&destination)?;
            steps.push(Step::Finish(destination.clone(), metadata));
            for entry in fs::read_dir(source)? {
                let entry = entry?;
                steps.push(Step::Copy(entry.path(), destination.join(entry.file_name())));
            }
        } else {
            return Err(io::ErrorKind::Unsupported.into());
        }
    }
    Ok(())
}

/// Copies timestamps, which is permitted because the user owns the copy. Uses the path, because the file may
/// not be writable.
fn copy_times(source: &fs::Metadata, destination: &Path) -> io::Result<()> {
    let time = |seconds, nanoseconds| Timespec { tv_sec: seconds, tv_nsec: nanoseconds };
    let times = Timestamps {
        last_access: time(source.atime(), source.atime_nsec()),
        last_modification: time(source.mtime(), source.mtime_nsec()),
    };
    Ok(utimensat(CWD, destination, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Recursive {
    Yes,
    /// Rejects all directories, even empty ones.
    No,
}

pub fn remove(path: &Path, recursive: Recursive) -> io::Result<()> {
    match (fs::symlink_metadata(path)?.is_dir(), recursive) {
        (false, _) => fs::remove_file(path),
        (true, Recursive::Yes) => remove_tree(path),
        (true, Recursive::No) => Err(io::ErrorKind::IsADirectory.into()),
    }
}

/// The name of an entered directory, and the identity of its parent at that time.
struct Ancestor {
    name: CString,
    device: u64,
    inode: u64,
}

/// Removes a tree without following symlinks. Stack use, open descriptors and path lengths do not grow with
/// depth, because a tree can be deeper than `PATH_MAX` allows.
fn remove_tree(root: &Path) -> io::Result<()> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut current = openat(CWD, root, flags, Mode::empty())?;
    let mut ancestors: Vec<Ancestor> = Vec::new();
    loop {
        match remove_until_nonempty_dir(&current)? {
            Some(name) => {
                let stat = fstat(&current)?;
                current = openat(&current, &name, flags, Mode::empty())?;
                ancestors.push(Ancestor { name, device: stat.st_dev, inode: stat.st_ino });
            }
            None => {
                let Some(Ancestor { name, device, inode }) = ancestors.pop() else { break };
                current = openat(&current, c"..", flags, Mode::empty())?;
                let parent = fstat(&current)?;
                if (parent.st_dev, parent.st_ino) != (device, inode) {
                    return Err(io::Error::other("a directory was moved away while it was being removed"));
                }
                unlinkat(&current, &name, AtFlags::REMOVEDIR)?;
            }
        }
    }
    fs::remove_dir(root)
}

/// Removes a directory's entries until it finds a non-empty subdirectory, and returns that name.
fn remove_until_nonempty_dir(dir: &OwnedFd) -> io::Result<Option<CString>> {
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let name = entry.file_name();
        if name == c"." || name == c".." {
            continue;
        }
        match unlinkat(dir, name, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => continue,
            // For a directory, Linux returns EISDIR and POSIX specifies EPERM.
            Err(Errno::ISDIR | Errno::PERM) => {}
            Err(errno) => return Err(errno.into()),
        }
        match unlinkat(dir, name, AtFlags::REMOVEDIR) {
            Ok(()) | Err(Errno::NOENT) => {}
            Err(Errno::NOTEMPTY | Errno::EXIST) => return Ok(Some(name.to_owned())),
            Err(errno) => return Err(errno.into()),
        }
    }
    Ok(None)
}

pub fn exists(path: &Path) -> bool {
    fs::symlink_metadata(path).is_ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cross_device_move_preserves_types_and_modes() {
        let dir = tempfile::tempdir().unwrap();
        let (source, destination) = (dir.path().join("s"), dir.path().join("d"));
        create_dir(&source.join("sub"), 0o500).unwrap();
        fs::write(source.join("f"), "x").unwrap();
        symlink("f", source.join("l")).unwrap();
        let modified = fs::metadata(source.join("f")).unwrap().modified().unwrap();

        copy_and_remove(&source, &destination).unwrap();

        assert!(!exists(&source));
        assert_eq!(fs::read_to_string(destination.join("l")).unwrap(), "x");
        assert!(fs::symlink_metadata(destination.join("l")).unwrap().is_symlink());
        assert_eq!(fs::metadata(destination.join("f")).unwrap().modified().unwrap(), modified);
        assert_eq!(fs::metadata(destination.join("sub")).unwrap().permissions().mode() & 0o777, 0o500);
    }

    /// Uses a tree deeper than `PATH_MAX` allows, and a small stack like a file worker's.
    #[test]
    fn deep_tree_does_not_overflow_the_stack() {
        const DEPTH: usize = 5_000;
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir(&top).unwrap();
        fs::write(top.join("file"), "x").unwrap();
        let outside = dir.path().join("outside");
        fs::write(&outside, "kept").unwrap();
        let mut current = openat(CWD, &top, OFlags::DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..DEPTH {
            rustix::fs::mkdirat(&current, "d", Mode::RWXU).unwrap();
            current = openat(&current, "d", OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        rustix::fs::symlinkat(&outside, &current, "link").unwrap();
        let small = || std::thread::Builder::new().stack_size(128 * 1024);
        let (source, copied) = (top.clone(), dir.path().join("copied"));

        let copying = small().spawn(move || copy(&source, &copied)).unwrap().join().unwrap();
        assert!(copying.is_err(), "its path is too long to copy");
        small().spawn(move || remove(&top, Recursive::Yes)).unwrap().join().unwrap().unwrap();

        assert!(!exists(&dir.path().join("top")));
        assert_eq!(fs::read_to_string(outside).unwrap(), "kept");
        remove(&dir.path().join("copied"), Recursive::Yes).unwrap();
    }

    #[test]
    fn move_never_overwrites() {
        let dir = tempfile::tempdir().unwrap();
        let (a, b) = (dir.path().join("a"), dir.path().join("b"));
        fs::write(&a, "a").unwrap();
        fs::write(&b, "b").unwrap();

        for move_fn in [move_to, copy_and_remove] {
            assert_eq!(move_fn(&a, &b).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        }
        assert_eq!(fs::read_to_string(&b).unwrap(), "b");
    }
}
