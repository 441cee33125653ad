//! Looks up a path in one unpacked layer of a stack.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use rustix::fs::{AtFlags, CWD, FileType, Stat, lgetxattr, statat};
use rustix::io::Errno;

use super::unpack::OPAQUE_XATTR;

pub struct Lookup {
    /// This layer's entry at the path, if any.
    pub stat: Option<Stat>,
    /// Whether an ancestor of the path hides lower layers.
    pub hides_lower: bool,
}

/// Looks up `path` without following symlinks. The layer is root-owned and immutable.
pub fn lookup_path<N: AsRef<[u8]>>(layer: &Path, path: &[N]) -> io::Result<Lookup> {
    let mut full = layer.as_os_str().as_bytes().to_vec();
    let mut hides_lower = false;
    for (index, name) in path.iter().enumerate() {
        full.push(b'/');
        full.extend_from_slice(name.as_ref());
        let stat = match statat(CWD, full.as_slice(), AtFlags::SYMLINK_NOFOLLOW) {
            Ok(stat) => stat,
            Err(Errno::NOENT) => break,
            Err(error) => return Err(error.into()),
        };
        if index + 1 == path.len() {
            return Ok(Lookup { stat: Some(stat), hides_lower });
        }
        if !is_dir(&stat) {
            return Ok(Lookup { stat: None, hides_lower: true });
        }
        hides_lower |= is_opaque(&full)?;
    }
    Ok(Lookup { stat: None, hides_lower })
}

pub fn is_dir(stat: &Stat) -> bool {
    FileType::from_raw_mode(stat.st_mode) == FileType::Directory
}

fn is_opaque(dir: &[u8]) -> io::Result<bool> {
    let mut value = [0; 2];
    match lgetxattr(dir, OPAQUE_XATTR, &mut value) {
        Ok(length) => Ok(length == 1 && value[0] == b'y'),
        Err(Errno::NODATA | Errno::RANGE | Errno::OPNOTSUPP) => Ok(false),
        Err(error) => Err(error.into()),
    }
}
