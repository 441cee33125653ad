//! Plans a layer on top of an image, and writes it as a tar.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;

use atoll_runtime::layer_tar::{EntryHeader, OPAQUE_NAME, TarWriter, Type, escape_path};

use super::BuildError;
use super::accounts::Owner;
use super::chmod::Chmod;
use super::selection::SourceMatch;
use super::tree::{Kind, Node, Tree, display_path, join, resolve_links};

pub struct LayerBuilder<'a> {
    image: &'a Tree,
    /// Overrides the owner of the copied files and new parent directories.
    pub owner: Option<Owner>,
    /// Overrides the mode of the copied files.
    pub chmod: Option<&'a Chmod>,
    /// The mode of new parent directories.
    pub parent_mode: u32,
    line: usize,
    /// Entries by path in the image. Parents sort before their children.
    planned: BTreeMap<Vec<u8>, PlannedEntry<'a>>,
    source_count: usize,
}

/// What happens to the existing files below the destination of a directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Merge {
    /// A directory gets the source's owner and mode. It is an error to replace it with a file, or a file with it.
    Update,
    /// Like `Update`, but a directory keeps its owner and mode.
    KeepDirs,
    /// An entry replaces whatever has its name, as with `tar --extract`.
    Extract,
}

struct PlannedEntry<'a> {
    node: Node,
    origin: Option<Origin<'a>>,
}

#[derive(Clone, Copy)]
struct Origin<'a> {
    /// The tree that holds the file's content.
    tree: &'a Tree,
    /// Numbers the sources. Hard links are preserved only within one.
    source: usize,
}

impl<'a> LayerBuilder<'a> {
    /// Creates a builder that preserves owners and modes.
    pub fn new(image: &'a Tree, line: usize) -> LayerBuilder<'a> {
        let planned = BTreeMap::new();
        LayerBuilder { image, owner: None, chmod: None, parent_mode: 0o755, line, planned, source_count: 0 }
    }

    /// Looks up a path in the image with the planned changes.
    pub fn get(&self, path: &[u8]) -> Option<&Node> {
        self.planned.get(path).map(|planned| &planned.node).or_else(|| self.image.get(path))
    }

    pub fn resolve(&self, path: &[u8]) -> Result<Vec<u8>, BuildError> {
        resolve_links(path, |path| self.get(path))
    }

    /// Removes the planned entries at and below `target`.
    pub fn remove_subtree(&mut self, target: &[u8]) {
        // `0` is the byte after `/`.
        let below = self.planned.range([target, b"/"].concat()..[target, b"0"].concat());
        for path in below.map(|(path, _)| path.clone()).chain([target.to_vec()]).collect::<Vec<_>>() {
            self.planned.remove(&path);
        }
    }

    /// Adds this directory as given, overriding its owner and mode in the image.
    pub fn insert_dir(&mut self, target: &[u8], node: &Node) -> Result<(), BuildError> {
        self.make_dirs(target)?;
        self.insert(target.to_vec(), node.clone());
        Ok(())
    }

    /// Hides the image's entries below `dir`.
    pub fn make_opaque(&mut self, dir: &[u8]) {
        self.insert(join(dir, OPAQUE_NAME), Node::empty_file());
    }

    /// Copies the contents of a directory into `dest`, creating `dest` if needed.
    pub fn copy_dir(
        &mut self,
        tree: &'a Tree,
        source: &SourceMatch<'_>,
        dest: &[u8],
        merge: Merge,
    ) -> Result<(), BuildError> {
        let origin = self.next_origin(tree);
        self.make_dirs(dest)?;
        for (relative, node) in &source.contents {
            let target = self.resolve_parent(&join(dest, relative))?;
            let replaces = merge == Merge::Extract && !node.is_implied;
            if !node.is_dir() {
                self.add_file(origin, node, target, merge)?;
            } else if replaces {
                self.make_dirs(split(&target).0)?;
                self.insert(target, self.with_overrides(node));
            } else {
                let target = self.resolve(&target)?;
                let exists = self.get(&target).is_some();
                self.make_dirs(&target)?;
                match (merge, exists) {
                    (Merge::KeepDirs | Merge::Extract, true) => {}
                    (Merge::Extract, false) => self.insert(target, (*node).clone()),
                    _ => self.insert(target, self.with_overrides(node)),
                }
            }
        }
        Ok(())
    }

    pub fn copy_file(&mut self, tree: &'a Tree, node: &Node, target: &[u8]) -> Result<(), BuildError> {
        let (origin, target) = (self.next_origin(tree), self.resolve_parent(target)?);
        self.add_file(origin, node, target, Merge::Update)
    }

    /// Adds a directory and its ancestors, copied from the image or newly created. Existing directories must also
    /// be in the layer, because the topmost layer determines a directory's owner and mode.
    pub fn make_dirs(&mut self, path: &[u8]) -> Result<(), BuildError> {
        for end in (1..=path.len()).filter(|end| path.get(*end).is_none_or(|byte| *byte == b'/')) {
            let dir = &path[..end];
            let Owner { uid, gid } = self.owner.unwrap_or_default();
            let node = match self.get(dir) {
                Some(node) if !node.is_dir() => {
                    return Err(self.error(format!("/{} exists and is not a directory", display_path(dir))));
                }
                Some(_) if self.planned.contains_key(dir) => continue,
                Some(node) => node.clone(),
                None => Node::dir(self.parent_mode, uid, gid, 0),
            };
            self.insert(dir.to_vec(), node);
        }
        Ok(())
    }

    pub fn with_overrides(&self, node: &Node) -> Node {
        let mut node = node.clone();
        if let Some(owner) = self.owner {
            (node.uid, node.gid) = (owner.uid, owner.gid);
        }
        if let Some(chmod) = self.chmod.filter(|_| !matches!(node.kind, Kind::Symlink(_))) {
            node.mode = chmod.apply(node.mode, node.is_dir() || node.mode & 0o111 != 0);
        }
        node
    }

    fn add_file(
        &mut self,
        origin: Origin<'a>,
        node: &Node,
        target: Vec<u8>,
        merge: Merge,
    ) -> Result<(), BuildError> {
        if self.get(&target).is_some_and(Node::is_dir) {
            if merge != Merge::Extract {
                return Err(
                    self.error(format!("/{} is a directory and cannot become a file", display_path(&target)))
                );
            }
            self.remove_subtree(&target);
        }
        if matches!(node.kind, Kind::Device) {
            return Err(self.error(format!("/{} would be a device", display_path(&target))));
        }
        self.make_dirs(split(&target).0)?;
        self.planned.insert(target, PlannedEntry { node: self.with_overrides(node), origin: Some(origin) });
        Ok(())
    }

    fn insert(&mut self, path: Vec<u8>, node: Node) {
        self.planned.insert(path, PlannedEntry { node, origin: None });
    }

    /// Follows the symlinks above `path`, but not one at the path itself.
    fn resolve_parent(&self, path: &[u8]) -> Result<Vec<u8>, BuildError> {
        let (dir, name) = split(path);
        Ok(join(&self.resolve(dir)?, name))
    }

    fn next_origin(&mut self, tree: &'a Tree) -> Origin<'a> {
        self.source_count += 1;
        Origin { tree, source: self.source_count }
    }

    fn error(&self, reason: String) -> BuildError {
        BuildError::at(self.line, reason)
    }

    /// Returns `false` if nothing is planned and there is no layer.
    pub fn write(self, out: &mut File) -> Result<bool, BuildError> {
        if self.planned.is_empty() {
            return Ok(false);
        }
        let failed = |error: std::io::Error| BuildError::io("write a layer", error);
        let mut tar = TarWriter::new(&mut *out);
        let mut first_paths = HashMap::new();
        for (path, PlannedEntry { node, origin }) in &self.planned {
            let stored_path = match (path.strip_suffix(OPAQUE_NAME), &node.kind, origin) {
                // Only the marker from `make_opaque` is a file without a source.
                (Some(dir), Kind::File(_), None) => [&escape_path(dir)[..], OPAQUE_NAME].concat(),
                _ => escape_path(path),
            };
            let mut head = head(&stored_path, node);
            match (&node.kind, origin) {
                (Kind::File(content), Some(Origin { tree, source })) => {
                    let first = *first_paths.entry((*source, content.file_id())).or_insert(path);
                    if first != path {
                        (head.kind, head.link) = (Type::HardLink, escape_path(first));
                        tar.append(&head, None).map_err(failed)?;
                        continue;
                    }
                    head.size = content.size;
                    head.sparse = content.sparse.clone();
                    tar.append_stored(&head, tree.read(content).map_err(failed)?).map_err(failed)?;
                }
                _ => tar.append(&head, None).map_err(failed)?,
            }
        }
        tar.finish().map_err(failed)?;
        Ok(true)
    }
}

pub fn head(path: &[u8], node: &Node) -> EntryHeader {
    let mut head = EntryHeader::marker(path);
    head.mode = node.mode;
    (head.uid, head.gid) = (node.uid, node.gid);
    (head.mtime_s, head.mtime_ns) = (node.mtime_s, node.mtime_ns);
    head.xattrs = node.xattrs.clone();
    head.kind = match &node.kind {
        Kind::File(_) => Type::File,
        Kind::Dir => Type::Dir,
        Kind::Symlink(target) => {
            head.link = target.clone();
            Type::Symlink
        }
        Kind::Fifo | Kind::Device => Type::Fifo,
    };
    head
}

fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (b"", path),
    }
}
