//! Reads the changes in an overlay's upper directory, without mounting the overlay.
//!
//! When a program renames a directory of the image, overlayfs copies nothing. It creates an empty upper
//! directory with a *redirect* to the old path. OCI layers have no redirects, so this module presents a
//! renamed directory as an opaque one that contains its merged contents.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, fgetxattr, open, openat2};
use rustix::io::Errno;

use super::indexed::{ObjectRequester, open_content};
use super::unpack::OPAQUE_XATTR;
use crate::embedded::storage::disk::DiskHold;
use crate::embedded::storage::write_tracking::DiskTracker;
use crate::layer_tar::PATH_BYTES_MAX;

const REDIRECT_XATTR: &str = "trusted.overlay.redirect";
const DIRECTORY: OFlags = OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directories of an overlay.
#[derive(Debug, Clone)]
pub struct OverlayDirs {
    pub upper: PathBuf,
    /// Unpacked layers, lowest first. Their directories have no redirects.
    pub lowers: Vec<PathBuf>,
    /// Fetches the content that indexed layers among `lowers` still lack.
    pub requester: Option<ObjectRequester>,
    /// Keeps the disk of `upper` mounted.
    pub _hold: Option<DiskHold>,
    /// Set if `upper` is on a loop device of its own.
    pub(crate) tracker: Option<Arc<DiskTracker>>,
    /// If set, only these inodes of `upper` have changed since the last checkpoint.
    pub(crate) changed_inodes: Option<HashSet<u64>>,
}

impl OverlayDirs {
    /// Describes an ordinary directory, which has no lower layers.
    pub fn plain(dir: &Path) -> OverlayDirs {
        OverlayDirs {
            upper: dir.to_owned(),
            lowers: Vec::new(),
            requester: None,
            tracker: None,
            changed_inodes: None,
            _hold: None,
        }
    }
}

/// The lower directories that provide the contents of a renamed directory or of one of its descendants.
#[derive(Clone, Default)]
pub(super) struct Origin {
    /// The path in the lower layers.
    path: Vec<u8>,
    /// Indexes of the layers whose directory at `path` is visible, topmost first.
    layers: Vec<usize>,
}

pub(super) struct OverlayReader<'a> {
    upper: OwnedFd,
    lowers: &'a [PathBuf],
    requester: Option<&'a ObjectRequester>,
    /// The renamed directories found so far that have no upper directory, by their new path.
    lower_only: HashMap<Vec<u8>, Origin>,
}

/// An open directory of the overlay.
pub(super) struct OverlayDir {
    upper: Option<OwnedFd>,
    /// The directories of `origin`.
    lowers: Vec<OwnedFd>,
    /// Set if this directory or one of its ancestors was renamed.
    pub(super) origin: Option<Origin>,
    /// Whether this directory hides the image's directory at the same path.
    pub(super) is_opaque: bool,
}

/// The directory on disk that contains an entry.
#[derive(Clone, Copy)]
pub(super) struct EntrySource<'a> {
    pub(super) dir: BorrowedFd<'a>,
    pub(super) is_lower: bool,
}

impl<'a> OverlayReader<'a> {
    pub(super) fn open(dirs: &'a OverlayDirs) -> io::Result<OverlayReader<'a>> {
        let upper = open(&dirs.upper, DIRECTORY, Mode::empty())?;
        Ok(OverlayReader {
            upper,
            lowers: &dirs.lowers,
            requester: dirs.requester.as_ref(),
            lower_only: HashMap::new(),
        })
    }

    /// Opens the directory at `path`, whose parent has the origin `parent`.
    pub(super) fn open_dir(&self, path: &[u8], parent: Option<&Origin>) -> io::Result<OverlayDir> {
        if let Some(origin) = self.lower_only.get(path) {
            return self.merge(None, Some(origin.clone()), false);
        }
        let upper = open_beneath(&self.upper, path)?;
        let (parent_path, name) = split(path);
        if !path.is_empty() && is_opaque(&upper)? {
            return self.merge(Some(upper), parent.map(|_| Origin::default()), true);
        }
        let redirect = xattr(&upper, REDIRECT_XATTR)?;
        let origin = match (redirect.as_deref(), parent) {
            (Some([b'/', absolute @ ..]), _) => Some(self.resolve(absolute)?),
            (old_name, Some(parent)) => Some(self.child(parent, old_name.unwrap_or(name))?),
            (Some(old_name), None) => Some(self.resolve(&join(parent_path, old_name))?),
            (None, None) => None,
        };
        self.merge(Some(upper), origin, redirect.is_some())
    }

    /// Records that the directory at `path` exists only in the lower directories of its parent.
    pub(super) fn add_lower_only(&mut self, path: &[u8], parent: &Origin) -> io::Result<()> {
        let origin = self.child(parent, split(path).1)?;
        self.lower_only.insert(path.to_vec(), origin);
        Ok(())
    }

    /// Opens the topmost directory at `path`, which determines the owner, mode and other attributes.
    pub(super) fn open_topmost(&self, path: &[u8]) -> io::Result<OwnedFd> {
        match self.lower_only.get(path) {
            Some(origin) => self.open_lower(*origin.layers.first().ok_or(Errno::NOENT)?, &origin.path),
            None => Ok(open_beneath(&self.upper, path)?),
        }
    }

    /// Returns the file that has the content of `file`, which may be a stub of an indexed layer.
    pub(super) fn content(&self, file: File, source: EntrySource<'_>, path: &[u8]) -> io::Result<File> {
        open_content(file, path, if source.is_lower { self.lowers } else { &[] }, self.requester)
    }

    fn merge(
        &self,
        upper: Option<OwnedFd>,
        origin: Option<Origin>,
        is_opaque: bool,
    ) -> io::Result<OverlayDir> {
        let lowers = origin
            .iter()
            .flat_map(|origin| origin.layers.iter().map(|layer| self.open_lower(*layer, &origin.path)))
            .collect::<io::Result<_>>()?;
        Ok(OverlayDir { upper, lowers, origin, is_opaque })
    }

    /// Looks up a directory in the lower layers.
    fn resolve(&self, path: &[u8]) -> io::Result<Origin> {
        if self.lowers.is_empty() {
            let path = path.escape_ascii();
            return Err(io::Error::other(format!(
                "/{path} was renamed, and the image that contains it is not unpacked"
            )));
        }
        let root = Origin { path: Vec::new(), layers: (0..self.lowers.len()).rev().collect() };
        path.split(|byte| *byte == b'/').try_fold(root, |parent, name| self.child(&parent, name))
    }

    fn child(&self, parent: &Origin, name: &[u8]) -> io::Result<Origin> {
        let mut child = Origin { path: join(&parent.path, name), layers: Vec::new() };
        for &layer in &parent.layers {
            let dir = match open_beneath(self.open_lower(layer, &parent.path)?, name) {
                Err(Errno::NOENT) => continue,
                // A whiteout or any other non-directory hides the layers below.
                Err(Errno::NOTDIR | Errno::LOOP) => break,
                opened => opened?,
            };
            child.layers.push(layer);
            if is_opaque(&dir)? {
                break;
            }
        }
        Ok(child)
    }

    fn open_lower(&self, layer: usize, path: &[u8]) -> io::Result<OwnedFd> {
        Ok(open_beneath(open(&self.lowers[layer], DIRECTORY, Mode::empty())?, path)?)
    }
}

impl OverlayDir {
    /// Returns the topmost entry for each name, including whiteouts.
    pub(super) fn entries(&self) -> io::Result<BTreeMap<Vec<u8>, EntrySource<'_>>> {
        let upper = self.upper.iter().map(|dir| EntrySource { dir: dir.as_fd(), is_lower: false });
        let lowers = self.lowers.iter().map(|dir| EntrySource { dir: dir.as_fd(), is_lower: true });
        let mut entries = BTreeMap::new();
        for source in upper.chain(lowers) {
            for entry in Dir::read_from(source.dir)? {
                let name = entry?.file_name().to_bytes().to_vec();
                if name != b"." && name != b".." {
                    entries.entry(name).or_insert(source);
                }
            }
        }
        Ok(entries)
    }

    /// Like [`OverlayDir::entries`] for known names. Returns `None` if entries may come from lower directories.
    pub(super) fn upper_entries(&self, names: Vec<Vec<u8>>) -> Option<BTreeMap<Vec<u8>, EntrySource<'_>>> {
        let upper = self.upper.as_ref().filter(|_| self.origin.is_none())?;
        let source = EntrySource { dir: upper.as_fd(), is_lower: false };
        Some(names.into_iter().map(|name| (name, source)).collect())
    }
}

pub(super) fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    if dir.is_empty() { name.to_vec() } else { [dir, b"/", name].concat() }
}

/// Splits a path into its parent and its last component.
pub(super) fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(slash) => (&path[..slash], &path[slash + 1..]),
        None => (b"", path),
    }
}

fn open_beneath(root: impl AsFd, path: &[u8]) -> Result<OwnedFd, Errno> {
    let path = if path.is_empty() { b"." } else { path };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(root, path, DIRECTORY, Mode::empty(), resolve)
}

fn is_opaque(dir: &OwnedFd) -> io::Result<bool> {
    Ok(xattr(dir, OPAQUE_XATTR)?.is_some_and(|value| value == b"y"))
}

fn xattr(dir: &OwnedFd, name: &str) -> io::Result<Option<Vec<u8>>> {
    let mut value = [0; PATH_BYTES_MAX];
    match fgetxattr(dir, name, &mut value) {
        Ok(length) => Ok(Some(value[..length].to_vec())),
        Err(Errno::NODATA | Errno::OPNOTSUPP) => Ok(None),
        Err(error) => Err(error.into()),
    }
}
