//! The standard requests of SFTP version 3, and the table of open handles.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, FileExt, symlink};
use std::path::{Path, PathBuf};

use rustix::fs::{Dir, Mode, OFlags};
use rustix::io::Errno;

use super::attributes::{Attributes, long_name};
use super::extensions;
use super::wire::{DATA_BYTES_MAX, Fields, Kind, Response};
use crate::files::tree::rename_no_replace;
use crate::sys::accounts::Accounts;

const PROTOCOL_VERSION: u32 = 3;
pub const HANDLES_MAX: u32 = 1024;
/// Maximum number of directory entries per response.
const NAMES_MAX: usize = 128;

const INIT: u8 = 1;
const OPEN: u8 = 3;
const CLOSE: u8 = 4;
const READ: u8 = 5;
const WRITE: u8 = 6;
const LSTAT: u8 = 7;
const FSTAT: u8 = 8;
const SETSTAT: u8 = 9;
const FSETSTAT: u8 = 10;
const OPENDIR: u8 = 11;
const READDIR: u8 = 12;
const REMOVE: u8 = 13;
const MKDIR: u8 = 14;
const RMDIR: u8 = 15;
const REALPATH: u8 = 16;
const STAT: u8 = 17;
const RENAME: u8 = 18;
const READLINK: u8 = 19;
const SYMLINK: u8 = 20;
const EXTENDED: u8 = 200;

pub struct Server {
    pub accounts: Accounts,
    handles: HashMap<Vec<u8>, Handle>,
    last_handle: u64,
}

enum Handle {
    File(OpenFile),
    Dir { path: PathBuf, entries: Dir },
}

pub struct OpenFile {
    pub file: File,
    appends: bool,
}

impl OpenFile {
    /// Returns fewer than `length` bytes only at the end of the file, or if they would not fit in a packet.
    pub fn read(&self, offset: u64, length: u64) -> io::Result<Vec<u8>> {
        let mut data = vec![0; length.min(DATA_BYTES_MAX.into()) as usize];
        let mut filled = 0;
        while filled < data.len() {
            match self.file.read_at(&mut data[filled..], offset + filled as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        data.truncate(filled);
        Ok(data)
    }

    pub fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        if self.appends { (&self.file).write_all(data) } else { self.file.write_all_at(data, offset) }
    }
}

impl Server {
    pub fn new(accounts: Accounts) -> Server {
        Server { accounts, handles: HashMap::new(), last_handle: 0 }
    }

    /// Fails only if the packet is too short to have an ID.
    pub fn respond(&mut self, packet: &[u8]) -> io::Result<Vec<u8>> {
        let mut fields = Fields(packet);
        let ([kind], id) = (fields.array()?, fields.u32()?);
        if kind == INIT {
            // These two packets have a version in place of the ID.
            return Ok(extensions::announce().finish(PROTOCOL_VERSION));
        }
        Ok(self.perform(kind, &mut fields).unwrap_or_else(|error| Response::error(&error)).finish(id))
    }

    fn perform(&mut self, kind: u8, fields: &mut Fields<'_>) -> io::Result<Response> {
        let describe = |metadata| Response::new(Kind::Attributes).attributes(&metadata);
        match kind {
            OPEN => return self.insert(open(fields)?),
            OPENDIR => return self.insert(open_dir(fields.path()?)?),
            READ => return self.read(fields),
            READDIR => return self.read_dir(fields.string()?),
            STAT => return fs::metadata(fields.path()?).map(describe),
            LSTAT => return fs::symlink_metadata(fields.path()?).map(describe),
            FSTAT => return self.file(fields)?.file.metadata().map(describe),
            REALPATH => return Ok(Response::path(&real_path(fields.path()?)?)),
            READLINK => return Ok(Response::path(&fs::read_link(fields.path()?)?)),
            EXTENDED => return extensions::perform(self, fields),
            CLOSE => drop(self.handles.remove(fields.string()?).ok_or_else(invalid_handle)?),
            WRITE => self.file(fields)?.write(fields.u64()?, fields.string()?)?,
            SETSTAT => {
                let path = fields.path()?;
                Attributes::parse(fields)?.set_on_path(path)?;
            }
            FSETSTAT => {
                let open = self.file(fields)?;
                Attributes::parse(fields)?.set_on_file(&open.file)?;
            }
            MKDIR => {
                let path = fields.path()?;
                fs::DirBuilder::new().mode(Attributes::parse(fields)?.mode.unwrap_or(0o777)).create(path)?;
            }
            REMOVE => fs::remove_file(fields.path()?)?,
            RMDIR => fs::remove_dir(fields.path()?)?,
            RENAME => rename_no_replace(fields.path()?, fields.path()?)?,
            // All clients follow OpenSSH's reversed argument order, in which the target comes first.
            SYMLINK => symlink(fields.path()?, fields.path()?)?,
            _ => return Err(Errno::NOSYS.into()),
        }
        Ok(Response::ok())
    }

    fn insert(&mut self, handle: Handle) -> io::Result<Response> {
        if self.handles.len() >= HANDLES_MAX as usize {
            return Err(Errno::MFILE.into());
        }
        self.last_handle += 1;
        let name = self.last_handle.to_string();
        self.handles.insert(name.clone().into(), handle);
        Ok(Response::new(Kind::Handle).string(name))
    }

    /// Returns the file whose handle is the next field.
    pub fn file(&self, fields: &mut Fields<'_>) -> io::Result<&OpenFile> {
        match self.handles.get(fields.string()?) {
            Some(Handle::File(file)) => Ok(file),
            _ => Err(invalid_handle()),
        }
    }

    fn read(&self, fields: &mut Fields<'_>) -> io::Result<Response> {
        let (file, offset, length) = (self.file(fields)?, fields.u64()?, fields.u32()?);
        let data = file.read(offset, length.into())?;
        Ok(if data.is_empty() && length > 0 {
            Response::eof()
        } else {
            Response::new(Kind::Data).string(data)
        })
    }

    fn read_dir(&mut self, handle: &[u8]) -> io::Result<Response> {
        let Some(Handle::Dir { path, entries }) = self.handles.get_mut(handle) else {
            return Err(invalid_handle());
        };
        let mut batch = Vec::new();
        while batch.len() < NAMES_MAX
            && let Some(entry) = entries.next()
        {
            let name = entry?.file_name().to_bytes().to_vec();
            // Skip files that were deleted in the meantime.
            if let Ok(metadata) = fs::symlink_metadata(path.join(OsStr::from_bytes(&name))) {
                batch.push((name, metadata));
            }
        }
        if batch.is_empty() {
            return Ok(Response::eof());
        }
        let list = Response::new(Kind::Name).u32(batch.len() as u32);
        Ok(batch.iter().fold(list, |list, (name, metadata)| {
            list.string(name).string(long_name(name, metadata, &self.accounts)).attributes(metadata)
        }))
    }
}

fn open(fields: &mut Fields<'_>) -> io::Result<Handle> {
    let (path, requested) = (fields.path()?, fields.u32()?);
    let mut flags = match requested & 3 {
        3 => OFlags::RDWR,
        2 => OFlags::WRONLY,
        _ => OFlags::RDONLY,
    };
    for (bit, flag) in [(4, OFlags::APPEND), (8, OFlags::CREATE), (16, OFlags::TRUNC), (32, OFlags::EXCL)] {
        flags.set(flag, requested & bit != 0);
    }
    let mode = Mode::from_raw_mode(Attributes::parse(fields)?.mode.unwrap_or(0o666));
    let file = rustix::fs::open(path, flags, mode)?.into();
    Ok(Handle::File(OpenFile { file, appends: flags.contains(OFlags::APPEND) }))
}

fn open_dir(path: &Path) -> io::Result<Handle> {
    let entries = Dir::new(rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty())?)?;
    Ok(Handle::Dir { path: path.to_owned(), entries })
}

/// Also resolves a path that does not exist yet, provided that its parent does.
pub fn real_path(path: &Path) -> io::Result<PathBuf> {
    let path = Path::new(".").join(path);
    match (fs::canonicalize(&path), path.parent(), path.file_name()) {
        (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
            Ok(fs::canonicalize(parent)?.join(name))
        }
        (real, _, _) => real,
    }
}

fn invalid_handle() -> io::Error {
    io::Error::other("invalid handle")
}
