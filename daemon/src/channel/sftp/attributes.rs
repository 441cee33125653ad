//! File attributes in SFTP requests and responses.

use std::fs::{self, File, Metadata, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, fchown, lchown};
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Timespec, Timestamps, futimens, utimensat};
use rustix::io::Errno;
use time::OffsetDateTime;

use super::wire::{Fields, Response};
use crate::sys::accounts::Accounts;

const SIZE: u32 = 1;
const OWNER: u32 = 2;
const MODE: u32 = 4;
const TIMES: u32 = 8;

/// `ls` shows the year instead of the time for older files.
const RECENT: time::Duration = time::Duration::days(182);

/// The attributes that a client sets.
pub struct Attributes {
    size: Option<u64>,
    owner: Option<(u32, u32)>,
    pub mode: Option<u32>,
    times: Option<Timestamps>,
}

impl Attributes {
    /// Ignores extended attributes, which are the last field of their request.
    pub fn parse(fields: &mut Fields<'_>) -> io::Result<Attributes> {
        let flags = fields.u32()?;
        let has = |flag| flags & flag != 0;
        let at = |seconds: u32| Timespec { tv_sec: seconds.into(), tv_nsec: 0 };
        Ok(Attributes {
            size: if has(SIZE) { Some(fields.u64()?) } else { None },
            owner: if has(OWNER) { Some((fields.u32()?, fields.u32()?)) } else { None },
            mode: if has(MODE) { Some(fields.u32()? & 0o7777) } else { None },
            times: match has(TIMES) {
                true => {
                    Some(Timestamps { last_access: at(fields.u32()?), last_modification: at(fields.u32()?) })
                }
                false => None,
            },
        })
    }

    /// Does not open the file, which may be unreadable, or a FIFO that blocks.
    pub fn set_on_path(&self, path: &Path) -> io::Result<()> {
        // Resize first, because the new mode may forbid writing.
        if let Some(size) = self.size {
            nix::unistd::truncate(path, size.try_into().unwrap_or(i64::MAX))?;
        }
        if let Some((uid, gid)) = self.owner {
            chown(path, Some(uid), Some(gid))?;
        }
        if let Some(mode) = self.mode {
            fs::set_permissions(path, Permissions::from_mode(mode))?;
        }
        if let Some(times) = &self.times {
            utimensat(CWD, path, times, AtFlags::empty())?;
        }
        Ok(())
    }

    /// Like [`Attributes::set_on_path`], but changes a symlink instead of its target.
    pub fn set_on_link(&self, path: &Path) -> io::Result<()> {
        if !path.is_symlink() {
            return self.set_on_path(path);
        }
        if self.size.is_some() || self.mode.is_some() {
            return Err(Errno::OPNOTSUPP.into());
        }
        if let Some((uid, gid)) = self.owner {
            lchown(path, Some(uid), Some(gid))?;
        }
        if let Some(times) = &self.times {
            utimensat(CWD, path, times, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(())
    }

    pub fn set_on_file(&self, file: &File) -> io::Result<()> {
        if let Some(size) = self.size {
            file.set_len(size)?;
        }
        if let Some((uid, gid)) = self.owner {
            fchown(file, Some(uid), Some(gid))?;
        }
        if let Some(mode) = self.mode {
            file.set_permissions(Permissions::from_mode(mode))?;
        }
        if let Some(times) = &self.times {
            futimens(file, times)?;
        }
        Ok(())
    }
}

impl Response {
    pub fn attributes(self, metadata: &Metadata) -> Response {
        self.u32(SIZE | OWNER | MODE | TIMES)
            .u64(metadata.len())
            .u32(metadata.uid())
            .u32(metadata.gid())
            .u32(metadata.mode())
            .u32(seconds(metadata.atime()))
            .u32(seconds(metadata.mtime()))
    }
}

/// Version 3 timestamps have 32 bits.
fn seconds(time: i64) -> u32 {
    time.clamp(0, u32::MAX.into()) as u32
}

/// Formats a directory entry like `ls -l` in UTC. Some clients display this line, or parse the owner from it.
pub fn long_name(name: &[u8], metadata: &Metadata, accounts: &Accounts) -> Vec<u8> {
    let modified = OffsetDateTime::UNIX_EPOCH + time::Duration::seconds(seconds(metadata.mtime()).into());
    let time_or_year = match (time::Duration::ZERO..RECENT).contains(&(OffsetDateTime::now_utc() - modified))
    {
        true => format!("{:02}:{:02}", modified.hour(), modified.minute()),
        false => modified.year().to_string(),
    };
    let columns = format!(
        "{} {:>4} {:<8} {:<8} {:>8} {:.3} {:>2} {time_or_year:>5} ",
        mode_text(metadata.mode()),
        metadata.nlink(),
        accounts.user_name(metadata.uid()),
        accounts.group_name(metadata.gid()),
        metadata.len(),
        modified.month().to_string(),
        modified.day(),
    );
    [columns.as_bytes(), name].concat()
}

fn mode_text(mode: u32) -> String {
    let mut text = String::from(match FileType::from_raw_mode(mode) {
        FileType::Directory => 'd',
        FileType::Symlink => 'l',
        FileType::Fifo => 'p',
        FileType::Socket => 's',
        FileType::CharacterDevice => 'c',
        FileType::BlockDevice => 'b',
        FileType::RegularFile | FileType::Unknown => '-',
    });
    for (bits, special, letter) in [(mode >> 6, 0o4000, 's'), (mode >> 3, 0o2000, 's'), (mode, 0o1000, 't')] {
        text.push(if bits & 4 != 0 { 'r' } else { '-' });
        text.push(if bits & 2 != 0 { 'w' } else { '-' });
        text.push(match (mode & special != 0, bits & 1 != 0) {
            (true, true) => letter,
            (true, false) => letter.to_ascii_uppercase(),
            (false, true) => 'x',
            (false, false) => '-',
        });
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_set_on_a_file_that_cannot_be_opened() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        std::os::unix::net::UnixListener::bind(&path).unwrap();
        let attributes = Attributes::parse(&mut Fields(b"\0\0\0\x08\0\0\0\x01\0\0\0\x02")).unwrap();

        attributes.set_on_path(&path).unwrap();

        assert_eq!(fs::metadata(path).unwrap().mtime(), 2);
    }

    #[test]
    fn long_name_has_the_columns_of_ls() {
        let file = tempfile::tempfile().unwrap();
        file.set_permissions(Permissions::from_mode(0o5741)).unwrap();
        file.set_modified(std::time::UNIX_EPOCH).unwrap();

        let line = long_name(b"caf\xe9", &file.metadata().unwrap(), &Accounts::default());

        assert!(
            line.starts_with(b"-rwsr----t    0 ") && line.ends_with(b" 0 Jan  1  1970 caf\xe9"),
            "{line:?}"
        );
    }
}
