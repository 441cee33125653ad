//! An SFTP version 3 server on stdin and stdout. It runs in a separate process as the sandbox user, so it may
//! block on file I/O and can rely on the kernel's permission checks.

use std::collections::HashMap;
use std::fs::{self, File, Metadata, OpenOptions};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use russh_sftp::protocol::{
    Attrs, Data, ExtendedReply, File as NamedFile, FileAttributes, Handle, Name, OpenFlags, Packet, Status,
    StatusCode, Version,
};
use russh_sftp::server::{Config, Handler, StatusReply};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, futimens, utimensat};
use tokio::net::unix::pipe;
use tokio::sync::oneshot;

use crate::files::tree::rename_no_replace;
use crate::sys::accounts::Accounts;

/// Maximum packet size, including the header.
const PACKET_BYTES_MAX: u32 = 256 * 1024;
const DATA_BYTES_MAX: u32 = PACKET_BYTES_MAX - 1024;
const HANDLES_MAX: usize = 1024;
/// Maximum number of directory entries per response.
const NAMES_MAX: usize = 128;

const LIMITS: &str = "limits@openssh.com";
const POSIX_RENAME: &str = "posix-rename@openssh.com";
const HARDLINK: &str = "hardlink@openssh.com";
const FSYNC: &str = "fsync@openssh.com";

/// Serves requests until the client closes stdin.
pub fn serve_stdio() -> Result<()> {
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_io().build().context("start the runtime")?;
    runtime.block_on(async {
        let input =
            pipe::Receiver::from_owned_fd(duplicate_fd(std::io::stdin())?).context("use standard input")?;
        let output =
            pipe::Sender::from_owned_fd(duplicate_fd(std::io::stdout())?).context("use standard output")?;
        let (alive, dropped) = oneshot::channel();
        let server = Server {
            accounts: Accounts::read(Path::new("/etc")),
            handles: HashMap::new(),
            last_handle: 0,
            _alive: alive,
        };
        let config = Config { max_client_packet_len: PACKET_BYTES_MAX };
        russh_sftp::server::run_with_config(tokio::io::join(input, output), server, config).await;
        // The library signals the end of the stream only by dropping the server.
        let _ = dropped.await;
        Ok(())
    })
}

fn duplicate_fd(stream: impl AsFd) -> Result<OwnedFd> {
    stream.as_fd().try_clone_to_owned().context("take a standard stream")
}

struct Server {
    accounts: Accounts,
    handles: HashMap<String, OpenHandle>,
    last_handle: u64,
    _alive: oneshot::Sender<()>,
}

enum OpenHandle {
    File(File),
    Dir { path: PathBuf, entries: fs::ReadDir },
}

/// The error status sent to the client.
struct Failure(StatusCode, Option<String>);

impl From<Failure> for StatusReply {
    fn from(Failure(code, message): Failure) -> StatusReply {
        match message {
            Some(message) => code.with_message(message),
            None => code.into(),
        }
    }
}

impl From<StatusCode> for Failure {
    fn from(code: StatusCode) -> Failure {
        Failure(code, None)
    }
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Failure {
        let code = match error.kind() {
            io::ErrorKind::NotFound => StatusCode::NoSuchFile,
            io::ErrorKind::PermissionDenied => StatusCode::PermissionDenied,
            io::ErrorKind::UnexpectedEof => StatusCode::Eof,
            _ => StatusCode::Failure,
        };
        Failure(code, Some(error.to_string()))
    }
}

type Reply<T> = Result<T, Failure>;

impl Server {
    fn insert_handle(&mut self, id: u32, open: OpenHandle) -> Reply<Handle> {
        if self.handles.len() >= HANDLES_MAX {
            return Err(Failure(StatusCode::Failure, Some("too many open files".into())));
        }
        self.last_handle += 1;
        let handle = self.last_handle.to_string();
        self.handles.insert(handle.clone(), open);
        Ok(Handle { id, handle })
    }

    fn file(&self, handle: &str) -> Reply<&File> {
        match self.handles.get(handle) {
            Some(OpenHandle::File(file)) => Ok(file),
            _ => Err(Failure(StatusCode::Failure, Some("not an open file".into()))),
        }
    }

    fn dir_entry(&self, name: String, metadata: &Metadata) -> NamedFile {
        let mut attributes = attributes(metadata);
        attributes.user = Some(self.accounts.user_name(metadata.uid()));
        attributes.group = Some(self.accounts.group_name(metadata.gid()));
        NamedFile::new(name, attributes)
    }
}

impl Handler for Server {
    type Error = Failure;

    fn unimplemented(&self) -> Failure {
        StatusCode::OpUnsupported.into()
    }

    async fn init(&mut self, _: u32, _: HashMap<String, String>) -> Reply<Version> {
        let mut version = Version::new();
        for (name, revision) in [(LIMITS, "1"), (POSIX_RENAME, "1"), (HARDLINK, "1"), (FSYNC, "1")] {
            version.extensions.insert(name.into(), revision.into());
        }
        Ok(version)
    }

    async fn open(
        &mut self,
        id: u32,
        path: String,
        flags: OpenFlags,
        attrs: FileAttributes,
    ) -> Reply<Handle> {
        let mut options = OpenOptions::from(flags);
        if let Some(mode) = attrs.permissions {
            options.mode(mode & 0o7777);
        }
        let file = options.open(&path)?;
        if file.metadata()?.is_dir() {
            return Err(Failure(StatusCode::Failure, Some("is a directory".into())));
        }
        self.insert_handle(id, OpenHandle::File(file))
    }

    async fn close(&mut self, id: u32, handle: String) -> Reply<Status> {
        self.handles.remove(&handle).map(|_| ok_status(id)).ok_or_else(|| StatusCode::Failure.into())
    }

    async fn read(&mut self, id: u32, handle: String, offset: u64, length: u32) -> Reply<Data> {
        let mut data = vec![0; length.min(DATA_BYTES_MAX) as usize];
        let mut filled = 0;
        while filled < data.len() {
            match self.file(&handle)?.read_at(&mut data[filled..], offset + filled as u64)? {
                0 => break,
                read => filled += read,
            }
        }
        if filled == 0 && length > 0 {
            return Err(StatusCode::Eof.into());
        }
        data.truncate(filled);
        Ok(Data { id, data })
    }

    async fn write(&mut self, id: u32, handle: String, offset: u64, data: Vec<u8>) -> Reply<Status> {
        self.file(&handle)?.write_all_at(&data, offset)?;
        Ok(ok_status(id))
    }

    async fn lstat(&mut self, id: u32, path: String) -> Reply<Attrs> {
        Ok(Attrs { id, attrs: attributes(&fs::symlink_metadata(path)?) })
    }

    async fn stat(&mut self, id: u32, path: String) -> Reply<Attrs> {
        Ok(Attrs { id, attrs: attributes(&fs::metadata(path)?) })
    }

    async fn fstat(&mut self, id: u32, handle: String) -> Reply<Attrs> {
        Ok(Attrs { id, attrs: attributes(&self.file(&handle)?.metadata()?) })
    }

    async fn setstat(&mut self, id: u32, path: String, attrs: FileAttributes) -> Reply<Status> {
        // Resize first, because the new mode may forbid writing.
        if let Some(size) = attrs.size {
            nix::unistd::truncate(path.as_str(), size.try_into().unwrap_or(i64::MAX))
                .map_err(io::Error::from)?;
        }
        if let (Some(uid), Some(gid)) = (attrs.uid, attrs.gid) {
            std::os::unix::fs::chown(&path, Some(uid), Some(gid))?;
        }
        if let Some(mode) = attrs.permissions {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode & 0o7777))?;
        }
        // Use the path: the file may be unreadable, and opening a FIFO blocks.
        if let Some(times) = timestamps(&attrs) {
            utimensat(CWD, &path, &times, AtFlags::empty()).map_err(io::Error::from)?;
        }
        Ok(ok_status(id))
    }

    async fn fsetstat(&mut self, id: u32, handle: String, attrs: FileAttributes) -> Reply<Status> {
        let file = self.file(&handle)?;
        if let (Some(uid), Some(gid)) = (attrs.uid, attrs.gid) {
            std::os::unix::fs::fchown(file, Some(uid), Some(gid))?;
        }
        if let Some(mode) = attrs.permissions {
            file.set_permissions(fs::Permissions::from_mode(mode & 0o7777))?;
        }
        if let Some(size) = attrs.size {
            file.set_len(size)?;
        }
        if let Some(times) = timestamps(&attrs) {
            futimens(file, &times).map_err(io::Error::from)?;
        }
        Ok(ok_status(id))
    }

    async fn opendir(&mut self, id: u32, path: String) -> Reply<Handle> {
        let entries = fs::read_dir(&path)?;
        self.insert_handle(id, OpenHandle::Dir { path: path.into(), entries })
    }

    async fn readdir(&mut self, id: u32, handle: String) -> Reply<Name> {
        let Some(OpenHandle::Dir { path, entries }) = self.handles.get_mut(&handle) else {
            return Err(StatusCode::Failure.into());
        };
        let path = path.clone();
        let batch: Vec<_> = entries.by_ref().take(NAMES_MAX).collect::<io::Result<_>>()?;
        if batch.is_empty() {
            return Err(StatusCode::Eof.into());
        }
        // Skip files that were deleted in the meantime.
        let files = batch
            .iter()
            .filter_map(|entry| {
                let metadata = fs::symlink_metadata(path.join(entry.file_name())).ok()?;
                Some(self.dir_entry(entry.file_name().to_string_lossy().into_owned(), &metadata))
            })
            .collect();
        Ok(Name { id, files })
    }

    async fn remove(&mut self, id: u32, path: String) -> Reply<Status> {
        fs::remove_file(path)?;
        Ok(ok_status(id))
    }

    async fn mkdir(&mut self, id: u32, path: String, attrs: FileAttributes) -> Reply<Status> {
        fs::DirBuilder::new().mode(attrs.permissions.unwrap_or(0o777) & 0o7777).create(path)?;
        Ok(ok_status(id))
    }

    async fn rmdir(&mut self, id: u32, path: String) -> Reply<Status> {
        fs::remove_dir(path)?;
        Ok(ok_status(id))
    }

    /// Also resolves a path that does not exist yet, provided that its parent does.
    async fn realpath(&mut self, id: u32, path: String) -> Reply<Name> {
        let path = PathBuf::from(if path.is_empty() { "." } else { &path });
        let real = match (fs::canonicalize(&path), path.parent(), path.file_name()) {
            (Err(error), Some(parent), Some(name)) if error.kind() == io::ErrorKind::NotFound => {
                let parent = if parent.as_os_str().is_empty() { Path::new(".") } else { parent };
                fs::canonicalize(parent)?.join(name)
            }
            (real, _, _) => real?,
        };
        Ok(Name { id, files: vec![NamedFile::dummy(real.to_string_lossy())] })
    }

    async fn rename(&mut self, id: u32, from: String, to: String) -> Reply<Status> {
        rename_no_replace(from.as_ref(), to.as_ref())?;
        Ok(ok_status(id))
    }

    async fn readlink(&mut self, id: u32, path: String) -> Reply<Name> {
        let target = fs::read_link(path)?;
        Ok(Name { id, files: vec![NamedFile::dummy(target.to_string_lossy())] })
    }

    /// All clients follow OpenSSH's reversed argument order, in which the target comes first.
    async fn symlink(&mut self, id: u32, target: String, link: String) -> Reply<Status> {
        std::os::unix::fs::symlink(target, link)?;
        Ok(ok_status(id))
    }

    async fn extended(&mut self, id: u32, request: String, data: Vec<u8>) -> Reply<Packet> {
        let mut strings = Strings(&data);
        match request.as_str() {
            LIMITS => {
                let limits = [PACKET_BYTES_MAX, DATA_BYTES_MAX, DATA_BYTES_MAX, HANDLES_MAX as u32];
                let data = limits.iter().flat_map(|limit| u64::from(*limit).to_be_bytes()).collect();
                Ok(Packet::ExtendedReply(ExtendedReply { id, data }))
            }
            POSIX_RENAME => {
                fs::rename(strings.next()?, strings.next()?)?;
                Ok(Packet::Status(ok_status(id)))
            }
            HARDLINK => {
                fs::hard_link(strings.next()?, strings.next()?)?;
                Ok(Packet::Status(ok_status(id)))
            }
            FSYNC => {
                self.file(strings.next()?)?.sync_all()?;
                Ok(Packet::Status(ok_status(id)))
            }
            _ => Err(StatusCode::OpUnsupported.into()),
        }
    }
}

/// Reads SSH strings: a four-byte length followed by the bytes.
struct Strings<'a>(&'a [u8]);

impl<'a> Strings<'a> {
    fn next(&mut self) -> Reply<&'a str> {
        let parsed = self.0.split_first_chunk().and_then(|(length, rest)| {
            let (string, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            Some((std::str::from_utf8(string).ok()?, rest))
        });
        let (string, rest) = parsed.ok_or(StatusCode::BadMessage)?;
        self.0 = rest;
        Ok(string)
    }
}

fn ok_status(id: u32) -> Status {
    Status { id, status_code: StatusCode::Ok, error_message: "Ok".into(), language_tag: "en-US".into() }
}

fn attributes(metadata: &Metadata) -> FileAttributes {
    // Version 3 timestamps are 32-bit seconds.
    let seconds = |time: i64| Some(time.clamp(0, u32::MAX.into()) as u32);
    FileAttributes {
        size: Some(metadata.len()),
        uid: Some(metadata.uid()),
        gid: Some(metadata.gid()),
        permissions: Some(metadata.mode()),
        atime: seconds(metadata.atime()),
        mtime: seconds(metadata.mtime()),
        user: None,
        group: None,
    }
}

/// Returns the times to set. Version 3 of the protocol sends both or neither.
fn timestamps(attrs: &FileAttributes) -> Option<Timestamps> {
    let at = |seconds: u32| Timespec { tv_sec: seconds.into(), tv_nsec: 0 };
    Some(Timestamps { last_access: at(attrs.atime?), last_modification: at(attrs.mtime?) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_strings_are_rejected() {
        let mut strings = Strings(b"\0\0\0\x02ab\0\0\0\0");
        assert_eq!(strings.next().ok(), Some("ab"));
        assert_eq!(strings.next().ok(), Some(""));
        assert!(strings.next().is_err());
        assert!(Strings(b"\0\0\0\x09ab").next().is_err());
    }

    #[tokio::test]
    async fn times_are_set_on_a_file_that_cannot_be_opened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        std::os::unix::net::UnixListener::bind(&path).unwrap();
        let mut server = Server {
            accounts: Accounts::default(),
            handles: HashMap::new(),
            last_handle: 0,
            _alive: oneshot::channel().0,
        };
        let attrs = FileAttributes { atime: Some(1), mtime: Some(2), ..FileAttributes::empty() };

        assert!(server.setstat(1, path.to_str().unwrap().to_owned(), attrs).await.is_ok());

        assert_eq!(fs::metadata(path).unwrap().mtime(), 2);
    }
}
