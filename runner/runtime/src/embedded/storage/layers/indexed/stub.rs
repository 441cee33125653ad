//! Stubs: files that have an entry's metadata, and redirect overlayfs to an object for their content.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use rustix::fs::{XattrFlags, fgetxattr, fsetxattr};
use rustix::io::Errno;

use super::table::{Object, Table};
use super::{DATA, ObjectRequester};
use crate::image::Digest;

const METACOPY_XATTR: &str = "trusted.overlay.metacopy";
const REDIRECT_XATTR: &str = "trusted.overlay.redirect";
/// The longest redirect that fits in a default ext4 inode. A digest would cost a block per stub.
const REDIRECT_BYTES_MAX: usize = 24;

/// Numbers a layer's objects while its index is unpacked.
pub struct Stubs<'a> {
    pub(super) key: &'a str,
    pub(super) table: Table,
}

impl Stubs<'_> {
    /// Returns the object's path in the data-only layer.
    pub fn target(&mut self, digest: Digest, bytes: u64) -> String {
        format!("/{}/{:x}", self.key, self.table.insert(Object { digest, bytes }).0)
    }
}

/// Turns `file` into a stub for `target`.
pub fn redirect(file: &File, target: &str) -> io::Result<()> {
    fsetxattr(file, METACOPY_XATTR, b"", XattrFlags::empty())?;
    Ok(fsetxattr(file, REDIRECT_XATTR, target.as_bytes(), XattrFlags::empty())?)
}

/// Returns the file that has the content of `file`, because a stub that is read directly contains only zeros.
/// `lowers` are the layers in which `file` was found, or empty for a file of the upper directory.
pub fn open_content(
    file: File,
    path: &[u8],
    lowers: &[PathBuf],
    requester: Option<&ObjectRequester>,
) -> io::Result<File> {
    match fgetxattr(&file, METACOPY_XATTR, &mut [0u8; 0]) {
        Err(Errno::NODATA | Errno::OPNOTSUPP) => return Ok(file),
        found => found?,
    };
    let error = |reason| io::Error::other(format!("/{} {reason}", path.escape_ascii()));
    let Some(store_dir) = lowers.first().and_then(|root| root.ancestors().nth(2)) else {
        return Err(error("is stored as a reference to a lower layer; mount the overlay with metacopy=off"));
    };
    let mut target = [0; REDIRECT_BYTES_MAX];
    let length = fgetxattr(&file, REDIRECT_XATTR, &mut target)?;
    let mut object = store_dir.join(DATA).into_os_string();
    object.push(OsStr::from_bytes(&target[..length]));
    let object = PathBuf::from(object);
    if let Some(requester) = requester.filter(|_| !object.exists()) {
        requester.fetch(&object)?;
    }
    // Live checkpoints would mistake ENOENT for a deleted file.
    File::open(&object).map_err(|cause| match cause.kind() {
        io::ErrorKind::NotFound => {
            error("is part of the image, which is still being fetched; try again later")
        }
        _ => cause,
    })
}
