//! The encoding of SFTP packets. File names are bytes, and need not be UTF-8.

use std::ffi::OsStr;
use std::io::{self, BufRead};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::io::Errno;

pub const PACKET_BYTES_MAX: u32 = 256 * 1024;
pub const DATA_BYTES_MAX: u32 = PACKET_BYTES_MAX - 1024;

/// Returns the next packet without its length, or `None` at the end of the input.
pub fn read_packet(input: &mut impl BufRead) -> io::Result<Option<Vec<u8>>> {
    if input.fill_buf()?.is_empty() {
        return Ok(None);
    }
    let mut length = [0; 4];
    input.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length);
    if length > PACKET_BYTES_MAX {
        return Err(Errno::MSGSIZE.into());
    }
    let mut packet = vec![0; length as usize];
    input.read_exact(&mut packet)?;
    Ok(Some(packet))
}

/// The unread fields of a request.
pub struct Fields<'a>(pub &'a [u8]);

impl<'a> Fields<'a> {
    pub fn array<const N: usize>(&mut self) -> io::Result<[u8; N]> {
        let (field, rest) = self.0.split_first_chunk().ok_or(Errno::BADMSG)?;
        self.0 = rest;
        Ok(*field)
    }

    pub fn u32(&mut self) -> io::Result<u32> {
        self.array().map(u32::from_be_bytes)
    }

    pub fn u64(&mut self) -> io::Result<u64> {
        self.array().map(u64::from_be_bytes)
    }

    pub fn string(&mut self) -> io::Result<&'a [u8]> {
        let length = self.u32()? as usize;
        let (field, rest) = self.0.split_at_checked(length).ok_or(Errno::BADMSG)?;
        self.0 = rest;
        Ok(field)
    }

    pub fn path(&mut self) -> io::Result<&'a Path> {
        Ok(Path::new(OsStr::from_bytes(self.string()?)))
    }
}

#[derive(Clone, Copy)]
pub enum Kind {
    Version = 2,
    Status = 101,
    Handle = 102,
    Data = 103,
    Name = 104,
    Attributes = 105,
    Extended = 201,
}

#[derive(Clone, Copy)]
enum Status {
    Ok = 0,
    Eof = 1,
    NoSuchFile = 2,
    PermissionDenied = 3,
    Failure = 4,
    BadMessage = 5,
    Unsupported = 8,
}

/// A response under construction. [`Response::finish`] fills in its length and ID.
pub struct Response(Vec<u8>);

impl Response {
    pub fn new(kind: Kind) -> Response {
        Response(vec![0, 0, 0, 0, kind as u8, 0, 0, 0, 0])
    }

    pub fn ok() -> Response {
        Response::status(Status::Ok, "Success")
    }

    pub fn eof() -> Response {
        Response::status(Status::Eof, "End of file")
    }

    /// Chooses the same status as OpenSSH.
    pub fn error(error: &io::Error) -> Response {
        let status = match Errno::from_io_error(error) {
            Some(Errno::NOENT | Errno::NOTDIR | Errno::BADF | Errno::LOOP) => Status::NoSuchFile,
            Some(Errno::PERM | Errno::ACCESS) => Status::PermissionDenied,
            Some(Errno::NAMETOOLONG | Errno::INVAL | Errno::BADMSG) => Status::BadMessage,
            Some(Errno::NOSYS) => Status::Unsupported,
            _ => Status::Failure,
        };
        Response::status(status, &error.to_string())
    }

    fn status(status: Status, message: &str) -> Response {
        Response::new(Kind::Status).u32(status as u32).string(message).string("en")
    }

    /// Returns a list of one name, without attributes.
    pub fn path(path: &Path) -> Response {
        let name = path.as_os_str().as_bytes();
        Response::new(Kind::Name).u32(1).string(name).string(name).u32(0)
    }

    pub fn u32(mut self, value: u32) -> Response {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    pub fn u64(mut self, value: u64) -> Response {
        self.0.extend_from_slice(&value.to_be_bytes());
        self
    }

    pub fn string(mut self, value: impl AsRef<[u8]>) -> Response {
        push_string(&mut self.0, value.as_ref());
        self
    }

    pub fn finish(mut self, id: u32) -> Vec<u8> {
        let length = self.0.len() as u32 - 4;
        self.0[..4].copy_from_slice(&length.to_be_bytes());
        self.0[5..9].copy_from_slice(&id.to_be_bytes());
        self.0
    }
}

pub fn push_string(buffer: &mut Vec<u8>, value: &[u8]) {
    buffer.extend_from_slice(&(value.len() as u32).to_be_bytes());
    buffer.extend_from_slice(value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncated_strings_are_rejected() {
        let mut fields = Fields(b"\0\0\0\x02a\xe9\0\0\0\0");
        assert_eq!(fields.string().unwrap(), b"a\xe9");
        assert_eq!(fields.string().unwrap(), b"");
        assert!(fields.string().is_err());
        assert!(Fields(b"\0\0\0\x09ab").string().is_err());
    }

    #[test]
    fn oversized_and_truncated_packets_are_rejected() {
        for mut input in [&b"\xff\xff\xff\xff"[..], b"\0\0\0\x02a", b"\0"] {
            assert!(read_packet(&mut input).is_err());
        }
    }
}
