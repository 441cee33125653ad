//! The gate's directories. Lookups of objects are passed on to [`super::process`].

use std::ffi::OsStr;
use std::io;
use std::sync::mpsc::SyncSender;
use std::time::{Duration, UNIX_EPOCH};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, Generation, INodeNo, InitFlags, KernelConfig,
    ReplyAttr, ReplyEntry, Request,
};

use super::{FAIL_DIR, WAIT_DIR};
use crate::layer_part::ObjectId;

/// An entry with this inode number tells the kernel to cache that the name does not exist.
const NEGATIVE: u64 = 0;
const ROOT: u64 = 1;
const WAIT: u64 = 2;
const FAIL: u64 = 3;
const FIRST_LAYER: u64 = 4;
const DIR_TTL: Duration = Duration::from_secs(24 * 3600);
/// The kernel serializes lookups of one name. Caching the result releases all waiting processes together.
const OBJECT_TTL: Duration = Duration::from_secs(1);

pub(super) struct GateFilesystem {
    /// The names of the layers' data directories.
    pub(super) keys: Vec<String>,
    pub(super) lookups: SyncSender<Lookup>,
}

/// A blocked `open` call.
pub(super) struct Lookup {
    /// An index into [`GateFilesystem::keys`].
    pub(super) layer: usize,
    pub(super) object: ObjectId,
    pub(super) thread_id: u32,
    reply: ReplyEntry,
}

impl Lookup {
    /// Lets overlayfs continue with the next data-only layer.
    pub(super) fn release(self) {
        self.reply.entry(&OBJECT_TTL, &dir(NEGATIVE), Generation(0));
    }

    /// Like [`Lookup::release`], but the kernel does not cache an error, so other threads still wait.
    pub(super) fn cancel(self) {
        self.reply.error(Errno::EIO);
    }
}

impl Filesystem for GateFilesystem {
    fn init(&mut self, _: &Request, config: &mut KernelConfig) -> io::Result<()> {
        // Otherwise one missing object would block all files of its layer.
        config
            .add_capabilities(InitFlags::FUSE_PARALLEL_DIROPS)
            .map_err(|_| io::ErrorKind::Unsupported.into())
    }

    fn lookup(&self, request: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let inode = match (parent.0, name.to_str().unwrap_or_default()) {
            (ROOT, WAIT_DIR) => WAIT,
            (ROOT, FAIL_DIR) => FAIL,
            (WAIT, name) => {
                self.keys.iter().position(|key| key == name).map_or(NEGATIVE, |at| FIRST_LAYER + at as u64)
            }
            (FIRST_LAYER.., name) => {
                let Ok(object) = u32::from_str_radix(name, 16).map(ObjectId) else {
                    return reply.error(Errno::EIO);
                };
                let layer = (parent.0 - FIRST_LAYER) as usize;
                // Fails only while the process exits.
                let _ = self.lookups.send(Lookup { layer, object, thread_id: request.pid(), reply });
                return;
            }
            _ => return reply.error(Errno::EIO),
        };
        reply.entry(&DIR_TTL, &dir(inode), Generation(0));
    }

    fn getattr(&self, _: &Request, inode: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        reply.attr(&DIR_TTL, &dir(inode.0));
    }
}

fn dir(inode: u64) -> FileAttr {
    FileAttr {
        ino: INodeNo(inode),
        size: 0,
        blocks: 0,
        atime: UNIX_EPOCH,
        mtime: UNIX_EPOCH,
        ctime: UNIX_EPOCH,
        crtime: UNIX_EPOCH,
        kind: FileType::Directory,
        perm: 0o555,
        nlink: 2,
        uid: 0,
        gid: 0,
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}
