//! An in-memory file system model that tracks both the visible and the synced state. Performs no I/O.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use fuser::{Errno, FileAttr, FileType, INodeNo};

pub(crate) const PAGE_BYTES: usize = 4096;
/// 4 GiB.
pub(crate) const PAGES: u64 = 1 << 20;

#[derive(Clone)]
pub(crate) struct Files {
    /// Unlinked inodes are kept, because they may be open or be relinked by a power loss.
    inodes: BTreeMap<u64, Inode>,
    /// The next inode number. Numbers are never reused, because the kernel may have cached them.
    next_inode: u64,
    /// Pages reserved to simulate a full disk.
    reserved_pages: u64,
}

#[derive(Clone)]
struct Inode {
    kind: Kind,
    links: u32,
    owner: Owner,
    mtime: SystemTime,
}

#[derive(Clone)]
pub(crate) enum Kind {
    File(FileData),
    Dir(DirEntries),
    Symlink(PathBuf),
    Socket,
}

#[derive(Clone, Copy)]
pub(crate) struct Owner {
    pub uid: u32,
    pub gid: u32,
    pub mode: u32,
}

/// The attribute changes of a `setattr` call.
#[derive(Default)]
pub(crate) struct AttrChanges {
    pub uid: Option<u32>,
    pub gid: Option<u32>,
    pub mode: Option<u32>,
    pub length: Option<u64>,
    pub mtime: Option<SystemTime>,
}

#[derive(Clone, Default)]
pub(crate) struct DirEntries {
    visible: BTreeMap<OsString, u64>,
    synced: BTreeMap<OsString, u64>,
}

type Page = Box<[u8; PAGE_BYTES]>;

#[derive(Clone, Default)]
pub(crate) struct FileData {
    pages: BTreeMap<u64, Page>,
    length: u64,
    /// The synced contents of each dirty page.
    undo_pages: BTreeMap<u64, Option<Page>>,
    synced_length: u64,
}

impl Default for Files {
    fn default() -> Files {
        let owner = Owner { uid: 0, gid: 0, mode: 0o755 };
        let root =
            Inode { kind: Kind::Dir(DirEntries::default()), links: 1, owner, mtime: SystemTime::now() };
        Files {
            inodes: BTreeMap::from([(INodeNo::ROOT.0, root)]),
            next_inode: INodeNo::ROOT.0 + 1,
            reserved_pages: 0,
        }
    }
}

impl Files {
    pub(crate) fn lose_power(&mut self) {
        for node in self.inodes.values_mut() {
            node.links = 0;
            match &mut node.kind {
                Kind::File(bytes) => bytes.lose_power(),
                Kind::Dir(names) => names.visible.clone_from(&names.synced),
                Kind::Symlink(_) | Kind::Socket => {}
            }
        }
        let named: Vec<u64> = self.inodes.values().flat_map(Inode::names).copied().collect();
        for number in named.into_iter().chain([INodeNo::ROOT.0]) {
            self.inodes.get_mut(&number).expect("nodes are never removed").links += 1;
        }
    }

    /// Simulates a power loss during writeback. Directory entries, lengths and every other dirty page survive.
    pub(crate) fn tear(&mut self) {
        for node in self.inodes.values_mut() {
            match &mut node.kind {
                Kind::File(bytes) => bytes.write_back_partially(),
                Kind::Dir(names) => names.synced.clone_from(&names.visible),
                Kind::Symlink(_) | Kind::Socket => {}
            }
        }
        self.lose_power();
    }

    pub(crate) fn fill(&mut self) {
        self.reserved_pages += self.free_pages();
    }

    pub(crate) fn free_space(&mut self) {
        self.reserved_pages = 0;
    }

    /// Returns the number of free pages.
    pub(crate) fn free_pages(&self) -> u64 {
        let used = |node: &Inode| match &node.kind {
            Kind::File(bytes) if node.links > 0 => bytes.pages.len() as u64,
            _ => 0,
        };
        PAGES.saturating_sub(self.reserved_pages + self.inodes.values().map(used).sum::<u64>())
    }

    pub(crate) fn lookup(&self, dir: INodeNo, name: &OsStr) -> Result<FileAttr, Errno> {
        let number = self.names(dir)?.visible.get(name).ok_or(Errno::ENOENT)?;
        self.attributes(INodeNo(*number))
    }

    pub(crate) fn create(
        &mut self,
        dir: INodeNo,
        name: &OsStr,
        kind: Kind,
        owner: Owner,
    ) -> Result<FileAttr, Errno> {
        let number = self.next_inode;
        self.inodes.insert(number, Inode { kind, links: 0, owner, mtime: SystemTime::now() });
        self.next_inode += 1;
        self.link(INodeNo(number), dir, name)
    }

    pub(crate) fn link(&mut self, node: INodeNo, dir: INodeNo, name: &OsStr) -> Result<FileAttr, Errno> {
        let names = self.names_mut(dir)?;
        if names.visible.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        names.visible.insert(name.to_owned(), node.0);
        self.node_mut(node)?.links += 1;
        self.attributes(node)
    }

    pub(crate) fn unlink(&mut self, dir: INodeNo, name: &OsStr) -> Result<(), Errno> {
        let number = INodeNo(*self.names(dir)?.visible.get(name).ok_or(Errno::ENOENT)?);
        if self.names(number).is_ok_and(|names| !names.visible.is_empty()) {
            return Err(Errno::ENOTEMPTY);
        }
        self.names_mut(dir)?.visible.remove(name);
        self.node_mut(number)?.links -= 1;
        Ok(())
    }

    pub(crate) fn rename(&mut self, from: (INodeNo, &OsStr), to: (INodeNo, &OsStr)) -> Result<(), Errno> {
        let number = *self.names(from.0)?.visible.get(from.1).ok_or(Errno::ENOENT)?;
        match self.names(to.0)?.visible.get(to.1) {
            Some(replaced) if *replaced == number => return Ok(()),
            Some(_) => self.unlink(to.0, to.1)?,
            None => {}
        }
        self.names_mut(from.0)?.visible.remove(from.1);
        self.names_mut(to.0)?.visible.insert(to.1.to_owned(), number);
        Ok(())
    }

    /// Lists a directory in inode order, which is stable when entries are removed.
    pub(crate) fn list(&self, dir: INodeNo) -> Result<Vec<(FileAttr, OsString)>, Errno> {
        let mut entries = Vec::new();
        for (name, number) in &self.names(dir)?.visible {
            entries.push((self.attributes(INodeNo(*number))?, name.clone()));
        }
        entries.sort_by_key(|(attributes, _)| attributes.ino.0);
        Ok(entries)
    }

    pub(crate) fn target(&self, link: INodeNo) -> Result<&Path, Errno> {
        match &self.node(link)?.kind {
            Kind::Symlink(target) => Ok(target),
            _ => Err(Errno::EINVAL),
        }
    }

    pub(crate) fn read(&self, file: INodeNo, offset: u64, length: usize) -> Result<Vec<u8>, Errno> {
        match &self.node(file)?.kind {
            Kind::File(bytes) => Ok(bytes.read(offset, length)),
            _ => Err(Errno::EISDIR),
        }
    }

    pub(crate) fn write(&mut self, file: INodeNo, offset: u64, data: &[u8]) -> Result<(), Errno> {
        let free = if self.reserved_pages > 0 { self.free_pages() } else { PAGES };
        let node = self.node_mut(file)?;
        let Kind::File(bytes) = &mut node.kind else { return Err(Errno::EISDIR) };
        if bytes.pages_needed(offset, data.len()) > free {
            return Err(Errno::ENOSPC);
        }
        bytes.write(offset, data);
        node.mtime = SystemTime::now();
        Ok(())
    }

    pub(crate) fn set_attributes(&mut self, node: INodeNo, changes: AttrChanges) -> Result<FileAttr, Errno> {
        let found = self.node_mut(node)?;
        let Owner { uid, gid, mode } = found.owner;
        found.owner = Owner {
            uid: changes.uid.unwrap_or(uid),
            gid: changes.gid.unwrap_or(gid),
            mode: changes.mode.unwrap_or(mode),
        };
        if let (Some(length), Kind::File(bytes)) = (changes.length, &mut found.kind) {
            bytes.resize(length);
            found.mtime = SystemTime::now();
        }
        found.mtime = changes.mtime.unwrap_or(found.mtime);
        self.attributes(node)
    }

    pub(crate) fn sync(&mut self, node: INodeNo) -> Result<(), Errno> {
        match &mut self.node_mut(node)?.kind {
            Kind::File(bytes) => bytes.sync(),
            Kind::Dir(names) => names.synced.clone_from(&names.visible),
            Kind::Symlink(_) | Kind::Socket => {}
        }
        Ok(())
    }

    pub(crate) fn attributes(&self, number: INodeNo) -> Result<FileAttr, Errno> {
        let Inode { kind, links, owner, mtime } = self.node(number)?;
        let (file_type, size, pages) = match kind {
            Kind::File(bytes) => (FileType::RegularFile, bytes.length, bytes.pages.len() as u64),
            Kind::Dir(_) => (FileType::Directory, 0, 0),
            Kind::Symlink(target) => (FileType::Symlink, target.as_os_str().len() as u64, 0),
            Kind::Socket => (FileType::Socket, 0, 0),
        };
        Ok(FileAttr {
            ino: number,
            size,
            blocks: pages * (PAGE_BYTES as u64 / 512),
            atime: *mtime,
            mtime: *mtime,
            ctime: *mtime,
            crtime: *mtime,
            kind: file_type,
            perm: (owner.mode & 0o7777) as u16,
            nlink: *links,
            uid: owner.uid,
            gid: owner.gid,
            rdev: 0,
            blksize: PAGE_BYTES as u32,
            flags: 0,
        })
    }

    fn node(&self, number: INodeNo) -> Result<&Inode, Errno> {
        self.inodes.get(&number.0).ok_or(Errno::ENOENT)
    }

    fn node_mut(&mut self, number: INodeNo) -> Result<&mut Inode, Errno> {
        self.inodes.get_mut(&number.0).ok_or(Errno::ENOENT)
    }

    fn names(&self, dir: INodeNo) -> Result<&DirEntries, Errno> {
        match &self.node(dir)?.kind {
            Kind::Dir(names) => Ok(names),
            _ => Err(Errno::ENOTDIR),
        }
    }

    fn names_mut(&mut self, dir: INodeNo) -> Result<&mut DirEntries, Errno> {
        match &mut self.node_mut(dir)?.kind {
            Kind::Dir(names) => Ok(names),
            _ => Err(Errno::ENOTDIR),
        }
    }
}

impl Inode {
    fn names(&self) -> impl Iterator<Item = &u64> {
        let names = if let Kind::Dir(names) = &self.kind { Some(&names.visible) } else { None };
        names.into_iter().flat_map(BTreeMap::values)
    }
}

impl FileData {
    fn read(&self, offset: u64, length: usize) -> Vec<u8> {
        let end = self.length.min(offset + length as u64);
        let mut read = Vec::with_capacity(length);
        for (number, range) in page_ranges(offset, end) {
            match self.pages.get(&number) {
                Some(page) => read.extend_from_slice(&page[range]),
                None => read.resize(read.len() + range.len(), 0),
            }
        }
        read
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        let end = offset + data.len() as u64;
        let mut rest = data;
        for (number, range) in page_ranges(offset, end) {
            let (chunk, tail) = rest.split_at(range.len());
            self.page_mut(number)[range].copy_from_slice(chunk);
            rest = tail;
        }
        self.length = self.length.max(end);
    }

    fn pages_needed(&self, offset: u64, length: usize) -> u64 {
        let missing = page_ranges(offset, offset + length as u64)
            .filter(|(number, _)| !self.pages.contains_key(number));
        missing.count() as u64
    }

    fn resize(&mut self, length: u64) {
        for (number, range) in page_ranges(length, self.length) {
            if range.start > 0 {
                if self.pages.contains_key(&number) {
                    self.page_mut(number)[range].fill(0);
                }
            } else if let Some(old) = self.pages.remove(&number) {
                self.undo_pages.entry(number).or_insert(Some(old));
            }
        }
        self.length = length;
    }

    /// Returns a page for writing, saving its synced contents first.
    fn page_mut(&mut self, number: u64) -> &mut Page {
        let page = self.pages.get(&number);
        self.undo_pages.entry(number).or_insert_with(|| page.cloned());
        self.pages.entry(number).or_insert_with(|| Box::new([0; PAGE_BYTES]))
    }

    fn sync(&mut self) {
        self.undo_pages.clear();
        self.synced_length = self.length;
    }

    fn write_back_partially(&mut self) {
        self.undo_pages = std::mem::take(&mut self.undo_pages).into_iter().step_by(2).collect();
        self.synced_length = self.length;
    }

    fn lose_power(&mut self) {
        for (number, old) in std::mem::take(&mut self.undo_pages) {
            match old {
                Some(old) => self.pages.insert(number, old),
                None => self.pages.remove(&number),
            };
        }
        self.length = self.synced_length;
    }
}

/// Splits a byte range into page numbers and ranges within each page.
fn page_ranges(from: u64, to: u64) -> impl Iterator<Item = (u64, std::ops::Range<usize>)> {
    let size = PAGE_BYTES as u64;
    let last = if from < to { to.div_ceil(size) } else { from / size };
    (from / size..last).map(move |number| {
        let begin = number * size;
        (number, (from.max(begin) - begin) as usize..(to.min(begin + size) - begin) as usize)
    })
}
