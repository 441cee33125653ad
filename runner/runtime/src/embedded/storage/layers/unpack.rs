//! Unpacks a layer into a directory in the overlayfs lower-layer format. The tar is untrusted: every path is
//! opened beneath the directory without following symlinks, and every size and count is limited. [`LinkResolver`]
//! first rewrites the paths that lead through the layer's own symlinks.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use rustix::fs::{
    AtFlags, FileType, Gid, Mode, OFlags, ResolveFlags, Timespec, Timestamps, Uid, XattrFlags, chmodat,
    chownat, fchmod, fchown, fsetxattr, futimens, linkat, lsetxattr, makedev, mkdirat, mknodat, openat,
    openat2, statat, symlinkat, unlinkat, utimensat,
};
use rustix::io::Errno;

use super::assembly::Patches;
use super::hard_links;
use super::indexed::{Stubs, redirect};
use super::unlisted::{self, Unlisted};
use crate::disk_space::SpaceMeter;
use crate::layer_tar::{Entry, EntryPath, Kind, LayerError, LinkResolver, PathKind, TarReader};

pub const OPAQUE_XATTR: &str = "trusted.overlay.opaque";
/// The highest id that an image may use, because a sandbox has 65536 of them.
pub const ID_MAX: u32 = 65535;
/// The user `nobody` and the group `nogroup`.
const OVERFLOW_ID: u32 = 65534;
const LINK_BYTES_MAX: usize = 4095;
/// Maximum total length of directory paths. They are kept in memory to set timestamps at the end and to track
/// unlisted directories.
pub(super) const DIR_PATH_BYTES_MAX: usize = 64 * 1024 * 1024;
/// The approximate size of an inode and its directory entry.
const ENTRY_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 64 * 1024;

/// Limits for one layer.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    pub entries: u64,
    /// Maximum content of all files together, without holes.
    pub bytes: u64,
    /// Maximum size of one file, holes included.
    pub file_bytes: u64,
}

impl Default for Limits {
    fn default() -> Limits {
        // A sandbox can create a sparse file as large as ext4 allows, and its checkpoint must be restorable.
        Limits { entries: 2_000_000, bytes: 64 << 30, file_bytes: (16 << 40) - 4096 }
    }
}

/// Summary of an unpacked layer.
#[derive(Debug, Default)]
pub struct Unpacked {
    pub entries: u64,
    /// Approximate size on disk.
    pub disk_bytes: u64,
    pub unlisted: Unlisted,
    /// The names of hard-linked files. Incomplete if there are more than [`hard_links::PATHS_MAX`].
    pub(super) hard_links: hard_links::Paths,
    pub(super) patches: Patches,
}

/// Unpacks the tar into `root`, which must be empty and have no other writers. An index needs `stubs`, and a
/// directory on the host's disk needs `meter`.
pub fn unpack<R: Read>(
    tar: &mut TarReader<R>,
    root: BorrowedFd<'_>,
    limits: Limits,
    stubs: Option<&mut Stubs<'_>>,
    meter: Option<SpaceMeter>,
) -> Result<Unpacked, LayerError> {
    unpack_deferring(tar, root, limits, stubs, meter, |_, _| None)
}

/// Like [`unpack`], but omits the content of each file for which `defer` returns the content's offset in the tar.
/// `defer` receives the entry and the tar's input. The caller must save [`Unpacked::patches`].
pub(super) fn unpack_deferring<R: Read>(
    tar: &mut TarReader<R>,
    root: BorrowedFd<'_>,
    limits: Limits,
    mut stubs: Option<&mut Stubs<'_>>,
    meter: Option<SpaceMeter>,
    defer: impl Fn(&Entry, &R) -> Option<u64>,
) -> Result<Unpacked, LayerError> {
    let mut unpacker = Unpacker {
        root,
        limits,
        meter,
        parent: None,
        dirs: Vec::new(),
        dir_path_bytes: 0,
        content: 0,
        summary: Unpacked::default(),
        chunk: vec![0; CHUNK_BYTES],
    };
    let mut links = LinkResolver::default();
    while let Some(mut entry) = tar.next_entry()? {
        links.resolve(&mut entry)?;
        unpacker.summary.entries += 1;
        if unpacker.summary.entries > limits.entries {
            return Err(LayerError::Bad(format!("it has more than {} entries", limits.entries)));
        }
        let target = entry.object.map(|digest| {
            stubs.as_mut().expect("an index is unpacked with stubs").target(digest, entry.size)
        });
        let tar_offset = defer(&entry, tar.input());
        let content = match (target.as_deref(), tar_offset) {
            (Some(target), _) => Content::Stub(target),
            (None, Some(_)) => Content::Deferred,
            (None, None) => Content::Stored,
        };
        unpacker.charge(ENTRY_BYTES)?;
        unpacker.add(&entry, content, tar)?;
        unpacker.summary.patches.record(&entry, tar_offset, tar)?;
    }
    unpacker.set_dir_times()?;
    Ok(unpacker.summary)
}

/// How a regular file gets its content.
#[derive(Clone, Copy)]
enum Content<'a> {
    Stored,
    /// The file becomes a stub with this redirect.
    Stub(&'a str),
    /// The file stays a hole until an image needs it.
    Deferred,
}

struct Unpacker<'a> {
    root: BorrowedFd<'a>,
    limits: Limits,
    meter: Option<SpaceMeter>,
    /// Caches the last entry's parent directory, which the next entry usually shares.
    parent: Option<(Vec<u8>, OwnedFd)>,
    dirs: Vec<(Vec<u8>, Timestamps)>,
    dir_path_bytes: usize,
    content: u64,
    summary: Unpacked,
    chunk: Vec<u8>,
}

impl Unpacker<'_> {
    fn charge(&mut self, bytes: u64) -> io::Result<()> {
        self.meter.as_mut().map_or(Ok(()), |meter| meter.charge(bytes))
    }

    /// Counts blocks on the disk.
    fn allocate(&mut self, bytes: u64) -> io::Result<()> {
        self.summary.disk_bytes += bytes;
        self.charge(bytes)
    }

    fn add<R: Read>(
        &mut self,
        entry: &Entry,
        content: Content<'_>,
        tar: &mut TarReader<R>,
    ) -> Result<(), LayerError> {
        let path = EntryPath::parse(&entry.path)?;
        let owner = owner(entry);
        match path.kind()? {
            PathKind::Root if entry.kind == Kind::Dir => {
                let root = openat(
                    self.root,
                    c".",
                    OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
                    Mode::empty(),
                )?;
                self.set_attributes(root.as_fd(), entry, owner, &path)?;
                self.remember_dir(&path, entry)
            }
            PathKind::Root | PathKind::Ignored => Ok(()),
            PathKind::Opaque => self.set_opaque(&path),
            PathKind::Whiteout(name) => self.whiteout(&path, name),
            PathKind::Entry(name) => match entry.kind {
                Kind::Dir => self.dir(entry, &path, name, owner),
                Kind::File => self.file(entry, &path, name, owner, content, tar),
                Kind::Symlink => self.symlink(entry, &path, name, owner),
                Kind::HardLink => self.hard_link(entry, &path, name),
                Kind::Fifo => self.fifo(entry, &path, name, owner),
                // Skip devices. A sandbox may only use those in its own /dev.
                Kind::Device => Ok(()),
            },
        }
    }

    fn dir(
        &mut self,
        entry: &Entry,
        path: &EntryPath<'_>,
        name: &[u8],
        owner: Owner,
    ) -> Result<(), LayerError> {
        let parent = self.open_parent(path)?;
        match mkdirat(&parent, name, Mode::RWXU) {
            Ok(()) => self.allocate(4096)?,
            Err(Errno::EXIST) => match kind_at(&parent, name)? {
                FileType::Directory => {}
                FileType::CharacterDevice => replace_whiteout(&parent, name)?,
                _ => {
                    unlinkat(&parent, name, AtFlags::empty())?;
                    mkdirat(&parent, name, Mode::RWXU)?;
                }
            },
            Err(error) => return Err(error.into()),
        }
        let dir = openat(
            &parent,
            name,
            OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC,
            Mode::empty(),
        )?;
        self.cache_parent(path, parent);
        self.set_attributes(dir.as_fd(), entry, owner, path)?;
        self.summary.unlisted.remove(&path.joined());
        self.remember_dir(path, entry)
    }

    fn file<R: Read>(
        &mut self,
        entry: &Entry,
        path: &EntryPath<'_>,
        name: &[u8],
        owner: Owner,
        content: Content<'_>,
        tar: &mut TarReader<R>,
    ) -> Result<(), LayerError> {
        if entry.size > self.limits.file_bytes {
            return Err(path.error(&format!("is larger than {} bytes", self.limits.file_bytes)));
        }
        let parent = self.open_parent(path)?;
        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = self
            .create_or_replace(&parent, name, path, |parent, name| openat(parent, name, flags, Mode::RUSR))?;
        self.cache_parent(path, parent);
        let mut file = File::from(file);
        let content_before = self.content;
        match (content, &entry.sparse) {
            (Content::Stub(target), _) => redirect(&file, target)?,
            (Content::Deferred, _) => {}
            (Content::Stored, None) => self.copy(&mut file, entry.size, tar, path)?,
            (Content::Stored, Some(map)) => {
                for (offset, length) in &map.0 {
                    file.seek(SeekFrom::Start(*offset))?;
                    self.copy(&mut file, *length, tar, path)?;
                }
            }
        }
        // Only a stub or a file with holes can still be too short.
        if entry.sparse.is_some() || self.content - content_before != entry.size {
            file.set_len(entry.size)?;
        }
        self.set_attributes(file.as_fd(), entry, owner, path)?;
        futimens(&file, &times(entry))?;
        Ok(())
    }

    /// Turns zeros into holes, because sparse files are often stored as ordinary ones.
    fn copy<R: Read>(
        &mut self,
        file: &mut File,
        mut remaining: u64,
        tar: &mut TarReader<R>,
        path: &EntryPath<'_>,
    ) -> Result<(), LayerError> {
        while remaining > 0 {
            let count = remaining.min(CHUNK_BYTES as u64) as usize;
            let chunk = &mut self.chunk[..count];
            tar.read_exact(chunk).map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => path.error("is cut short"),
                _ => LayerError::Io(error),
            })?;
            remaining -= count as u64;
            if count == CHUNK_BYTES && chunk.iter().all(|byte| *byte == 0) {
                file.seek(SeekFrom::Current(count as i64))?;
                continue;
            }
            self.content += count as u64;
            if self.content > self.limits.bytes {
                return Err(LayerError::Bad(format!("it holds more than {} bytes", self.limits.bytes)));
            }
            self.allocate((count as u64).next_multiple_of(4096))?;
            file.write_all(&self.chunk[..count])?;
        }
        Ok(())
    }

    fn symlink(
        &mut self,
        entry: &Entry,
        path: &EntryPath<'_>,
        name: &[u8],
        owner: Owner,
    ) -> Result<(), LayerError> {
        if entry.link.is_empty() || entry.link.len() > LINK_BYTES_MAX || entry.link.contains(&0) {
            return Err(path.error("is a link to an impossible path"));
        }
        let parent = self.open_parent(path)?;
        let link = entry.link.as_slice();
        self.create_or_replace(&parent, name, path, |parent, name| symlinkat(link, parent, name))?;
        chownat(&parent, name, Some(owner.uid), Some(owner.gid), AtFlags::SYMLINK_NOFOLLOW)?;
        self.set_xattrs_at(&parent, name, entry, path)?;
        utimensat(&parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?;
        self.cache_parent(path, parent);
        Ok(())
    }

    fn hard_link(&mut self, entry: &Entry, path: &EntryPath<'_>, name: &[u8]) -> Result<(), LayerError> {
        let target = EntryPath::parse(&entry.link)?;
        let PathKind::Entry(target_name) = target.kind()? else {
            return Err(path.error("is a hard link to something that is not a file"));
        };
        let missing = || path.error("is a hard link to something that is not in the same layer");
        let target_parent = open_beneath(self.root, &target.parent(), &target)?.ok_or_else(missing)?;
        match kind_at(&target_parent, target_name) {
            Ok(FileType::RegularFile | FileType::Symlink | FileType::Fifo) => {}
            Ok(_) => return Err(path.error("is a hard link to something that is not a file")),
            Err(Errno::NOENT) => return Err(missing()),
            Err(error) => return Err(error.into()),
        }
        if target.same_as(path) {
            return Ok(());
        }
        if target.joined().starts_with(&[path.joined().as_slice(), b"/"].concat()) {
            return Err(path.error("is a hard link that replaces the directory of its own target"));
        }
        let parent = self.open_parent(path)?;
        self.create_or_replace(&parent, name, path, |parent, name| {
            linkat(&target_parent, target_name, parent, name, AtFlags::empty())
        })?;
        if self.summary.hard_links.len() <= hard_links::PATHS_MAX {
            self.summary.hard_links.extend([target.joined(), path.joined()]);
        }
        self.cache_parent(path, parent);
        Ok(())
    }

    fn fifo(
        &mut self,
        entry: &Entry,
        path: &EntryPath<'_>,
        name: &[u8],
        owner: Owner,
    ) -> Result<(), LayerError> {
        let parent = self.open_parent(path)?;
        self.create_or_replace(&parent, name, path, |parent, name| {
            mknodat(parent, name, FileType::Fifo, Mode::RUSR, makedev(0, 0))
        })?;
        chownat(&parent, name, Some(owner.uid), Some(owner.gid), AtFlags::SYMLINK_NOFOLLOW)?;
        chmodat(&parent, name, mode(entry), AtFlags::empty())?;
        self.set_xattrs_at(&parent, name, entry, path)?;
        utimensat(&parent, name, &times(entry), AtFlags::SYMLINK_NOFOLLOW)?;
        self.cache_parent(path, parent);
        Ok(())
    }

    /// Creates a whiteout. An entry with the same name in this layer is kept, regardless of order.
    fn whiteout(&mut self, path: &EntryPath<'_>, name: &[u8]) -> Result<(), LayerError> {
        let parent = self.open_parent(path)?;
        match mknodat(&parent, name, FileType::CharacterDevice, Mode::empty(), makedev(0, 0)) {
            Err(Errno::EXIST) if kind_at(&parent, name)? == FileType::Directory => {
                set_opaque(&parent, name)?;
                // The directory is new, so it does not inherit the deleted one's attributes.
                self.summary.unlisted.remove(&path.sibling(name));
            }
            Ok(()) | Err(Errno::EXIST) => {}
            Err(error) => return Err(error.into()),
        }
        self.cache_parent(path, parent);
        Ok(())
    }

    fn set_opaque(&mut self, path: &EntryPath<'_>) -> Result<(), LayerError> {
        let dir = self.open_parent(path)?;
        set_opaque(&dir, b".")?;
        self.cache_parent(path, dir);
        Ok(())
    }

    /// Creates `name`, replacing any earlier entry with the same name.
    fn create_or_replace<T>(
        &mut self,
        parent: &OwnedFd,
        name: &[u8],
        path: &EntryPath<'_>,
        mut create: impl FnMut(&OwnedFd, &[u8]) -> rustix::io::Result<T>,
    ) -> Result<T, LayerError> {
        match create(parent, name) {
            Err(Errno::EXIST) => {}
            result => return result.map_err(LayerError::from),
        }
        match kind_at(parent, name)? {
            FileType::Directory => self.remove_dir(parent, name, path)?,
            _ => unlinkat(parent, name, AtFlags::empty())?,
        }
        Ok(create(parent, name)?)
    }

    /// Removes a directory with its contents. `remove_dir_all` follows no symlinks.
    fn remove_dir(&mut self, parent: &OwnedFd, name: &[u8], path: &EntryPath<'_>) -> io::Result<()> {
        fs::remove_dir_all(OsStr::from_bytes(&proc_fd_path(parent, name)))?;
        let (dir, unlisted) = (path.joined(), &mut self.summary.unlisted);
        // `0` is the byte after `/`.
        let below = [dir.as_slice(), b"/"].concat()..[dir.as_slice(), b"0"].concat();
        let removed: Vec<Vec<u8>> = unlisted.range(below).cloned().chain([dir]).collect();
        for path in &removed {
            unlisted.remove(path);
        }
        Ok(())
    }

    /// Opens the parent directory of `path`, creating any ancestors that the layer does not list.
    fn open_parent(&mut self, path: &EntryPath<'_>) -> Result<OwnedFd, LayerError> {
        let parent_path = path.parent();
        if let Some((cached_path, parent)) = self.parent.take()
            && cached_path == parent_path
        {
            return Ok(parent);
        }
        if let Some(parent) = open_beneath(self.root, &parent_path, path)? {
            return Ok(parent);
        }
        for end in path.parent_ends() {
            let dir = &parent_path[..end];
            let split = dir.iter().rposition(|byte| *byte == b'/');
            let (above, name) = split.map_or((&b"."[..], dir), |at| (&dir[..at], &dir[at + 1..]));
            let above = open_beneath(self.root, above, path)?
                .ok_or_else(|| path.error("lies in a directory that vanished"))?;
            match mkdirat(&above, name, Mode::RWXU) {
                Ok(()) => {
                    // This mode applies unless a lower layer has the directory.
                    chmodat(&above, name, Mode::from_raw_mode(unlisted::MODE), AtFlags::empty())?;
                    self.count_path(dir.len())?;
                    self.summary.unlisted.insert(dir.to_vec());
                    self.summary.entries += 1;
                    self.allocate(4096)?;
                    if self.summary.entries > self.limits.entries {
                        return Err(LayerError::Bad(format!(
                            "it has more than {} entries",
                            self.limits.entries
                        )));
                    }
                }
                Err(Errno::EXIST) => match kind_at(&above, name)? {
                    FileType::Directory => {}
                    FileType::CharacterDevice => replace_whiteout(&above, name)?,
                    _ => return Err(path.error("leads through something that is not a directory")),
                },
                Err(error) => return Err(error.into()),
            }
        }
        open_beneath(self.root, &parent_path, path)?
            .ok_or_else(|| path.error("lies in something that was deleted"))
    }

    fn cache_parent(&mut self, path: &EntryPath<'_>, parent: OwnedFd) {
        self.parent = Some((path.parent(), parent));
    }

    /// Sets the owner, mode and xattrs. The owner comes first, because chown clears setuid bits and
    /// capabilities.
    fn set_attributes(
        &self,
        file: BorrowedFd<'_>,
        entry: &Entry,
        owner: Owner,
        path: &EntryPath<'_>,
    ) -> Result<(), LayerError> {
        fchown(file, Some(owner.uid), Some(owner.gid))?;
        fchmod(file, mode(entry))?;
        for (name, value) in allowed_xattrs(entry) {
            fsetxattr(file, name, value, XattrFlags::empty())
                .map_err(|error| path.error(&format!("has an attribute that cannot be set: {error}")))?;
        }
        Ok(())
    }

    fn set_xattrs_at(
        &self,
        parent: &OwnedFd,
        name: &[u8],
        entry: &Entry,
        path: &EntryPath<'_>,
    ) -> Result<(), LayerError> {
        for (key, value) in allowed_xattrs(entry) {
            lsetxattr(proc_fd_path(parent, name), key, value, XattrFlags::empty())
                .map_err(|error| path.error(&format!("has an attribute that cannot be set: {error}")))?;
        }
        Ok(())
    }

    fn remember_dir(&mut self, path: &EntryPath<'_>, entry: &Entry) -> Result<(), LayerError> {
        let path = path.joined();
        self.count_path(path.len())?;
        self.dirs.push((path, times(entry)));
        Ok(())
    }

    fn count_path(&mut self, bytes: usize) -> Result<(), LayerError> {
        self.dir_path_bytes += bytes;
        match self.dir_path_bytes > DIR_PATH_BYTES_MAX {
            true => Err(LayerError::Bad("the paths of its directories are too long together".to_owned())),
            false => Ok(()),
        }
    }

    fn set_dir_times(&mut self) -> Result<(), LayerError> {
        for (path, times) in &self.dirs {
            // A later entry may have replaced the directory.
            match openat2(
                self.root,
                path.as_slice(),
                OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC,
                Mode::empty(),
                BENEATH,
            ) {
                Ok(dir) => futimens(&dir, times)?,
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

pub(super) const BENEATH: ResolveFlags = ResolveFlags::BENEATH
    .union(ResolveFlags::NO_SYMLINKS)
    .union(ResolveFlags::NO_MAGICLINKS)
    .union(ResolveFlags::NO_XDEV);

/// Opens `dir`, or returns `None` if it is missing or not a directory.
fn open_beneath(
    root: BorrowedFd<'_>,
    dir: &[u8],
    entry_path: &EntryPath<'_>,
) -> Result<Option<OwnedFd>, LayerError> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    match openat2(root, dir, flags, Mode::empty(), BENEATH) {
        Ok(fd) => Ok(Some(fd)),
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        Err(Errno::LOOP) => Err(entry_path.error("leads through a symbolic link that cannot be resolved")),
        Err(error) => Err(error.into()),
    }
}

#[derive(Clone, Copy)]
struct Owner {
    uid: Uid,
    gid: Gid,
}

/// Returns the entry's owner, with IDs that do not exist in a sandbox replaced by [`OVERFLOW_ID`].
fn owner(entry: &Entry) -> Owner {
    let id = |id: u64| u32::try_from(id).ok().filter(|id| *id <= ID_MAX).unwrap_or(OVERFLOW_ID);
    Owner { uid: Uid::from_raw(id(entry.uid)), gid: Gid::from_raw(id(entry.gid)) }
}

/// Returns the entry's mode, without set-ID bits that would grant a replaced ID.
fn mode(entry: &Entry) -> Mode {
    let mut mode = Mode::from_raw_mode(entry.mode & 0o7777);
    for (id, bit) in [(entry.uid, Mode::SUID), (entry.gid, Mode::SGID)] {
        if id > ID_MAX.into() {
            mode.remove(bit);
        }
    }
    mode
}

fn times(entry: &Entry) -> Timestamps {
    let time = Timespec { tv_sec: entry.mtime_s, tv_nsec: entry.mtime_ns.into() };
    Timestamps { last_access: time, last_modification: time }
}

/// Returns only the xattrs that a sandbox could set itself on this kind of file. `trusted.*` attributes could forge
/// overlayfs metadata, and security module labels are meaningless on another host.
fn allowed_xattrs(entry: &Entry) -> impl Iterator<Item = (&[u8], &[u8])> {
    let xattrs = entry.xattrs.iter().map(|(name, value)| (name.as_slice(), value.as_slice()));
    xattrs.filter(|(name, _)| match *name {
        b"security.capability" => true,
        b"system.posix_acl_access" => entry.kind != Kind::Symlink,
        b"system.posix_acl_default" => entry.kind == Kind::Dir,
        _ => name.starts_with(b"user.") && matches!(entry.kind, Kind::File | Kind::Dir),
    })
}

/// Replaces a whiteout with an opaque directory, so that lower layers stay hidden.
fn replace_whiteout(parent: &OwnedFd, name: &[u8]) -> Result<(), LayerError> {
    unlinkat(parent, name, AtFlags::empty())?;
    mkdirat(parent, name, Mode::RWXU)?;
    chmodat(parent, name, Mode::from_raw_mode(unlisted::MODE), AtFlags::empty())?;
    set_opaque(parent, name)
}

fn set_opaque(parent: &OwnedFd, name: &[u8]) -> Result<(), LayerError> {
    Ok(lsetxattr(proc_fd_path(parent, name), OPAQUE_XATTR, b"y", XattrFlags::empty())?)
}

fn kind_at(parent: &OwnedFd, name: &[u8]) -> rustix::io::Result<FileType> {
    let stat = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
    Ok(FileType::from_raw_mode(stat.st_mode))
}

/// Returns a path for system calls that have no `*at` variant. Whether a symlink at `name` is followed
/// depends on the call.
pub fn proc_fd_path(dir: &impl AsRawFd, name: &[u8]) -> Vec<u8> {
    [format!("/proc/self/fd/{}/", dir.as_raw_fd()).as_bytes(), name].concat()
}
