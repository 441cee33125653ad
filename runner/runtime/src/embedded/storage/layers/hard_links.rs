//! Recreates the hard links of a restored disk in its writable layer. In a lower layer, the first write would
//! separate a file from its other names.
//!
//! The copies do not change the merged tree, so files beyond the limits can simply stay in their layers.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Stat};

use super::diff::xattrs;
use super::lookup::lookup_path;
use super::unpack::{Limits, unpack};
use super::{LayerStore, unlisted};
use crate::image::Image;
use crate::layer_tar::{EntryHeader, LayerError, TarReader, TarWriter, Type, escape_path};

/// Maximum number of names and parent directories that are recreated on one disk.
pub(super) const PATHS_MAX: usize = 256;
/// Maximum size of the files that are copied to one disk.
pub(super) const BYTES_MAX: u64 = 4 << 20;
/// Maximum number of parent directories of a name, which bounds the cost of a lookup.
const DEPTH_MAX: usize = 32;
/// Leaves room for headers and extended attributes.
const TAR_BYTES_MAX: usize = 2 * BYTES_MAX as usize;
/// The file in a layer's directory that lists its hard-linked names.
const LIST: &str = "hard-links";

/// Paths without leading or trailing slashes.
pub(super) type Paths = BTreeSet<Vec<u8>>;

/// A regular file, with those of its names that no higher layer hides.
struct LinkedFile {
    bytes: u64,
    names: Paths,
}

/// Stores a layer's hard-linked names, unless they exceed the limits. A partial list would split a file.
pub(super) fn record(layer_dir: &Path, names: &Paths) -> io::Result<()> {
    let is_too_deep = names.iter().any(|name| parents(name).count() > DEPTH_MAX);
    if names.is_empty() || names.len() > PATHS_MAX || is_too_deep {
        return Ok(());
    }
    unlisted::write(&layer_dir.join(LIST), names)
}

impl LayerStore {
    /// Copies the hard-linked files of a captured image into `upper`, which must be empty and unused. `stack` is the
    /// result of [`LayerStore::stack`]. After an error or a crash, `upper` must be discarded.
    pub(crate) fn restore_hard_links(
        &self,
        image: &Image,
        stack: &[PathBuf],
        upper: &Path,
    ) -> io::Result<()> {
        match self.copy_linked_files(image, stack, upper) {
            Ok(0) => return Ok(()),
            Ok(_) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot recreate hard links; a write will separate them");
                let permissions = fs::metadata(upper)?.permissions();
                fs::remove_dir_all(upper)?;
                fs::create_dir(upper)?;
                fs::set_permissions(upper, permissions)?;
            }
        }
        // After a power loss, an incomplete copy would hide the intact file.
        Ok(rustix::fs::syncfs(File::open(upper)?)?)
    }

    /// Returns the number of files that were copied.
    fn copy_linked_files(&self, image: &Image, stack: &[PathBuf], upper: &Path) -> Result<usize, LayerError> {
        let files = smallest(self.linked_files(image, stack)?);
        if !files.is_empty() {
            let mut tar = vec![0_u8; TAR_BYTES_MAX];
            write_tar(&files, stack, tar.as_mut_slice())?;
            let upper = File::open(upper)?;
            unpack(&mut TarReader::new(tar.as_slice()), upper.as_fd(), Limits::default(), None, None)?;
        }
        Ok(files.len())
    }

    /// Finds the hard-linked files in the newest layers that fit into [`PATHS_MAX`].
    fn linked_files(&self, image: &Image, stack: &[PathBuf]) -> io::Result<Vec<LinkedFile>> {
        let mut files: BTreeMap<(u64, u64), LinkedFile> = BTreeMap::new();
        let mut seen = Paths::new();
        for layer in image.captured_layers() {
            let dir = self.layer_dir(&layer.diff_id);
            let names = match unlisted::read(&dir.join(LIST)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                read => read?,
            };
            let mut paths = parent_dirs(names.iter());
            paths.extend(names.union(&seen).cloned());
            if paths.len() > PATHS_MAX {
                continue;
            }
            // A higher layer hides every name that has been seen.
            for name in names.difference(&seen) {
                let Some((root, stat)) = resolve(stack, name)? else { continue };
                if root.starts_with(&dir) && FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile {
                    let new = LinkedFile { bytes: stat.st_size as u64, names: Paths::new() };
                    files.entry((stat.st_dev, stat.st_ino)).or_insert(new).names.insert(name.clone());
                }
            }
            seen = paths;
        }
        Ok(files.into_values().filter(|file| file.names.len() > 1).collect())
    }
}

/// Selects the smallest files that fit into [`BYTES_MAX`].
fn smallest(mut files: Vec<LinkedFile>) -> Vec<LinkedFile> {
    files.sort_by(|left, right| (left.bytes, &left.names).cmp(&(right.bytes, &right.names)));
    let mut total = 0;
    files.retain(|file| {
        total += file.bytes;
        total <= BYTES_MAX
    });
    files
}

fn write_tar(files: &[LinkedFile], stack: &[PathBuf], out: impl Write) -> io::Result<()> {
    let mut tar = TarWriter::new(out);
    for file in files {
        let first = file.names.first().expect("a linked file has several names");
        let (head, source) = header(stack, first, Type::File)?;
        tar.append_stored(&EntryHeader { size: file.bytes, ..head }, File::open(source)?)?;
        for name in file.names.iter().skip(1) {
            let empty = EntryHeader::marker(&escape_path(name));
            tar.append(&EntryHeader { kind: Type::HardLink, link: escape_path(first), ..empty }, None)?;
        }
    }
    // Directories come last, so that no entry inherits a default ACL.
    for dir in parent_dirs(files.iter().flat_map(|file| &file.names)) {
        tar.append(&header(stack, &dir, Type::Dir)?.0, None)?;
    }
    tar.finish()
}

/// Returns the attributes of `path` in the merged tree, and its location on the host.
fn header(stack: &[PathBuf], path: &[u8], kind: Type) -> io::Result<(EntryHeader, PathBuf)> {
    let (root, stat) = resolve(stack, path)?.ok_or(io::ErrorKind::NotFound)?;
    let mut head = EntryHeader::new(kind, &escape_path(path), &stat);
    head.xattrs = xattrs(File::open(root)?.as_fd(), path)?;
    Ok((head, root.join(OsStr::from_bytes(path))))
}

/// Returns the topmost entry at `path`, which may be a whiteout, and the root of its layer. Follows no symlinks.
fn resolve<'a>(stack: &'a [PathBuf], path: &[u8]) -> io::Result<Option<(&'a Path, Stat)>> {
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    for root in stack.iter().rev() {
        let found = lookup_path(root, &names)?;
        if found.stat.is_some() || found.hides_lower {
            return Ok(found.stat.map(|stat| (root.as_path(), stat)));
        }
    }
    Ok(None)
}

fn parent_dirs<'a>(names: impl Iterator<Item = &'a Vec<u8>>) -> Paths {
    names.map(Vec::as_slice).flat_map(parents).map(<[u8]>::to_vec).collect()
}

fn parents(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..path.len()).filter(move |end| path[*end] == b'/').map(move |end| &path[..end])
}
