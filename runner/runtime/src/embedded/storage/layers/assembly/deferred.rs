//! Leaves the base of a patch in its blob, so that a restore writes one copy of the file instead of two.
//!
//! A *deferred* file is unpacked as a hole, and is listed with its layer's patches. Assembly reads its ranges from the
//! blob. Like a patch, it is completed before the first stack in which it is visible is mounted, for example for a
//! rollback to the save that stored it.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::{Path, PathBuf};

use rustix::fs::{FlockOperation, Mode, OFlags, ioctl_ficlone, open};
use rustix::io::Errno;

use super::super::hard_links::Paths;
use super::super::{LayerStore, verify_blob};
use super::{Blobs, PatchedFile, Patches};
use crate::disk_space::SpaceMeter;
use crate::image::{Compression, Layer};
use crate::layer_tar::patch::{Region, intersect};
use crate::layer_tar::{BlobReader, Entry, EntryPath, Kind, LayerError};

/// Returns whether to defer the bases in a layer that is unpacked into `dir`. With reflinks, all versions of a file
/// share the blocks of its unpacked base, whereas the data in a tar is not aligned for that.
pub(crate) fn saves_a_copy(layer: &Layer, dir: &Path) -> bool {
    let create = || open(dir, OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RUSR);
    let reflink = || -> Result<(), Errno> { ioctl_ficlone(create()?, create()?) };
    layer.compression == Compression::None && reflink() == Err(Errno::OPNOTSUPP)
}

/// Returns whether the entry is a whole file at one of these paths.
pub(crate) fn is_base(entry: &Entry, bases: &Paths) -> bool {
    entry.kind == Kind::File
        && entry.patch.is_none()
        && EntryPath::parse(&entry.path).is_ok_and(|path| bases.contains(&path.joined()))
}

/// Returns whether the layer at `root` has deferred files.
pub(super) fn has_files(root: &Path) -> bool {
    Patches::load(root).is_ok_and(|patches| patches.files.iter().any(PatchedFile::is_deferred))
}

pub(super) fn blob_of<'a>(layer: &Layer, blobs: &'a Blobs) -> Result<&'a File, LayerError> {
    blobs.get(&layer.blob).ok_or_else(|| {
        let message = format!("the files of {} are not all unpacked yet; try again", layer.diff_id);
        LayerError::Io(io::Error::new(io::ErrorKind::NotFound, message))
    })
}

impl LayerStore {
    /// Completes deferred files of the layer at `root`. `files` has their markers, and is in the order of the tar.
    pub(super) fn unpack_deferred(
        &self,
        layer: &Layer,
        root: &Path,
        mut files: Vec<(PathBuf, PatchedFile)>,
        blobs: &Blobs,
    ) -> Result<(), LayerError> {
        if files.is_empty() {
            return Ok(());
        }
        let _lock = self.lock(&layer.diff_id, FlockOperation::LockExclusive)?;
        files.retain(|(marker, _)| !marker.exists());
        if files.is_empty() {
            return Ok(());
        }
        if let Err(error) = self.write_deferred(layer, root, &files, blob_of(layer, blobs)?) {
            for (_, file) in &files {
                file.clear(&file.open(root)?)?;
            }
            return Err(error);
        }
        for (marker, file) in &files {
            let bytes: u64 = file.inherited.iter().map(|(_, length)| length).sum();
            file.mark_complete(&file.open(root)?, marker, bytes)?;
        }
        Ok(())
    }

    /// Writes the files while it verifies the whole blob, which may be a compressed copy of the layer.
    fn write_deferred(
        &self,
        layer: &Layer,
        root: &Path,
        files: &[(PathBuf, PatchedFile)],
        mut blob: &File,
    ) -> Result<(), LayerError> {
        blob.rewind()?;
        let (mut tar, mut meter) = (self.reader(layer, blob.try_clone()?)?, SpaceMeter::new(root));
        for (_, file) in files {
            let mut target = file.open(root)?;
            for (from, (offset, length)) in file.locate_in_tar(&file.inherited) {
                meter.charge(length)?;
                skip_to(&mut tar, from)?;
                target.seek(SeekFrom::Start(offset))?;
                io::copy(&mut tar.by_ref().take(length), &mut target)?;
            }
        }
        io::copy(&mut tar, &mut io::sink())?;
        verify_blob(layer, tar.digest(), &self.layer_dir(&layer.diff_id))
    }
}

fn skip_to(tar: &mut BlobReader, position: u64) -> io::Result<()> {
    let gap = position.checked_sub(tar.position()).ok_or(io::ErrorKind::InvalidData)?;
    io::copy(&mut tar.by_ref().take(gap), &mut io::sink()).map(drop)
}

impl PatchedFile {
    pub(super) fn is_deferred(&self) -> bool {
        self.tar_offset.is_some()
    }

    /// Returns the parts of `wanted` that are not holes of this deferred file, each after its offset in the tar.
    pub(super) fn locate_in_tar(&self, wanted: &[Region]) -> Vec<(u64, Region)> {
        let (mut index, mut start) = (0, self.tar_offset.expect("the file is deferred"));
        let mut located = Vec::new();
        for (offset, length) in intersect(wanted, &self.inherited) {
            while self.inherited[index].0 + self.inherited[index].1 <= offset {
                start += self.inherited[index].1;
                index += 1;
            }
            located.push((start + (offset - self.inherited[index].0), (offset, length)));
        }
        located
    }
}
