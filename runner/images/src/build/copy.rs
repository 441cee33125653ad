//! COPY and ADD. The layer is written directly from trees without running a sandbox, so no program in the
//! image has to be trusted.
//!
//! The semantics match BuildKit: a directory's contents are copied rather than the directory itself, and
//! symlinks in the destination path are resolved within the image. An existing destination keeps its owner
//! and mode, while new directories get the new owner.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fs::File;
use std::io::Write;

use atoll_runtime::layer_tar::{EntryHeader, OPAQUE_NAME, TarWriter, Type, escape_path};

use super::BuildError;
use super::accounts::{Owner, resolve_owner};
use super::archive::read_archive;
use super::pattern::{Ignore, Pattern, clean};
use super::plan::CopyStep;
use super::preselected;
use super::tree::{Kind, Node, Tree, display_path, join, sha256_of};

/// The sources of a COPY and their names at the destination, found before anything is written.
#[derive(Debug)]
pub struct Selection<'a> {
    pub tree: Cow<'a, Tree>,
    /// Matched sources, with full paths in the tree and symlinks resolved.
    pub found: Vec<SourceMatch>,
}

#[derive(Debug)]
pub struct SourceMatch {
    pub path: Vec<u8>,
    /// For a file, its name relative to the destination.
    pub name: Vec<u8>,
    /// For a directory, the path of its contents relative to the destination.
    pub subdir: Vec<u8>,
}

/// A file that ADD has downloaded.
#[derive(Debug)]
pub struct Fetched {
    pub name: String,
    pub content: File,
    pub mtime_s: i64,
    pub sha256: [u8; 32],
}

/// Finds the sources of a COPY. A missing source, or a wildcard that matches nothing, is an error.
pub fn select<'a>(step: &CopyStep, tree: &'a Tree, line: usize) -> Result<Selection<'a>, BuildError> {
    if step.archive.is_some() {
        return preselected::select(step, tree, line);
    }
    let mut found = Vec::new();
    for raw_source in &step.sources {
        let before = found.len();
        // With --parents, the directories before `/./` are not recreated at the destination.
        let (prefix, rest) = raw_source.split_once("/./").unwrap_or(("", raw_source));
        let source = &if prefix.is_empty() { rest.to_owned() } else { format!("{prefix}/{rest}") };
        let pattern =
            if step.parents { Pattern::from_source_recursive(source) } else { Pattern::from_source(source) };
        let matches: Vec<Vec<u8>> = match pattern {
            Some(Ok(pattern)) => {
                tree.paths().filter(|path| pattern.matches(path)).map(<[u8]>::to_vec).collect()
            }
            Some(Err(reason)) => return Err(BuildError::at(line, reason)),
            None => vec![source.as_bytes().to_vec()],
        };
        for path in matches {
            let mut name = path.rsplit(|byte| *byte == b'/').next().unwrap_or_default().to_vec();
            let mut place = Vec::new();
            if step.parents {
                let relative = path.get(prefix.len()..).unwrap_or_default();
                name = relative.strip_prefix(b"/").unwrap_or(relative).to_vec();
                place.clone_from(&name);
            }
            let resolved = tree.resolve(&path)?;
            if tree.get(&resolved).is_some() {
                found.push(SourceMatch { path: resolved, name, subdir: place });
            }
        }
        if found.len() == before {
            let place = if step.from.is_some() { "there" } else { "in the build context" };
            return Err(BuildError::at(line, format!("/{source} is not {place}")));
        }
    }
    if step.exclude.is_empty() {
        return Ok(Selection { tree: Cow::Borrowed(tree), found });
    }
    let exclude = Ignore::parse(&step.exclude.join("\n")).map_err(|reason| BuildError::at(line, reason))?;
    let is_excluded = |path: &[u8]| {
        found.iter().any(|found| match path.strip_prefix(found.path.as_slice()) {
            Some(b"") => exclude.is_ignored(path.rsplit(|byte| *byte == b'/').next().unwrap_or_default()),
            Some(below) if found.path.is_empty() => exclude.is_ignored(below),
            Some(below) => below.strip_prefix(b"/").is_some_and(|below| exclude.is_ignored(below)),
            None => false,
        })
    };
    let mut rest = tree.clone();
    rest.retain(|path, _| !is_excluded(path));
    found.retain(|found| rest.get(&found.path).is_some());
    Ok(Selection { tree: Cow::Owned(rest), found })
}

impl<'a> Selection<'a> {
    /// Selects a single path and its descendants.
    pub fn single(tree: &'a Tree, path: Vec<u8>) -> Selection<'a> {
        let found = SourceMatch { path, name: Vec::new(), subdir: Vec::new() };
        Selection { tree: Cow::Borrowed(tree), found: vec![found] }
    }
}

impl Selection<'_> {
    /// Hashes the names, types, owners, modes and contents of the selected files, but not their timestamps.
    pub fn digest(&self, mut update: impl FnMut(&[u8])) -> Result<(), BuildError> {
        for found in &self.found {
            update(b"source");
            update(&found.name);
            if !found.subdir.is_empty() {
                update(&found.subdir);
            }
            let top = self.tree.get(&found.path).into_iter().map(|node| (found.path.as_slice(), node));
            for (path, node) in top.chain(self.tree.descendants(&found.path)) {
                let relative = path.get(found.path.len()..).unwrap_or_default();
                update(&(relative.len() as u64).to_le_bytes());
                update(relative);
                update(format!("{:o} {} {}", node.mode, node.uid, node.gid).as_bytes());
                match &node.kind {
                    Kind::File(content) => {
                        update(b"file");
                        let sha256 = match content.sha256 {
                            Some(sha256) => sha256,
                            None => self
                                .tree
                                .read(content)
                                .and_then(|mut input| sha256_of(&mut input))
                                .map_err(|error| BuildError::io("read a file to copy", error))?,
                        };
                        update(&sha256);
                        update(format!("{:?}", content.sparse).as_bytes());
                    }
                    Kind::Dir => update(b"dir"),
                    Kind::Symlink(target) => {
                        update(b"link");
                        update(target);
                    }
                    Kind::Fifo => update(b"fifo"),
                    Kind::Device => update(b"device"),
                }
            }
        }
        Ok(())
    }
}

/// Writes the layer that `step` adds to `image`. Returns `false` if nothing changes and there is no layer.
pub fn write_copy(
    step: &CopyStep,
    line: usize,
    selection: &Selection<'_>,
    fetched: &[Fetched],
    image: &Tree,
    out: &mut File,
) -> Result<bool, BuildError> {
    let owner = step.chown.as_deref().map(|text| resolve_owner(text, image)).transpose();
    let owner = owner.map_err(|reason| BuildError::at(line, reason))?;
    let inline = inline_tree(step, fetched, image)?;
    let archives = unpack_archives(step, selection, line)?;
    let keeps_dirs = step.archive.is_some();
    let mut builder = LayerBuilder { owner, chmod: step.chmod, keeps_dirs, ..LayerBuilder::new(image, line) };
    let dest = image.resolve(step.dest.path.trim_start_matches('/').as_bytes())?;
    let dest_is_dir = step.dest.is_dir || image.get(&dest).is_some_and(Node::is_dir);
    for (index, found) in selection.found.iter().enumerate() {
        if let Some(archive) = archives.get(&index) {
            builder.copy_dir(archive, b"", &dest)?;
            continue;
        }
        match selection.tree.get(&found.path) {
            Some(node) if node.is_dir() => {
                builder.copy_dir(&selection.tree, &found.path, &join(&dest, &found.subdir))?;
            }
            Some(node) => {
                let into = dest_is_dir || step.parents;
                let target = if into { join(&dest, &found.name) } else { dest.clone() };
                builder.copy_file(&selection.tree, node, &target)?;
            }
            None => {}
        }
    }
    let names = step.inline.iter().map(|(name, _)| name).chain(fetched.iter().map(|fetched| &fetched.name));
    for name in names {
        let name = clean(name).into_bytes();
        let target = if dest_is_dir { join(&dest, &name) } else { dest.clone() };
        let node = inline
            .get(&name)
            .ok_or_else(|| BuildError::at(line, "the source has no file name; add one to the destination"))?;
        builder.copy_file(&inline, node, &target)?;
    }
    builder.write(out)
}

/// Writes a layer with a root-owned directory and its parents. Returns `false` if the directory exists.
pub fn write_dir(path: &str, line: usize, image: &Tree, out: &mut File) -> Result<bool, BuildError> {
    let mut builder = LayerBuilder::new(image, line);
    let dir = image.resolve(path.trim_start_matches('/').as_bytes())?;
    match image.get(&dir) {
        Some(node) if node.is_dir() => return Ok(false),
        Some(_) => return Err(BuildError::at(line, format!("{path} exists and is not a directory"))),
        None => builder.add_parents(&join(&dir, b"x"))?,
    }
    builder.write(out)
}

/// A layer that is being planned on top of an image.
pub(super) struct LayerBuilder<'a> {
    image: &'a Tree,
    owner: Option<Owner>,
    chmod: Option<u32>,
    /// Whether existing directories below the destination keep their owner and mode.
    keeps_dirs: bool,
    line: usize,
    /// Entries by path in the image. Parents sort before their children.
    planned: BTreeMap<Vec<u8>, PlannedEntry<'a>>,
}

struct PlannedEntry<'a> {
    node: Node,
    /// The tree that holds the file's content.
    tree: Option<&'a Tree>,
}

impl<'a> LayerBuilder<'a> {
    /// Creates a builder that preserves owners and modes.
    pub(super) fn new(image: &'a Tree, line: usize) -> LayerBuilder<'a> {
        LayerBuilder { image, owner: None, chmod: None, keeps_dirs: false, line, planned: BTreeMap::new() }
    }

    /// Removes the planned entries at and below `target`.
    pub(super) fn remove_subtree(&mut self, target: &[u8]) {
        let is_below =
            |path: &[u8]| path.strip_prefix(target).is_some_and(|rest| rest.is_empty() || rest[0] == b'/');
        self.planned.retain(|path, _| !is_below(path));
    }

    /// Adds this directory as given, overriding its owner and mode in the image.
    pub(super) fn insert_dir(&mut self, target: &[u8], node: &Node) -> Result<(), BuildError> {
        self.add_parents(target)?;
        self.ensure_dir_or_absent(target)?;
        self.planned.insert(target.to_vec(), PlannedEntry { node: node.clone(), tree: None });
        Ok(())
    }

    /// Hides the image's entries below `dir`.
    pub(super) fn make_opaque(&mut self, dir: &[u8]) {
        self.planned.insert(join(dir, OPAQUE_NAME), PlannedEntry { node: Node::empty_file(), tree: None });
    }

    /// Copies the contents of directory `source` into `dest`, creating `dest` if needed.
    pub(super) fn copy_dir(&mut self, tree: &'a Tree, source: &[u8], dest: &[u8]) -> Result<(), BuildError> {
        self.add_parents(&join(dest, b"x"))?;
        if self.image.get(dest).is_none() {
            // Created by this copy, so it gets the owner and mode of the source.
            if let Some(node) = tree.get(source).filter(|_| !source.is_empty()) {
                let node = self.with_overrides(node);
                self.planned.insert(dest.to_vec(), PlannedEntry { node, tree: None });
            }
        }
        for (path, node) in tree.descendants(source) {
            let relative = path[source.len()..].strip_prefix(b"/").unwrap_or(&path[source.len()..]);
            let target = join(dest, relative);
            match node.is_dir() {
                false => self.copy_file(tree, node, &target)?,
                true => {
                    let target = self.image.resolve(&target)?;
                    self.add_parents(&target)?;
                    self.ensure_dir_or_absent(&target)?;
                    let kept = self.image.get(&target).filter(|_| self.keeps_dirs).cloned();
                    let node = kept.unwrap_or_else(|| self.with_overrides(node));
                    self.planned.insert(target, PlannedEntry { node, tree: None });
                }
            }
        }
        Ok(())
    }

    pub(super) fn copy_file(&mut self, tree: &'a Tree, node: &Node, target: &[u8]) -> Result<(), BuildError> {
        // A symlink at the target itself is replaced. Symlinks in its parent path are followed.
        let (dir, name) = split(target);
        let target = join(&self.image.resolve(dir)?, name);
        let existing = self.planned.get(&target).map(|planned| &planned.node).or(self.image.get(&target));
        if target.is_empty() || existing.is_some_and(Node::is_dir) {
            return Err(
                self.error(format!("/{} is a directory and cannot become a file", display_path(&target)))
            );
        }
        if matches!(node.kind, Kind::Device) {
            return Err(self.error(format!("/{} would be a device", display_path(&target))));
        }
        self.add_parents(&target)?;
        let node = self.with_overrides(node);
        self.planned.insert(target, PlannedEntry { node, tree: Some(tree) });
        Ok(())
    }

    /// Adds the ancestors of `path`, copied from the image or newly created. Existing directories must also
    /// be in the layer, because the topmost layer determines a directory's owner and mode.
    fn add_parents(&mut self, path: &[u8]) -> Result<(), BuildError> {
        for end in (0..path.len()).filter(|at| path[*at] == b'/') {
            let dir = &path[..end];
            self.ensure_dir_or_absent(dir)?;
            if self.planned.contains_key(dir) {
                continue;
            }
            let node = match self.image.get(dir) {
                Some(node) => node.clone(),
                None => {
                    let owner = self.owner.unwrap_or(Owner { uid: 0, gid: 0 });
                    Node::dir(0o755, owner.uid, owner.gid, 0)
                }
            };
            self.planned.insert(dir.to_vec(), PlannedEntry { node, tree: None });
        }
        Ok(())
    }

    fn ensure_dir_or_absent(&self, path: &[u8]) -> Result<(), BuildError> {
        let existing = self.planned.get(path).map(|planned| &planned.node).or(self.image.get(path));
        match existing {
            Some(node) if !node.is_dir() => {
                Err(self.error(format!("/{} exists and is not a directory", display_path(path))))
            }
            _ => Ok(()),
        }
    }

    fn with_overrides(&self, node: &Node) -> Node {
        let mut node = node.clone();
        if let Some(owner) = self.owner {
            (node.uid, node.gid) = (owner.uid, owner.gid);
        }
        if let Some(mode) = self.chmod.filter(|_| !matches!(node.kind, Kind::Symlink(_))) {
            node.mode = mode;
        }
        node
    }

    fn error(&self, reason: String) -> BuildError {
        BuildError::at(self.line, reason)
    }

    pub(super) fn write(self, out: &mut File) -> Result<bool, BuildError> {
        if self.planned.is_empty() {
            return Ok(false);
        }
        let failed = |error: std::io::Error| BuildError::io("write a layer", error);
        let mut tar = TarWriter::new(&mut *out);
        for (path, PlannedEntry { node, tree }) in &self.planned {
            let stored_path = match (path.strip_suffix(OPAQUE_NAME), &node.kind, tree) {
                // Only the marker from `make_opaque` is a file without a source.
                (Some(dir), Kind::File(_), None) => [&escape_path(dir)[..], OPAQUE_NAME].concat(),
                _ => escape_path(path),
            };
            let mut head = head(&stored_path, node);
            match (&node.kind, tree) {
                (Kind::File(content), Some(tree)) => {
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

/// Unpacks the ADD sources that are archives, regardless of file name. The result is keyed by index in the
/// selection.
fn unpack_archives(
    step: &CopyStep,
    selection: &Selection<'_>,
    line: usize,
) -> Result<BTreeMap<usize, Tree>, BuildError> {
    let mut archives = BTreeMap::new();
    for (index, found) in selection.found.iter().enumerate().filter(|_| step.unpack) {
        if let Some(Node { kind: Kind::File(content), .. }) = selection.tree.get(&found.path)
            && let Some(archive) = read_archive(&selection.tree, content, line)?
        {
            archives.insert(index, archive);
        }
    }
    Ok(archives)
}

pub(super) fn head(path: &[u8], node: &Node) -> EntryHeader {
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

/// Builds a tree of the here-documents and downloaded files.
fn inline_tree(step: &CopyStep, fetched: &[Fetched], image: &Tree) -> Result<Tree, BuildError> {
    let failed = |error: std::io::Error| BuildError::io("write a here-document", error);
    let mut tree = Tree::new(image.scratch().to_owned());
    for (name, body) in &step.inline {
        let mut file = tempfile::tempfile_in(image.scratch()).map_err(failed)?;
        file.write_all(body.as_bytes()).map_err(failed)?;
        tree.insert_file(clean(name).as_bytes(), 0o644, 0, file).map_err(failed)?;
    }
    for Fetched { name, content, mtime_s, .. } in fetched {
        // Docker uses this mode for downloads, too.
        let content = content.try_clone().map_err(failed)?;
        tree.insert_file(clean(name).as_bytes(), 0o600, *mtime_s, content).map_err(failed)?;
    }
    Ok(tree)
}

fn split(path: &[u8]) -> (&[u8], &[u8]) {
    match path.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&path[..at], &path[at + 1..]),
        None => (b"", path),
    }
}
