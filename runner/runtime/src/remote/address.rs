//! Unix sockets at paths of any length. `sun_path` holds only 107 bytes, and a data directory may be deeply
//! nested.

use std::ffi::OsStr;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{CWD, Mode, OFlags, openat};
use tokio::net::{UnixListener, UnixStream};

const ADDRESS_BYTES_MAX: usize = 107;

pub async fn connect(path: &Path) -> io::Result<UnixStream> {
    let (_dir_fd, path) = shorten(path)?;
    UnixStream::connect(path).await
}

/// Fails if the path exists.
pub fn bind(path: &Path) -> io::Result<UnixListener> {
    let (_dir_fd, path) = shorten(path)?;
    UnixListener::bind(path)
}

/// Returns a path that fits, and the descriptor that must stay open while the path is used.
fn shorten(path: &Path) -> io::Result<(Option<OwnedFd>, PathBuf)> {
    let (Some(dir), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(io::ErrorKind::InvalidInput.into());
    };
    if length(path.as_os_str()) <= ADDRESS_BYTES_MAX {
        return Ok((None, path.to_owned()));
    }
    let dir = openat(CWD, dir, OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let path = PathBuf::from(format!("/proc/self/fd/{}", dir.as_raw_fd())).join(name);
    Ok((Some(dir), path))
}

fn length(path: &OsStr) -> usize {
    path.as_encoded_bytes().len()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn binds_and_connects_at_a_long_path() {
        let root = std::env::temp_dir().join(format!("atoll-address-{}", std::process::id()));
        let dir = root.join("d".repeat(120));
        std::fs::create_dir_all(&dir).unwrap();
        let path = dir.join("socket");
        let listener = bind(&path).unwrap();

        let (connected, accepted) = tokio::join!(connect(&path), listener.accept());

        assert!(connected.is_ok() && accepted.is_ok());
        std::fs::remove_dir_all(root).unwrap();
    }
}
