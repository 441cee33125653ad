//! Fixes the attributes of unlisted directories: those that contain entries of a layer but have no entry of
//! their own. Layers are unpacked independently and shared between images, so such a directory is created as
//! root with mode 755. In a stack it must keep the owner and mode from the layers below. The stack therefore
//! gets an extra top layer that contains only directories with the correct attributes.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, lsetxattr};

use super::diff::xattrs;
use super::lookup::{is_dir, lookup_path};
use crate::layer_tar::LayerError;

pub const MODE: u32 = 0o755;
/// Limits the lookups for one stack to a few seconds of work.
const LOOKUPS_MAX: usize = 2_000_000;

/// Paths of unlisted directories, without leading or trailing slashes.
pub type Unlisted = BTreeSet<Vec<u8>>;

pub struct Layer {
    pub root: PathBuf,
    pub unlisted: Unlisted,
}

/// Writes the paths in the NUL-terminated format that [`read`] parses.
pub fn write(path: &Path, unlisted: &Unlisted) -> io::Result<()> {
    fs::write(path, unlisted.iter().flat_map(|path| path.iter().chain(b"\0")).copied().collect::<Vec<_>>())
}

pub fn read(path: &Path) -> io::Result<Unlisted> {
    let bytes = fs::read(path)?;
    Ok(bytes.split(|byte| *byte == 0).filter(|path| !path.is_empty()).map(<[u8]>::to_vec).collect())
}

/// Creates the top layer for `layers` (lowest first) and returns its number of directories. Creates nothing
/// if the stack does not need one.
pub fn create_top(layers: &[Layer], top: &Path) -> Result<u64, LayerError> {
    let mut resolver = OriginResolver { layers, remaining: LOOKUPS_MAX };
    let mut covered = BTreeSet::new();
    // Directories whose contents all come from one layer.
    let mut single_layer: BTreeSet<&[u8]> = BTreeSet::new();
    for path in layers.iter().skip(1).flat_map(|layer| &layer.unlisted).collect::<BTreeSet<_>>() {
        if parent(path).is_some_and(|parent| single_layer.contains(parent)) {
            single_layer.insert(path);
            continue;
        }
        match resolver.origin(path)? {
            Origin { listed: Some(_), above: 1.. } => {
                covered.extend(std::iter::successors(Some(path.as_slice()), |path| parent(path)));
            }
            Origin { listed: None, above: 0 | 1 } => drop(single_layer.insert(path)),
            _ => {}
        }
    }
    if covered.is_empty() {
        return Ok(0);
    }
    fs::DirBuilder::new().mode(MODE).create(top)?;
    fs::set_permissions(top, fs::Permissions::from_mode(MODE))?;
    for path in &covered {
        fs::DirBuilder::new().mode(0o700).create(top.join(OsStr::from_bytes(path)))?;
    }
    // Go bottom-up, because creating an entry changes its parent's mtime.
    for path in covered.iter().rev() {
        let dir = top.join(OsStr::from_bytes(path));
        match resolver.origin(path)?.listed {
            Some(layer) => copy_attributes(&dir, &layer.root.join(OsStr::from_bytes(path)))?,
            None => fs::set_permissions(&dir, fs::Permissions::from_mode(MODE))?,
        }
    }
    Ok(covered.len() as u64)
}

/// The layer that provides a directory's attributes.
struct Origin<'a> {
    listed: Option<&'a Layer>,
    /// Number of higher layers in which the directory is unlisted.
    above: usize,
}

struct OriginResolver<'a> {
    layers: &'a [Layer],
    remaining: usize,
}

impl<'a> OriginResolver<'a> {
    fn origin(&mut self, path: &[u8]) -> Result<Origin<'a>, LayerError> {
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        let mut above = 0;
        for layer in self.layers.iter().rev() {
            self.remaining = self.remaining.checked_sub(1).ok_or_else(|| {
                LayerError::Bad("too many directories have no tar entry in the image's layers".to_owned())
            })?;
            let entry = lookup_path(&layer.root, &names)?;
            match entry.stat {
                Some(stat) if !is_dir(&stat) => break,
                Some(_) if !layer.unlisted.contains(path) => {
                    return Ok(Origin { listed: Some(layer), above });
                }
                Some(_) => above += 1,
                None => {}
            }
            if entry.hides_lower {
                break;
            }
        }
        Ok(Origin { listed: None, above })
    }
}

fn parent(path: &[u8]) -> Option<&[u8]> {
    path.iter().rposition(|byte| *byte == b'/').map(|end| &path[..end])
}

fn copy_attributes(dir: &Path, source: &Path) -> io::Result<()> {
    let metadata = fs::metadata(source)?;
    chown(dir, Some(metadata.uid()), Some(metadata.gid()))?;
    fs::set_permissions(dir, fs::Permissions::from_mode(metadata.mode() & 0o7777))?;
    for (name, value) in xattrs(fs::File::open(source)?.as_fd(), b".")? {
        lsetxattr(dir, name.as_slice(), &value, XattrFlags::empty())?;
    }
    fs::File::open(dir)?.set_modified(metadata.modified()?)
}
