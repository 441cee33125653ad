//! Refuses to store a node's secrets on Windows. Only the client-only CLI runs there, and it has no such files.

use std::io;
use std::path::Path;

pub(crate) fn write(_path: &Path, _bytes: &[u8]) -> io::Result<()> {
    Err(unsupported())
}

pub(crate) fn read(_path: &Path) -> io::Result<Option<Vec<u8>>> {
    Err(unsupported())
}

fn unsupported() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "a node's secret files require Unix file modes")
}
