//! A merged view of a stack of tars (an image, an uploaded context or an archive) that does not unpack them.
//! It indexes the offset of each file's content in its tar. All functions may block on disk I/O.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use atoll_runtime::Compression;
use atoll_runtime::layer_tar::{
    BlobDecoder, Entry, EntryPath, Kind as EntryKind, LayerError, LinkResolver, SparseMap, TarReader,
};
use ring::digest::{Context, SHA256};

use super::BuildError;
use crate::overlay::{Overlay, added_path, ancestors};

/// Maximum entries per tree, which keeps the index below a gigabyte of memory.
pub const ENTRIES_MAX: usize = 2_000_000;
/// Maximum decompressed size of a tar.
pub const TAR_BYTES_MAX: u64 = 256 << 30;
/// Files in [`CACHED_FILES`] above this size are not cached.
const MAX_CACHED_FILE_BYTES: u64 = 1 << 20;
/// Files whose content is kept in memory, to resolve the names in `--chown`.
const CACHED_FILES: [&[u8]; 2] = [b"etc/passwd", b"etc/group"];
const LINKS_MAX: usize = 40;

#[derive(Debug, Clone)]
pub struct Node {
    pub kind: Kind,
    pub mode: u32,
    pub uid: u32,
    pub gid: u32,
    pub mtime_s: i64,
    pub mtime_ns: u32,
    pub xattrs: Vec<(Vec<u8>, Vec<u8>)>,
    /// Whether this is a directory that has no entry of its own in a tar.
    pub is_implied: bool,
}

#[derive(Debug, Clone)]
pub enum Kind {
    File(Content),
    Dir,
    Symlink(Vec<u8>),
    Fifo,
    Device,
}

#[derive(Debug, Clone)]
pub struct Content {
    origin: usize,
    offset: u64,
    /// Number of bytes in the tar. For a sparse file, the total length of its data regions.
    pub stored: u64,
    pub size: u64,
    pub sparse: Option<SparseMap>,
    /// Hash of the stored bytes. Always set for tars that are read with [`Hashing::Contents`].
    pub sha256: Option<[u8; 32]>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Hashing {
    Contents,
    Disabled,
}

impl Content {
    /// Returns an ID that is shared only by hard links to the same file.
    pub fn file_id(&self) -> (usize, u64) {
        (self.origin, self.offset)
    }
}

/// How the entries of a tar are interpreted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TarKind {
    /// An OCI layer. Whiteouts delete, and a path that leaves the root is an error.
    Layer,
    /// No name has a special meaning. Paths are cleaned as Docker cleans those of sources.
    Archive,
    /// Like an archive, but root owns everything, because the uploader's user has no meaning in the image.
    Context,
}

/// Paths are relative to the root and clean, without a slash at either end. The root is the empty path.
#[derive(Debug, Clone)]
pub struct Tree {
    overlay: Overlay<Arc<Node>>,
    origins: Vec<Arc<Origin>>,
    cached_files: HashMap<Vec<u8>, Vec<u8>>,
    scratch: PathBuf,
}

#[derive(Debug)]
struct Origin {
    blob: File,
    compression: Compression,
    /// A decompressed copy, created on the first read.
    decompressed: OnceLock<File>,
}

impl Tree {
    /// Creates a tree with only its root. Decompressed copies are unnamed temporary files in `scratch`.
    pub fn new(scratch: PathBuf) -> Tree {
        let mut overlay = Overlay::default();
        overlay.add_dir(Vec::new(), Arc::new(Node::dir(0o755, 0, 0, 0)));
        Tree { overlay, origins: Vec::new(), cached_files: HashMap::new(), scratch }
    }

    /// Applies a tar on top of the tree's current files.
    pub fn apply_tar(
        &mut self,
        blob: File,
        compression: Compression,
        tar_kind: TarKind,
        hashing: Hashing,
    ) -> Result<(), BuildError> {
        let origin = self.origins.len();
        let read = (|| {
            let mut file = blob.try_clone()?;
            file.rewind()?;
            let counter = Arc::new(AtomicU64::new(0));
            let counted = CountingReader {
                input: BlobDecoder::new(file, compression, TAR_BYTES_MAX)?,
                counter: counter.clone(),
            };
            let mut applier = TarApplier { tree: self, origin, tar_kind, hashing, counter };
            applier.run(TarReader::new(counted))
        })();
        read.map_err(|error: io::Error| BuildError::Context(error.to_string()))?;
        self.origins.push(Arc::new(Origin { blob, compression, decompressed: OnceLock::new() }));
        Ok(())
    }

    pub fn scratch(&self) -> &Path {
        &self.scratch
    }

    pub fn get(&self, path: &[u8]) -> Option<&Node> {
        self.overlay.nodes.get(path)?.inode().map(Arc::as_ref)
    }

    /// Returns all descendants of a directory with their full paths, parents first.
    pub fn descendants<'a>(&'a self, dir: &[u8]) -> impl Iterator<Item = (&'a [u8], &'a Node)> + use<'a> {
        self.overlay.descendants(dir).filter_map(|(path, node)| Some((path, &**node.inode()?)))
    }

    pub fn paths(&self) -> impl Iterator<Item = &[u8]> {
        self.overlay.nodes.iter().filter(|(_, node)| node.inode().is_some()).map(|(path, _)| path.as_slice())
    }

    /// Resolves symlinks in `path` without escaping the tree. Components that do not exist are left
    /// unchanged.
    pub fn resolve(&self, path: &[u8]) -> Result<Vec<u8>, BuildError> {
        resolve_links(path, |path| self.get(path))
    }

    /// Returns the cached content of `/etc/passwd` or `/etc/group`.
    pub fn cached_file(&self, path: &str) -> &[u8] {
        self.cached_files.get(path.as_bytes()).map(Vec::as_slice).unwrap_or_default()
    }

    /// Reads the stored bytes of a file from their start.
    pub fn read(&self, content: &Content) -> io::Result<impl Read> {
        let origin = self.origins[content.origin].clone();
        origin.decompressed(&self.scratch)?;
        Ok(Region { origin, at: content.offset, remaining: content.stored })
    }

    /// Adds a file whose content is the whole of `blob`.
    pub fn insert_file(&mut self, path: &[u8], mode: u32, mtime_s: i64, blob: File) -> io::Result<()> {
        let size = blob.metadata()?.len();
        let origin = self.origins.len();
        self.origins.push(Arc::new(Origin {
            blob,
            compression: Compression::None,
            decompressed: OnceLock::new(),
        }));
        let content = Content { origin, offset: 0, stored: size, size, sparse: None, sha256: None };
        let node = Node { kind: Kind::File(content), ..Node::dir(mode, 0, 0, mtime_s) };
        self.overlay.add_leaf(path.to_vec(), Arc::new(node));
        Ok(())
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&[u8], &Node) -> bool) {
        self.overlay
            .nodes
            .retain(|path, node| path.is_empty() || node.inode().is_some_and(|node| keep(path, node)));
    }

    /// Adds a node, and the directories above it that are missing.
    fn add(&mut self, path: Vec<u8>, node: Arc<Node>) {
        for ancestor in ancestors(&path) {
            if !self.get(ancestor).is_some_and(Node::is_dir) {
                let implied = Node { is_implied: true, ..Node::dir(0o755, 0, 0, 0) };
                self.overlay.add_dir(ancestor.to_vec(), Arc::new(implied));
            }
        }
        match node.is_dir() {
            true => self.overlay.add_dir(path, node),
            false => self.overlay.add_leaf(path, node),
        }
    }
}

impl Node {
    pub fn dir(mode: u32, uid: u32, gid: u32, mtime_s: i64) -> Node {
        Node { kind: Kind::Dir, mode, uid, gid, mtime_s, mtime_ns: 0, xattrs: Vec::new(), is_implied: false }
    }

    /// An empty file.
    pub fn empty_file() -> Node {
        let content = Content { origin: 0, offset: 0, stored: 0, size: 0, sparse: None, sha256: None };
        Node { kind: Kind::File(content), ..Node::dir(0, 0, 0, 0) }
    }

    pub fn is_dir(&self) -> bool {
        matches!(self.kind, Kind::Dir)
    }
}

/// Applies one tar to the tree.
struct TarApplier<'a> {
    tree: &'a mut Tree,
    origin: usize,
    tar_kind: TarKind,
    hashing: Hashing,
    counter: Arc<AtomicU64>,
}

/// An entry that has been read, but not yet added to the tree.
enum Addition {
    Node(Arc<Node>),
    HardLink { target: Vec<u8> },
}

impl TarApplier<'_> {
    fn run<R: Read>(&mut self, mut tar: TarReader<R>) -> io::Result<()> {
        let bad = |error: LayerError| io::Error::other(error.to_string());
        // A layer's files are added after all of its markers.
        let mut deferred = Vec::new();
        let mut links = LinkResolver::default();
        while let Some(mut entry) = tar.next_entry().map_err(bad)? {
            check_entry_count(self.tree.overlay.nodes.len().max(deferred.len()))?;
            if self.tar_kind == TarKind::Layer {
                links.resolve(&mut entry).map_err(bad)?;
                let parsed = EntryPath::parse(&entry.path).map_err(bad)?;
                self.tree.overlay.apply_marker(&parsed).map_err(bad)?;
                let Some(path) = added_path(&parsed).map_err(bad)? else { continue };
                // Nothing but a directory replaces the root.
                if path.is_empty() && entry.kind != EntryKind::Dir {
                    continue;
                }
                let addition = self.read_entry(&mut tar, &path, entry)?;
                deferred.push((path, addition));
            } else {
                let path = clean(&entry.path);
                let addition = self.read_entry(&mut tar, &path, entry)?;
                self.add(path, addition)?;
            }
        }
        deferred.into_iter().try_for_each(|(path, addition)| self.add(path, addition))?;
        tar.drain()
    }

    fn read_entry<R: Read>(
        &mut self,
        tar: &mut TarReader<R>,
        path: &[u8],
        entry: Entry,
    ) -> io::Result<Addition> {
        let kind = match entry.kind {
            EntryKind::File => Kind::File(self.content(tar, path, &entry)?),
            EntryKind::Dir => Kind::Dir,
            EntryKind::Symlink => Kind::Symlink(entry.link.clone()),
            EntryKind::Fifo => Kind::Fifo,
            EntryKind::Device => Kind::Device,
            EntryKind::HardLink => return Ok(Addition::HardLink { target: clean(&entry.link) }),
        };
        let id = |id: u64| match self.tar_kind {
            TarKind::Context => 0,
            _ => u32::try_from(id).unwrap_or(u32::MAX),
        };
        Ok(Addition::Node(Arc::new(Node {
            kind,
            mode: entry.mode & 0o7777,
            uid: id(entry.uid),
            gid: id(entry.gid),
            mtime_s: entry.mtime_s,
            mtime_ns: entry.mtime_ns,
            xattrs: entry.xattrs,
            is_implied: false,
        })))
    }

    fn add(&mut self, path: Vec<u8>, addition: Addition) -> io::Result<()> {
        check_entry_count(self.tree.overlay.nodes.len())?;
        let node = match addition {
            Addition::Node(node) => node,
            Addition::HardLink { target } => {
                let Some(first) = self.tree.overlay.link_target(&target) else {
                    let (path, target) = (display_path(&path), display_path(&target));
                    return Err(io::Error::other(format!(
                        "/{path} is a hard link to /{target}, which is missing"
                    )));
                };
                if let Some(bytes) = self.tree.cached_files.get(&target).cloned() {
                    self.cache_file(&path, bytes);
                }
                first
            }
        };
        self.tree.add(path, node);
        Ok(())
    }

    fn content<R: Read>(
        &mut self,
        tar: &mut TarReader<R>,
        path: &[u8],
        entry: &Entry,
    ) -> io::Result<Content> {
        let offset = self.counter.load(Ordering::Relaxed);
        let mut stored = entry.size;
        if let Some(map) = &entry.sparse {
            stored = map.0.iter().map(|(_, length)| length).sum();
        }
        let mut sha256 = None;
        if CACHED_FILES.contains(&path) && stored <= MAX_CACHED_FILE_BYTES {
            let mut bytes = Vec::new();
            tar.read_to_end(&mut bytes)?;
            sha256 = Some(sha256_of(&mut bytes.as_slice())?);
            self.cache_file(path, bytes);
        } else if self.hashing == Hashing::Contents {
            sha256 = Some(sha256_of(tar)?);
        }
        Ok(Content {
            origin: self.origin,
            offset,
            stored,
            size: entry.size,
            sparse: entry.sparse.clone(),
            sha256,
        })
    }

    fn cache_file(&mut self, path: &[u8], content: Vec<u8>) {
        if CACHED_FILES.contains(&path) {
            self.tree.cached_files.insert(path.to_vec(), content);
        }
    }
}

fn check_entry_count(count: usize) -> io::Result<()> {
    if count >= ENTRIES_MAX {
        return Err(io::Error::other(format!("more than {ENTRIES_MAX} files")));
    }
    Ok(())
}

impl Origin {
    fn decompressed(&self, scratch: &Path) -> io::Result<&File> {
        if self.compression == Compression::None {
            return Ok(&self.blob);
        }
        if let Some(decompressed) = self.decompressed.get() {
            return Ok(decompressed);
        }
        let mut blob = self.blob.try_clone()?;
        blob.rewind()?;
        let mut copy = tempfile::tempfile_in(scratch)?;
        io::copy(&mut BlobDecoder::new(blob, self.compression, TAR_BYTES_MAX)?, &mut copy)?;
        Ok(self.decompressed.get_or_init(|| copy))
    }
}

/// Part of an uncompressed tar, read without moving the file's cursor.
struct Region {
    origin: Arc<Origin>,
    at: u64,
    remaining: u64,
}

impl Read for Region {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let wanted = buffer.len().min(usize::try_from(self.remaining).unwrap_or(usize::MAX));
        if wanted == 0 {
            return Ok(0);
        }
        let file = self.origin.decompressed.get().unwrap_or(&self.origin.blob);
        let count = file.read_at(&mut buffer[..wanted], self.at)?;
        if count == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.at += count as u64;
        self.remaining -= count as u64;
        Ok(count)
    }
}

/// Counts the bytes that are read.
struct CountingReader<R> {
    input: R,
    counter: Arc<AtomicU64>,
}

impl<R: Read> Read for CountingReader<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.input.read(buffer)?;
        self.counter.fetch_add(count as u64, Ordering::Relaxed);
        Ok(count)
    }
}

/// Implements [`Tree::resolve`] for any source of nodes.
pub fn resolve_links<'a>(
    path: &[u8],
    get: impl Fn(&[u8]) -> Option<&'a Node>,
) -> Result<Vec<u8>, BuildError> {
    let mut todo: Vec<Vec<u8>> = names(path).rev().map(<[u8]>::to_vec).collect();
    let mut at: Vec<u8> = Vec::new();
    let mut links = 0;
    while let Some(name) = todo.pop() {
        if name == b".." {
            at.truncate(at.iter().rposition(|byte| *byte == b'/').unwrap_or(0));
            continue;
        }
        let next = join(&at, &name);
        let Some(Node { kind: Kind::Symlink(target), .. }) = get(&next) else {
            at = next;
            continue;
        };
        links += 1;
        if links > LINKS_MAX {
            return Err(BuildError::Context(format!("/{} has too many symbolic links", display_path(path))));
        }
        if target.starts_with(b"/") {
            at.clear();
        }
        todo.extend(names(target).rev().map(<[u8]>::to_vec));
    }
    Ok(at)
}

pub fn sha256_of(input: &mut impl Read) -> io::Result<[u8; 32]> {
    let mut context = Context::new(&SHA256);
    let mut chunk = vec![0; 64 * 1024];
    loop {
        let count = input.read(&mut chunk)?;
        if count == 0 {
            break;
        }
        context.update(&chunk[..count]);
    }
    let mut bytes = [0; 32];
    bytes.copy_from_slice(context.finish().as_ref());
    Ok(bytes)
}

pub fn join(dir: &[u8], name: &[u8]) -> Vec<u8> {
    match (dir.is_empty(), name.is_empty()) {
        (true, _) => name.to_vec(),
        (_, true) => dir.to_vec(),
        _ => [dir, b"/", name].concat(),
    }
}

pub fn display_path(path: &[u8]) -> String {
    String::from_utf8_lossy(path).escape_debug().to_string()
}

fn names(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/').filter(|name| !name.is_empty() && *name != b".")
}

/// Like [`super::pattern::clean`], for paths that may not be UTF-8.
fn clean(path: &[u8]) -> Vec<u8> {
    let mut parts: Vec<&[u8]> = Vec::new();
    for name in names(path) {
        match name {
            b".." => drop(parts.pop()),
            name => parts.push(name),
        }
    }
    parts.join(&b'/')
}

#[cfg(test)]
mod tests {
    use atoll_runtime::layer_tar::{EntryHeader, TarWriter, Type};

    use super::*;

    /// Applies tars whose entries are written as `dir/`, `file` or `link>target`, and lists the result.
    fn stack(tar_kind: TarKind, tars: &[&str]) -> Result<String, BuildError> {
        let mut tree = Tree::new(std::env::temp_dir());
        for entries in tars {
            let mut blob = tempfile::tempfile().unwrap();
            let mut tar = TarWriter::new(&mut blob);
            for entry in entries.split(' ') {
                let (path, target) = entry.split_once(['>', '@']).unwrap_or((entry, ""));
                let mut head = EntryHeader::marker(path.trim_end_matches('/').as_bytes());
                if path.ends_with('/') {
                    head.kind = Type::Dir;
                } else if entry.contains('@') {
                    (head.kind, head.link) = (Type::Symlink, target.into());
                } else if !target.is_empty() {
                    (head.kind, head.link) = (Type::HardLink, target.into());
                }
                tar.append(&head, None).unwrap();
            }
            tar.finish().unwrap();
            tree.apply_tar(blob, Compression::None, tar_kind, Hashing::Disabled)?;
        }
        assert_eq!(tree.paths().count(), tree.descendants(b"").count() + 1);
        let name = |(path, node): (&[u8], &Node)| display_path(path) + if node.is_dir() { "/" } else { "" };
        Ok(tree.descendants(b"").map(name).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn layers_stack_as_in_overlayfs() {
        let cases: [(&[&str], &str); 10] = [
            (&["d/ d/a d.x d0", ".wh.d"], "d.x d0"),
            (&["d/a", "d/b"], "d/ d/a d/b"),
            (&["d/a", "d"], "d"),
            (&["d", "d/a"], "d/ d/a"),
            (&["d/a", ".wh.d", "d/b"], "d/ d/b"),
            (&["a", "b>a", ".wh.a"], "b"),
            // A marker does not affect its own layer, even if it comes last.
            (&["d/a", "d/b .wh.d"], "d/ d/b"),
            (&["d/e/a", "d/e/b d/.wh..wh..opq"], "d/ d/e/ d/e/b"),
            // The root cannot be opaque.
            (&["a", ".wh..wh..opq b"], "a b"),
            (&["a", ".wh..wh.atoll.wh.a"], ".wh.a a"),
        ];
        for (layers, expected) in cases {
            assert_eq!(stack(TarKind::Layer, layers).unwrap(), expected, "{layers:?}");
        }
    }

    #[test]
    fn paths_lead_through_symlinks_of_their_own_layer_only() {
        assert_eq!(stack(TarKind::Layer, &["d/ l@d l/a b>l/a"]).unwrap(), "b d/ d/a l");
        assert_eq!(stack(TarKind::Layer, &["d/ l@d", "l/a"]).unwrap(), "d/ l/ l/a");
    }

    #[test]
    fn markers_in_an_archive_are_ordinary_files() {
        assert_eq!(stack(TarKind::Archive, &["a", ".wh.a"]).unwrap(), ".wh.a a");
    }

    #[test]
    fn hard_link_to_a_deleted_file_is_rejected() {
        let error = stack(TarKind::Layer, &["a", ".wh.a", "b>a"]).unwrap_err().to_string();
        assert!(error.contains("/b is a hard link to /a, which is missing"), "{error}");
    }
}
