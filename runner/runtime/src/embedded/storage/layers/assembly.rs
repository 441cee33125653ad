//! Completes the files that a layer stores as patches.
//!
//! A patch is unpacked as a file with holes in place of its inherited ranges. They are filled in before the first
//! stack in which the file is visible is mounted, so a chain of patches costs one copy. The patch's digest fixes the
//! result, so all stacks can share it. Assembly writes only to the inherited ranges, and is repeated after a crash.

pub(super) mod deferred;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use rustix::fs::{
    FallocateFlags, FlockOperation, Mode, OFlags, Timespec, Timestamps, fallocate, futimens, openat2,
};
use rustix::io::Errno;
use serde::{Deserialize, Serialize};

use super::LayerStore;
use super::diff::sparse_map;
use super::hard_links::Paths;
use super::indexed::open_content;
use super::lookup::lookup_path;
use super::unpack::BENEATH;
use crate::disk_space::SpaceMeter;
use crate::image::{Compression, Digest, Image, Layer};
use crate::layer_tar::patch::{
    BlockHashes, Region, file_digest, hash_blocks, intersect, stored_regions, subtract,
};
use crate::layer_tar::{Entry, EntryPath, Kind, LayerError, PathKind};

/// The file in a layer's directory that holds its [`Patches`].
const LIST: &str = "patches";
/// The directory that has a marker for each complete file. A marker contains the number of bytes that were copied.
const ASSEMBLED: &str = "assembled";
/// Maximum memory for one layer's [`Patches`].
pub(super) const LIST_BYTES_MAX: usize = 256 << 20;
/// The approximate memory per name, in addition to its variable fields.
const NAME_OVERHEAD_BYTES: usize = 256;

/// The open blobs of an import.
pub(super) type Blobs = BTreeMap<Digest, File>;

/// The patches and the [`deferred`] files of one layer.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Patches {
    files: Vec<PatchedFile>,
    /// Indexes into `files`. Hard links share one.
    names: BTreeMap<Vec<u8>, usize>,
    #[serde(skip)]
    bytes: usize,
}

#[derive(Debug, Serialize, Deserialize)]
struct PatchedFile {
    path: Vec<u8>,
    base: Vec<u8>,
    /// The ranges that the unpacker has not written.
    inherited: Vec<Region>,
    /// `None` for a deferred file, which the layer's digest covers.
    digest: Option<Digest>,
    mtime: (i64, u32),
    /// Set for a deferred file. The layer's tar has its `inherited` ranges in sequence from this offset.
    #[serde(default)]
    tar_offset: Option<u64>,
}

/// Returns how much of [`LIST_BYTES_MAX`] a patch or a hard link to one takes.
pub(super) fn list_bytes(path: &[u8], base: &[u8], regions: usize) -> usize {
    NAME_OVERHEAD_BYTES + 2 * path.len() + base.len() + regions * size_of::<Region>()
}

impl Patches {
    /// Records an entry that was just unpacked, if it is a patch, a deferred file or a link to one. `rest` is its unread
    /// content.
    pub(super) fn record(
        &mut self,
        entry: &Entry,
        tar_offset: Option<u64>,
        rest: &mut impl Read,
    ) -> Result<(), LayerError> {
        if entry.patch.is_none() && tar_offset.is_none() && self.files.is_empty() {
            return Ok(());
        }
        let path = EntryPath::parse(&entry.path)?;
        if !matches!(path.kind()?, PathKind::Entry(_)) {
            return Ok(());
        }
        if self.names.contains_key(&path.joined()) {
            return Err(path.error("replaces a patch in the same layer"));
        }
        if entry.patch.is_some() || tar_offset.is_some() {
            let (base, mut inherited, digest) = match &entry.patch {
                Some(patch) => {
                    let mut digest = [0; 32];
                    rest.read_exact(&mut digest)?;
                    let base = EntryPath::parse(&patch.base)?.joined();
                    (base, patch.inherited.0.clone(), Some(Digest::new(digest)))
                }
                None => (Vec::new(), stored_regions(entry.size, entry.sparse.as_ref()), None),
            };
            self.bytes += list_bytes(&entry.path, &base, inherited.len());
            inherited.retain(|(_, length)| *length > 0);
            self.names.insert(path.joined(), self.files.len());
            self.files.push(PatchedFile {
                path: path.joined(),
                base,
                inherited,
                digest,
                mtime: (entry.mtime_s, entry.mtime_ns),
                tar_offset,
            });
        } else if entry.kind == Kind::HardLink
            && let Some(&number) = self.names.get(&EntryPath::parse(&entry.link)?.joined())
        {
            self.bytes += list_bytes(&entry.path, b"", 0);
            self.names.insert(path.joined(), number);
        }
        if self.bytes > LIST_BYTES_MAX { Err(path.error("exceeds the limit on patches")) } else { Ok(()) }
    }

    pub(super) fn save(&self, layer_dir: &Path) -> io::Result<()> {
        if self.files.is_empty() {
            return Ok(());
        }
        fs::create_dir(layer_dir.join(ASSEMBLED))?;
        fs::write(layer_dir.join(LIST), rmp_serde::to_vec_named(self).map_err(io::Error::other)?)
    }

    fn load(root: &Path) -> io::Result<Patches> {
        match fs::read(root.with_file_name(LIST)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Patches::default()),
            read => rmp_serde::from_slice(&read?).map_err(io::Error::other),
        }
    }
}

/// Returns the bytes that assembly has added to a layer.
pub(super) fn assembled_bytes(layer_dir: &Path) -> u64 {
    let markers = fs::read_dir(layer_dir.join(ASSEMBLED)).into_iter().flatten().flatten();
    markers.filter_map(|marker| fs::read_to_string(marker.path()).ok()?.parse::<u64>().ok()).sum()
}

fn marker(root: &Path, number: usize) -> PathBuf {
    root.with_file_name(ASSEMBLED).join(number.to_string())
}

/// Returns the visible, incomplete files of the layer `roots[level]`, with their markers.
fn pending(roots: &[PathBuf], level: usize) -> io::Result<Vec<(PathBuf, PatchedFile)>> {
    let Patches { files, names, .. } = Patches::load(&roots[level])?;
    // A name that is too long to look up counts as visible.
    let is_hidden = |name: &[u8]| matches!(topmost(&roots[level + 1..], name), Ok(Some(_)));
    let visible: BTreeSet<usize> =
        names.iter().filter(|(name, _)| !is_hidden(name)).map(|(_, number)| *number).collect();
    let files = files.into_iter().enumerate().filter(|(number, _)| visible.contains(number));
    let files = files.map(|(number, file)| (marker(&roots[level], number), file));
    Ok(files.filter(|(marker, _)| !marker.exists()).collect())
}

/// Returns the highest layer that has or hides `path`.
fn topmost(roots: &[PathBuf], path: &[u8]) -> io::Result<Option<usize>> {
    let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
    for (level, root) in roots.iter().enumerate().rev() {
        let found = lookup_path(root, &names)?;
        if found.stat.is_some() || found.hides_lower {
            return Ok(Some(level));
        }
    }
    Ok(None)
}

impl LayerStore {
    fn roots(&self, image: &Image) -> Vec<PathBuf> {
        image.layers.iter().map(|layer| self.layer_dir(&layer.diff_id).join("root")).collect()
    }

    /// Like [`LayerStore::missing`], but also names a blob if only the assembly is left to do, and the blobs that the
    /// assembly may read.
    pub fn blobs_to_import(&self, image: &Image) -> Vec<Digest> {
        let mut blobs = self.missing(image);
        let roots = self.roots(image);
        if blobs.is_empty() {
            let level =
                (0..roots.len()).find(|level| !pending(&roots, *level).is_ok_and(|files| files.is_empty()));
            let Some(level) = level else { return blobs };
            blobs.push(image.layers[level].blob);
        }
        for (layer, root) in image.layers.iter().zip(&roots) {
            if !blobs.contains(&layer.blob) && deferred::has_files(root) {
                blobs.push(layer.blob);
            }
        }
        blobs
    }

    /// Adds the layers of `blobs`. If no layer is missing afterwards, also assembles the image's files, because that
    /// can take longer than a create may.
    pub fn import_image(&self, image: &Image, blobs: &BTreeMap<Digest, File>) -> Result<(), LayerError> {
        let mut bases = Paths::new();
        // The higher layers come first, because their patches decide which files are deferred.
        for layer in image.layers.iter().rev() {
            if let Some(blob) = blobs.get(&layer.blob) {
                self.add_below(layer, blob.try_clone()?, &bases)?;
            }
            let root = self.layer_dir(&layer.diff_id).join("root");
            bases.retain(|base| matches!(topmost(std::slice::from_ref(&root), base), Ok(None)));
            let patches = Patches::load(&root)?.files.into_iter().filter(|file| !file.is_deferred());
            bases.extend(patches.map(|patch| patch.base));
        }
        if self.missing(image).is_empty() { self.assemble(image, blobs) } else { Ok(()) }
    }

    /// Completes the patched and deferred files that are visible in `image`. All layers must be unpacked.
    pub(super) fn assemble(&self, image: &Image, blobs: &Blobs) -> Result<(), LayerError> {
        let roots = self.roots(image);
        for (level, layer) in image.layers.iter().enumerate() {
            let (unwritten, patched): (Vec<_>, Vec<_>) =
                pending(&roots, level)?.into_iter().partition(|(_, file)| file.is_deferred());
            self.unpack_deferred(layer, &roots[level], unwritten, blobs)?;
            for (marker, file) in patched {
                // A compressed copy of a saved disk's layer shares its directory, and is not unpacked itself.
                if layer.compression != Compression::None {
                    return Err(LayerError::Bad(
                        "it is part of a saved disk; use a snapshot instead".to_owned(),
                    ));
                }
                let lock = self.lock(&layer.diff_id, FlockOperation::LockExclusive)?;
                let mut sources = vec![level];
                let stack = Stack { roots: &roots[..=level], layers: &image.layers, blobs };
                if marker.exists() || file.assemble(stack, &marker, &mut sources)? {
                    continue;
                }
                drop(lock);
                // The next import verifies the blobs of these layers, and replaces a corrupt one with a replica.
                for source in sources.into_iter().map(|level| &image.layers[level]) {
                    if source.compression == Compression::None {
                        self.remove_when_unclaimed(&source.diff_id)?;
                    }
                }
                return Err(LayerError::Io(io::Error::other(format!(
                    "/{} does not match its checksum, because an earlier version of it is corrupt; try again, \
                     and the node unpacks its layers again unless a sandbox uses them",
                    file.path.escape_ascii()
                ))));
            }
        }
        Ok(())
    }
}

/// The lowest layers of an image. `roots` and `layers` have the same indexes.
#[derive(Clone, Copy)]
struct Stack<'a> {
    roots: &'a [PathBuf],
    layers: &'a [Layer],
    blobs: &'a Blobs,
}

impl PatchedFile {
    /// Completes the file in the top layer of `stack`, and adds the layers that it reads to `sources`. Returns false if
    /// the result has the wrong digest.
    fn assemble(
        &self,
        stack: Stack<'_>,
        marker: &Path,
        sources: &mut Vec<usize>,
    ) -> Result<bool, LayerError> {
        let (root, lowers) = stack.roots.split_last().expect("the patch's own layer is included");
        let target = self.open(root)?;
        self.clear(&target)?;
        let filled = self.fill(&target, Stack { roots: lowers, ..stack }, SpaceMeter::new(root), sources);
        let verified =
            filled.and_then(|bytes| Ok((Some(digest_of(&target)?) == self.digest).then_some(bytes)));
        let Ok(Some(bytes)) = verified else {
            self.clear(&target)?;
            return verified.map(|_| false);
        };
        self.mark_complete(&target, marker, bytes)?;
        Ok(true)
    }

    fn open(&self, root: &Path) -> Result<File, LayerError> {
        open_file(root, &self.path, OFlags::RDWR)?.ok_or_else(|| self.missing_base())
    }

    fn mark_complete(&self, target: &File, marker: &Path, bytes: u64) -> io::Result<()> {
        let time = Timespec { tv_sec: self.mtime.0, tv_nsec: self.mtime.1.into() };
        futimens(target, &Timestamps { last_access: time, last_modification: time })?;
        target.sync_all()?;
        // The marker must survive a power loss, because a start has no blobs with which to repeat the assembly.
        let mut file = File::create(marker)?;
        file.write_all(bytes.to_string().as_bytes())?;
        file.sync_all()?;
        File::open(marker.parent().expect("a marker is in a directory"))?.sync_all()
    }

    fn clear(&self, target: &File) -> rustix::io::Result<()> {
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        self.inherited.iter().try_for_each(|(offset, length)| fallocate(target, flags, *offset, *length))
    }

    /// Copies each inherited range from the highest layer that stores it. Returns the number of bytes.
    fn fill(
        &self,
        target: &File,
        below: Stack<'_>,
        mut meter: SpaceMeter,
        sources: &mut Vec<usize>,
    ) -> Result<u64, LayerError> {
        let (mut path, mut wanted, mut bytes) = (self.base.clone(), self.inherited.clone(), 0);
        let mut lowers = below.roots;
        while !wanted.is_empty() {
            let level = topmost(lowers, &path)?.ok_or_else(|| self.missing_base())?;
            sources.push(level);
            let source =
                open_file(&lowers[level], &path, OFlags::RDONLY)?.ok_or_else(|| self.missing_base())?;
            let source = open_content(source, &path, lowers, None)?;
            let patches = Patches::load(&lowers[level])?;
            let patch = patches.names.get(&path).and_then(|number| patches.files.get(*number));
            if let Some(file) = patch.filter(|file| file.is_deferred()) {
                let layer = &below.layers[level];
                if layer.compression != Compression::None {
                    return Err(self.missing_base());
                }
                let blob = deferred::blob_of(layer, below.blobs)?;
                for (from, region) in file.locate_in_tar(&wanted) {
                    bytes += copy_region(blob, from, target, region, &mut meter)?;
                }
                break;
            }
            let (base, inherited) =
                patch.map(|patch| (patch.base.clone(), patch.inherited.as_slice())).unwrap_or_default();
            for region in intersect(&subtract(&wanted, inherited), &data_regions(&source)?) {
                bytes += copy_region(&source, region.0, target, region, &mut meter)?;
            }
            (path, wanted, lowers) = (base, intersect(&wanted, inherited), &lowers[..level]);
        }
        Ok(bytes)
    }

    fn missing_base(&self) -> LayerError {
        LayerError::Bad(format!(
            "/{} is stored as a patch, and the image lacks its base; use an earlier checkpoint or a backup",
            self.path.escape_ascii()
        ))
    }
}

/// Fills a region of `target` from the offset `from` of `source`. Returns the number of bytes.
fn copy_region(
    mut source: &File,
    from: u64,
    mut target: &File,
    (offset, length): Region,
    meter: &mut SpaceMeter,
) -> io::Result<u64> {
    meter.charge(length)?;
    source.seek(SeekFrom::Start(from))?;
    target.seek(SeekFrom::Start(offset))?;
    // This shares the blocks on a file system with reflinks.
    io::copy(&mut source.take(length), &mut target)
}

/// Returns `None` unless the layer has a regular file at `path`. Follows no symlinks.
pub(super) fn open_file(root: &Path, path: &[u8], access: OFlags) -> io::Result<Option<File>> {
    let flags = access | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = match openat2(File::open(root)?, path, flags, Mode::empty(), BENEATH) {
        // The last two are a whiteout, without and with `nodev`.
        Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::NXIO | Errno::ACCESS) => return Ok(None),
        opened => File::from(opened?),
    };
    Ok(file.metadata()?.is_file().then_some(file))
}

fn data_regions(file: &File) -> io::Result<Vec<Region>> {
    let size = file.metadata()?.len();
    Ok(stored_regions(size, sparse_map(file, size)?.as_ref()))
}

fn digest_of(file: &File) -> io::Result<Digest> {
    let size = file.metadata()?.len();
    Ok(file_digest(size, hashes_of(file, size)?))
}

fn hashes_of(file: &File, size: u64) -> io::Result<BlockHashes> {
    hash_blocks(size, &data_regions(file)?, |offset, buffer| file.read_exact_at(buffer, offset))
}

/// Returns the size and hashes of the file at `path` in the stack `roots`, if it was assembled from a patch and still
/// has that patch's digest. Other files may be in compressed or lazily loaded layers, which cannot hold a base.
pub(super) fn verified_base(roots: &[PathBuf], path: &[u8], size_max: u64) -> Option<(u64, BlockHashes)> {
    let root = &roots[topmost(roots, path).ok()??];
    let file = open_file(root, path, OFlags::RDONLY).ok()??;
    let size = Some(file.metadata().ok()?.len()).filter(|size| *size <= size_max)?;
    let patches = Patches::load(root).ok()?;
    let digest = patches.files.get(*patches.names.get(path)?)?.digest?;
    let hashes = hashes_of(&file, size).ok()?;
    (file_digest(size, hashes.clone()) == digest).then_some((size, hashes))
}
