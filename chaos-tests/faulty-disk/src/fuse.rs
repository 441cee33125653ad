//! Serves the file system through FUSE, with kernel metadata caching disabled.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use fuser::{
    BsdFileFlags, Errno, FileAttr, FileHandle, Filesystem, FopenFlags, Generation, INodeNo, LockOwner,
    OpenFlags, RenameFlags, ReplyAttr, ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry,
    ReplyStatfs, ReplyWrite, Request, TimeOrNow, WriteFlags,
};
use parking_lot::{Mutex, MutexGuard};

use crate::files::{AttrChanges, Files, Kind, Owner, PAGE_BYTES, PAGES};

const NO_CACHE: Duration = Duration::ZERO;
const NAME_BYTES_MAX: u32 = 255;
const FILE_TYPE_MASK: u32 = 0o170_000;
const SOCKET: u32 = 0o140_000;
const REGULAR: u32 = 0o100_000;

#[derive(Clone)]
pub(crate) struct FuseServer(Arc<Disk>);

struct Disk {
    files: Mutex<Files>,
    sync_latency: Mutex<Duration>,
    /// The state before each sync, while recording.
    crash_points: Mutex<Option<Vec<Files>>>,
}

impl FuseServer {
    pub(crate) fn new(files: Files) -> FuseServer {
        FuseServer(Arc::new(Disk {
            files: Mutex::new(files),
            sync_latency: Mutex::default(),
            crash_points: Mutex::default(),
        }))
    }

    pub(crate) fn files(&self) -> MutexGuard<'_, Files> {
        self.0.files.lock()
    }

    pub(crate) fn crash_points(&self) -> MutexGuard<'_, Option<Vec<Files>>> {
        self.0.crash_points.lock()
    }

    pub(crate) fn set_sync_latency(&self, time: Duration) {
        *self.0.sync_latency.lock() = time;
    }

    fn sync(&self, node: INodeNo) -> Result<(), Errno> {
        let time = *self.0.sync_latency.lock();
        std::thread::sleep(time);
        let mut files = self.files();
        if let Some(crash_points) = &mut *self.crash_points() {
            crash_points.push(files.clone());
        }
        files.sync(node)
    }
}

fn owner(request: &Request, mode: u32) -> Owner {
    Owner { uid: request.uid(), gid: request.gid(), mode }
}

fn reply_empty(result: Result<(), Errno>, reply: ReplyEmpty) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn reply_entry(result: Result<FileAttr, Errno>, reply: ReplyEntry) {
    match result {
        Ok(attributes) => reply.entry(&NO_CACHE, &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn reply_attr(result: Result<FileAttr, Errno>, reply: ReplyAttr) {
    match result {
        Ok(attributes) => reply.attr(&NO_CACHE, &attributes),
        Err(error) => reply.error(error),
    }
}

impl Filesystem for FuseServer {
    fn lookup(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply_entry(self.files().lookup(dir, name), reply);
    }

    fn getattr(&self, _: &Request, node: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply_attr(self.files().attributes(node), reply);
    }

    fn setattr(
        &self,
        _: &Request,
        node: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        length: Option<u64>,
        _: Option<TimeOrNow>,
        mtime: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let mtime = mtime.map(|time| match time {
            TimeOrNow::SpecificTime(time) => time,
            TimeOrNow::Now => SystemTime::now(),
        });
        reply_attr(self.files().set_attributes(node, AttrChanges { uid, gid, mode, length, mtime }), reply);
    }

    fn readlink(&self, _: &Request, link: INodeNo, reply: ReplyData) {
        match self.files().target(link) {
            Ok(target) => reply.data(target.as_os_str().as_bytes()),
            Err(error) => reply.error(error),
        }
    }

    fn mknod(
        &self,
        request: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: u32,
        reply: ReplyEntry,
    ) {
        let kind = match mode & FILE_TYPE_MASK {
            SOCKET => Kind::Socket,
            REGULAR => Kind::File(Default::default()),
            _ => return reply.error(Errno::EPERM),
        };
        reply_entry(self.files().create(dir, name, kind, owner(request, mode)), reply);
    }

    fn mkdir(&self, request: &Request, dir: INodeNo, name: &OsStr, mode: u32, _: u32, reply: ReplyEntry) {
        reply_entry(
            self.files().create(dir, name, Kind::Dir(Default::default()), owner(request, mode)),
            reply,
        );
    }

    fn symlink(&self, request: &Request, dir: INodeNo, name: &OsStr, target: &Path, reply: ReplyEntry) {
        reply_entry(
            self.files().create(dir, name, Kind::Symlink(target.to_owned()), owner(request, 0o777)),
            reply,
        );
    }

    fn create(
        &self,
        request: &Request,
        dir: INodeNo,
        name: &OsStr,
        mode: u32,
        _: u32,
        _: i32,
        reply: ReplyCreate,
    ) {
        match self.files().create(dir, name, Kind::File(Default::default()), owner(request, mode)) {
            Ok(created) => {
                reply.created(&NO_CACHE, &created, Generation(0), FileHandle(0), FopenFlags::empty())
            }
            Err(error) => reply.error(error),
        }
    }

    fn link(&self, _: &Request, node: INodeNo, dir: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply_entry(self.files().link(node, dir, name), reply);
    }

    fn unlink(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.files().unlink(dir, name), reply);
    }

    fn rmdir(&self, _: &Request, dir: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(self.files().unlink(dir, name), reply);
    }

    fn rename(
        &self,
        _: &Request,
        from: INodeNo,
        name: &OsStr,
        to: INodeNo,
        new_name: &OsStr,
        flags: RenameFlags,
        reply: ReplyEmpty,
    ) {
        let mut files = self.files();
        let renamed = match flags {
            RenameFlags::RENAME_NOREPLACE if files.lookup(to, new_name).is_ok() => Err(Errno::EEXIST),
            RenameFlags::RENAME_EXCHANGE | RenameFlags::RENAME_WHITEOUT => Err(Errno::EINVAL),
            _ => files.rename((from, name), (to, new_name)),
        };
        reply_empty(renamed, reply);
    }

    fn read(
        &self,
        _: &Request,
        file: INodeNo,
        _: FileHandle,
        offset: u64,
        size: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        match self.files().read(file, offset, size as usize) {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        file: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.files().write(file, offset, data) {
            Ok(()) => reply.written(data.len() as u32),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn fsync(&self, _: &Request, file: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(self.sync(file), reply);
    }

    fn fsyncdir(&self, _: &Request, dir: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(self.sync(dir), reply);
    }

    /// The offset is the inode number of the last entry listed.
    fn readdir(&self, _: &Request, dir: INodeNo, _: FileHandle, offset: u64, mut reply: ReplyDirectory) {
        let entries = match self.files().list(dir) {
            Ok(entries) => entries,
            Err(error) => return reply.error(error),
        };
        for (node, name) in entries.into_iter().filter(|(node, _)| node.ino.0 > offset) {
            if reply.add(node.ino, node.ino.0, node.kind, name) {
                break;
            }
        }
        reply.ok();
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        let (free, page) = (self.files().free_pages(), PAGE_BYTES as u32);
        reply.statfs(PAGES, free, free, PAGES, PAGES, page, NAME_BYTES_MAX, page);
    }
}
