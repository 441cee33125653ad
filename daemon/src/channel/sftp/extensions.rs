//! OpenSSH's extensions to SFTP, which the file `PROTOCOL` in its sources specifies.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use rustix::fs::{StatVfs, StatVfsMountFlags, fstatvfs, statvfs};
use rustix::io::Errno;

use super::attributes::Attributes;
use super::requests::{HANDLES_MAX, Server, real_path};
use super::wire::{DATA_BYTES_MAX, Fields, Kind, PACKET_BYTES_MAX, Response, push_string};

type Handler = fn(&Server, &mut Fields<'_>) -> io::Result<Response>;

/// Each extension's name, revision and handler.
const EXTENSIONS: [(&str, &str, Handler); 11] = [
    ("posix-rename@openssh.com", "1", |_, fields| done(fs::rename(fields.path()?, fields.path()?))),
    ("hardlink@openssh.com", "1", |_, fields| done(fs::hard_link(fields.path()?, fields.path()?))),
    ("fsync@openssh.com", "1", |server, fields| done(server.file(fields)?.file.sync_all())),
    ("statvfs@openssh.com", "2", |_, fields| Ok(usage(&statvfs(fields.path()?)?))),
    ("fstatvfs@openssh.com", "2", |server, fields| Ok(usage(&fstatvfs(&server.file(fields)?.file)?))),
    ("lsetstat@openssh.com", "1", set_on_link),
    ("limits@openssh.com", "1", limits),
    ("expand-path@openssh.com", "1", expand_path),
    ("home-directory", "1", |server, fields| Ok(Response::path(&home(server, fields.string()?)?))),
    ("users-groups-by-id@openssh.com", "1", account_names),
    ("copy-data", "1", copy_data),
];

pub fn announce() -> Response {
    let version = Response::new(Kind::Version);
    EXTENSIONS.iter().fold(version, |version, (name, revision, _)| version.string(name).string(revision))
}

pub fn perform(server: &Server, fields: &mut Fields<'_>) -> io::Result<Response> {
    let requested = fields.string()?;
    let (.., handler) =
        EXTENSIONS.iter().find(|(name, ..)| name.as_bytes() == requested).ok_or(Errno::NOSYS)?;
    handler(server, fields)
}

fn done(result: io::Result<()>) -> io::Result<Response> {
    result.map(|()| Response::ok())
}

fn usage(stat: &StatVfs) -> Response {
    // The protocol's two flags have the same values as Linux's.
    let flags = stat.f_flag & (StatVfsMountFlags::RDONLY | StatVfsMountFlags::NOSUID);
    let blocks = [stat.f_bsize, stat.f_frsize, stat.f_blocks, stat.f_bfree, stat.f_bavail];
    let rest = [stat.f_files, stat.f_ffree, stat.f_favail, stat.f_fsid, flags.bits(), stat.f_namemax];
    blocks.into_iter().chain(rest).fold(Response::new(Kind::Extended), Response::u64)
}

fn set_on_link(_: &Server, fields: &mut Fields<'_>) -> io::Result<Response> {
    let path = fields.path()?;
    done(Attributes::parse(fields)?.set_on_link(path))
}

fn limits(_: &Server, _: &mut Fields<'_>) -> io::Result<Response> {
    let limits = [PACKET_BYTES_MAX, DATA_BYTES_MAX, DATA_BYTES_MAX, HANDLES_MAX];
    Ok(limits.into_iter().map(u64::from).fold(Response::new(Kind::Extended), Response::u64))
}

/// Resolves a path that may start with `~` or `~USER`.
fn expand_path(server: &Server, fields: &mut Fields<'_>) -> io::Result<Response> {
    let path = fields.path()?;
    let mut components = path.components();
    let expanded =
        match components.next().and_then(|first| first.as_os_str().as_encoded_bytes().strip_prefix(b"~")) {
            Some(user) => home(server, user)?.join(components),
            None => path.to_owned(),
        };
    Ok(Response::path(&real_path(&expanded)?))
}

/// An empty name means the sandbox user, in whose home this process starts.
fn home(server: &Server, user: &[u8]) -> io::Result<PathBuf> {
    if user.is_empty() {
        return real_path(Path::new("."));
    }
    Ok(server.accounts.resolve(&String::from_utf8_lossy(user)).map_err(|_| Errno::NOENT)?.home)
}

fn account_names(server: &Server, fields: &mut Fields<'_>) -> io::Result<Response> {
    let mut names = |name_of: &dyn Fn(u32) -> String| -> io::Result<Vec<u8>> {
        let (mut ids, mut names) = (Fields(fields.string()?), Vec::new());
        while !ids.0.is_empty() {
            push_string(&mut names, name_of(ids.u32()?).as_bytes());
        }
        Ok(names)
    };
    let users = names(&|uid| server.accounts.user_name(uid))?;
    let groups = names(&|gid| server.accounts.group_name(gid))?;
    Ok(Response::new(Kind::Extended).string(users).string(groups))
}

/// Copies a range between two open files. A length of 0 means the rest of the source.
fn copy_data(server: &Server, fields: &mut Fields<'_>) -> io::Result<Response> {
    let (source, source_offset, length) = (server.file(fields)?, fields.u64()?, fields.u64()?);
    let (target, target_offset) = (server.file(fields)?, fields.u64()?);
    let (from, to) = (source.file.metadata()?, target.file.metadata()?);
    if (from.dev(), from.ino()) == (to.dev(), to.ino()) {
        return Err(io::Error::other("the source and the target are the same file"));
    }
    let limit = if length == 0 { u64::MAX } else { length };
    let mut copied = 0;
    while copied < limit {
        let data = source.read(source_offset + copied, limit - copied)?;
        if data.is_empty() {
            break;
        }
        target.write(target_offset + copied, &data)?;
        copied += data.len() as u64;
    }
    Ok(if copied < length { Response::eof() } else { Response::ok() })
}
