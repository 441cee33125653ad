//! `RUN --mount`. Mounts are provided as an extra layer on top of the image. The command's output layer is
//! then split, because writes inside a mount do not belong to the image.
//!
//! ```text
//!  image ── mount layer ── command's writes ──▶ image diff + one diff per cache
//! ```

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fs::File;
use std::io::{self, Seek};
use std::sync::Arc;

use atoll_runtime::layer_tar::{TarWriter, Type, WHITEOUT_PREFIX};

use super::BuildError;
use super::layer_builder::{LayerBuilder, Merge, head};
use super::mount_flag::{Mount, MountKind};
use super::selection::SourceMatch;
use super::tree::{Kind, Node, Tree, display_path, join};

/// The directory that holds a cache's files within its layer.
const CACHE_ROOT: &[u8] = b"cache";
/// A cache that grows beyond this is dropped, and the next build starts with an empty one.
pub const MAX_CACHE_MOUNT_BYTES: u64 = 5 << 30;

/// A mount and its contents.
#[derive(Debug, Clone)]
pub struct ResolvedMount {
    pub mount: Mount,
    /// `None` for an empty directory.
    pub tree: Option<Arc<Tree>>,
    /// Path in the tree, with symbolic links resolved.
    pub source: Vec<u8>,
}

impl ResolvedMount {
    /// Creates a cache mount with the files saved by earlier RUNs.
    pub fn from_cache(mount: Mount, tree: Arc<Tree>) -> ResolvedMount {
        ResolvedMount { mount, tree: Some(tree), source: CACHE_ROOT.to_vec() }
    }

    /// Resolves the mount's source in `tree`. Fails if the source does not exist.
    pub fn resolve(mount: Mount, tree: Arc<Tree>, line: usize) -> Result<ResolvedMount, BuildError> {
        let source = tree.resolve(mount.source.as_bytes())?;
        if tree.get(&source).is_none() {
            let place = if mount.from.is_some() { "there" } else { "in the build context" };
            return Err(BuildError::at(line, format!("--mount: /{} is not {place}", mount.source)));
        }
        Ok(ResolvedMount { mount, tree: Some(tree), source })
    }

    fn empty_dir(&self) -> Node {
        match self.mount.kind {
            MountKind::Cache { mode, uid, gid, .. } => Node::dir(mode, uid, gid, 0),
            MountKind::Tmpfs => Node::dir(0o1777, 0, 0, 0),
            MountKind::Bind => Node::dir(0o755, 0, 0, 0),
        }
    }
}

/// Writes the layer that overlays `mounts` on `image`. Returns their targets with symlinks resolved.
pub fn write_mounts(
    mounts: &[ResolvedMount],
    line: usize,
    image: &Tree,
    out: &mut File,
) -> Result<Vec<Vec<u8>>, BuildError> {
    let mut builder = LayerBuilder::new(image, line);
    let mut targets = Vec::new();
    for resolved in mounts {
        let target = image.resolve(resolved.mount.target.trim_start_matches('/').as_bytes())?;
        if target.is_empty() {
            return Err(BuildError::at(line, "--mount: the target cannot be /"));
        }
        builder.remove_subtree(&target);
        let empty;
        let (tree, node) = match &resolved.tree {
            Some(tree) => (Some(&**tree), tree.get(&resolved.source)),
            None => {
                empty = resolved.empty_dir();
                (None, Some(&empty))
            }
        };
        match (node, tree) {
            (Some(node), tree) if node.is_dir() => {
                builder.insert_dir(&target, node)?;
                if image.descendants(&target).next().is_some() {
                    builder.make_opaque(&target);
                }
                if let Some(tree) = tree
                    && let Some(source) = SourceMatch::new(tree, &resolved.source)
                {
                    builder.copy_dir(tree, &source, &target, Merge::Extract)?;
                }
            }
            (Some(node), Some(tree)) => builder.copy_file(tree, node, &target)?,
            _ => {
                return Err(BuildError::at(
                    line,
                    format!("--mount: nothing to mount at /{}", display_path(&target)),
                ));
            }
        }
        targets.push(target);
    }
    builder.write(out)?;
    Ok(targets)
}

/// A command's output layer, split into changes to the image and changes to each mount.
#[derive(Debug)]
pub struct Parts {
    /// `None` if nothing outside the mounts changed.
    pub image: Option<File>,
    /// Changes by mount index. Unchanged mounts are omitted.
    pub mounts: BTreeMap<usize, File>,
}

/// Splits the command's layer `diff`, which must be read with `TarKind::Archive` so that whiteouts appear as
/// regular files.
pub fn split(diff: &Tree, image: &Tree, targets: &[Vec<u8>]) -> Result<Parts, BuildError> {
    let failed = |error: io::Error| BuildError::io("write a layer", error);
    let mut image_entries = Vec::new();
    let mut mount_entries: BTreeMap<usize, Vec<(Vec<u8>, &Node)>> = BTreeMap::new();
    for (path, node) in diff.descendants(b"") {
        match mount_of(path, targets) {
            None => image_entries.push((path.to_vec(), node)),
            Some((index, Some(relative))) => {
                mount_entries.entry(index).or_default().push((join(CACHE_ROOT, relative), node));
            }
            // The command deleted the mount point. A real mount would have prevented that, so it is ignored.
            Some((_, None)) => {}
        }
    }
    prune_mount_ancestors(&mut image_entries, image, targets);
    let write = |entries: &[(Vec<u8>, &Node)]| {
        let mut out = tempfile::tempfile_in(diff.scratch()).map_err(failed)?;
        write_entries(diff, entries, &mut out).map_err(failed)?;
        out.rewind().map_err(failed)?;
        Ok::<File, BuildError>(out)
    };
    Ok(Parts {
        image: (!image_entries.is_empty()).then(|| write(&image_entries)).transpose()?,
        mounts: mount_entries
            .iter()
            .map(|(index, entries)| Ok((*index, write(entries)?)))
            .collect::<Result<_, BuildError>>()?,
    })
}

/// Writes a whole cache as one layer. Returns `None` if it exceeds [`MAX_CACHE_MOUNT_BYTES`].
pub fn write_cache(cache: &Tree) -> Result<Option<File>, BuildError> {
    let failed = |error: io::Error| BuildError::io("write a cache", error);
    let bytes = |node: &Node| if let Kind::File(content) = &node.kind { content.stored } else { 0 };
    if cache.descendants(b"").map(|(_, node)| bytes(node)).sum::<u64>() > MAX_CACHE_MOUNT_BYTES {
        return Ok(None);
    }
    let entries: Vec<_> = cache.descendants(b"").map(|(path, node)| (path.to_vec(), node)).collect();
    let mut out = tempfile::tempfile_in(cache.scratch()).map_err(failed)?;
    write_entries(cache, &entries, &mut out).map_err(failed)?;
    out.rewind().map_err(failed)?;
    Ok(Some(out))
}

/// Returns the innermost mount that contains `path`, and the path relative to it. The relative path is `None`
/// for a whiteout of the mount point itself.
fn mount_of<'a>(path: &'a [u8], targets: &[Vec<u8>]) -> Option<(usize, Option<&'a [u8]>)> {
    let within = |(index, target): (usize, &Vec<u8>)| {
        let found = match path.strip_prefix(target.as_slice()) {
            Some(b"") => Some(b"".as_slice()),
            Some(rest) => rest.strip_prefix(b"/"),
            None => None,
        };
        let is_deletion = found.is_none() && path == whiteout_path(target);
        (found.is_some() || is_deletion).then_some((target.len(), index, found))
    };
    let innermost =
        targets.iter().enumerate().filter_map(within).max_by_key(|(length, index, _)| (*length, *index));
    innermost.map(|(_, index, found)| (index, found))
}

fn whiteout_path(target: &[u8]) -> Vec<u8> {
    let (dir, name) = match target.iter().rposition(|byte| *byte == b'/') {
        Some(at) => (&target[..at], &target[at + 1..]),
        None => (&b""[..], target),
    };
    join(dir, &[WHITEOUT_PREFIX, name].concat())
}

/// Drops directories that are in the layer only as ancestors of a mount point.
fn prune_mount_ancestors(entries: &mut Vec<(Vec<u8>, &Node)>, image: &Tree, targets: &[Vec<u8>]) {
    let is_ancestor = |path: &[u8]| {
        targets.iter().any(|target| target.strip_prefix(path).is_some_and(|rest| rest.starts_with(b"/")))
    };
    let same = |path: &[u8], node: &Node| {
        image.get(path).is_none_or(|existing| {
            (existing.mode, existing.uid, existing.gid) == (node.mode, node.uid, node.gid)
        })
    };
    let mut needed: BTreeSet<Vec<u8>> = BTreeSet::new();
    for (path, node) in entries.iter() {
        if !(node.is_dir() && is_ancestor(path) && same(path, node)) {
            needed.extend((0..path.len()).filter(|at| path[*at] == b'/').map(|end| path[..end].to_vec()));
            needed.insert(path.clone());
        }
    }
    entries.retain(|(path, _)| needed.contains(path));
}

/// Writes `entries` as a tar, preserving hard links between them.
fn write_entries(tree: &Tree, entries: &[(Vec<u8>, &Node)], out: &mut File) -> io::Result<()> {
    let mut tar = TarWriter::new(&mut *out);
    let mut first_names: HashMap<_, &[u8]> = HashMap::new();
    for (path, node) in entries {
        let mut head = head(path, node);
        let Kind::File(content) = &node.kind else {
            tar.append(&head, None)?;
            continue;
        };
        if let Some(first) = first_names.get(&content.file_id()) {
            (head.kind, head.link) = (Type::HardLink, first.to_vec());
            tar.append(&head, None)?;
            continue;
        }
        first_names.insert(content.file_id(), path);
        (head.size, head.sparse) = (content.size, content.sparse.clone());
        tar.append_stored(&head, tree.read(content)?)?;
    }
    tar.finish()
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use atoll_runtime::Compression;
    use atoll_runtime::layer_tar::EntryHeader;

    use super::*;
    use crate::build::tree::{Hashing, TarKind};

    /// Builds a tree from `(path, content)` pairs. A trailing slash marks a directory, and content `=path` a
    /// hard link.
    fn tree(entries: &[(&str, &str)]) -> Tree {
        let mut out = tempfile::tempfile().unwrap();
        let mut tar = TarWriter::new(&mut out);
        for (path, text) in entries {
            let mut head = EntryHeader::marker(path.trim_end_matches('/').as_bytes());
            if path.ends_with('/') {
                (head.kind, head.mode) = (Type::Dir, 0o755);
            } else if let Some(first) = text.strip_prefix('=') {
                (head.kind, head.link) = (Type::HardLink, first.as_bytes().to_vec());
            }
            head.size = if head.kind == Type::File { text.len() as u64 } else { 0 };
            tar.append_stored(&head, text.as_bytes()).unwrap();
        }
        tar.finish().unwrap();
        read(out)
    }

    fn read(tar: File) -> Tree {
        let mut tree = Tree::new(std::env::temp_dir());
        tree.apply_tar(tar, Compression::None, TarKind::Archive, Hashing::Disabled).unwrap();
        tree
    }

    /// Paths with the content of files. A hard link is shown as `=` and the file's first path.
    fn listing(tar: Option<File>) -> Vec<String> {
        let Some(tar) = tar else { return Vec::new() };
        let tree = read(tar);
        let mut names: HashMap<_, String> = HashMap::new();
        let line = |(path, node): (&[u8], &Node)| {
            let path = display_path(path);
            let Kind::File(content) = &node.kind else { return format!("{path}/") };
            if let Some(first) = names.get(&content.file_id()) {
                return format!("{path}={first}");
            }
            names.insert(content.file_id(), path.clone());
            let mut text = String::new();
            tree.read(content).unwrap().read_to_string(&mut text).unwrap();
            format!("{path}:{text}")
        };
        tree.descendants(b"").map(line).collect()
    }

    fn parts(diff: &[(&str, &str)], targets: &[&str]) -> (Vec<String>, Vec<(usize, Vec<String>)>) {
        let targets: Vec<Vec<u8>> = targets.iter().map(|target| target.as_bytes().to_vec()).collect();
        let parts = split(&tree(diff), &tree(&[("root/", "")]), &targets).unwrap();
        let mounts = parts.mounts.into_iter().map(|(index, tar)| (index, listing(Some(tar))));
        (listing(parts.image), mounts.collect())
    }

    #[test]
    fn writes_go_to_image_or_innermost_mount() {
        let diff = [
            ("root/", ""),
            ("root/c/", ""),
            ("root/c/a", "1"),
            ("root/c/.wh.old", ""),
            ("root/c/in/", ""),
            ("root/c/in/b", "2"),
            ("root/cc", "3"),
            ("root/.wh.c", ""),
        ];

        let (image, mounts) = parts(&diff, &["root/c", "root/c/in"]);

        assert_eq!(image, ["root/", "root/cc:3"]);
        let outer = ["cache/", "cache/.wh.old:", "cache/a:1"].map(str::to_owned).to_vec();
        let inner = ["cache/", "cache/b:2"].map(str::to_owned).to_vec();
        assert_eq!(mounts, [(0, outer), (1, inner)]);
        assert_eq!(parts(&diff[..3], &["root/c"]).0, [""; 0], "ancestors of a mount point are not a change");
    }

    /// uv and pnpm hard-link packages from their cache like this.
    #[test]
    fn hard_link_into_cache_keeps_content_in_both_layers() {
        let diff = [("c/", ""), ("c/x", "text"), ("venv/", ""), ("venv/x", "=c/x"), ("venv/y", "=c/x")];

        let (image, mounts) = parts(&diff, &["c"]);

        assert_eq!(image, ["venv/", "venv/x:text", "venv/y=venv/x"]);
        assert_eq!(mounts, [(0, vec!["cache/".to_owned(), "cache/x:text".to_owned()])]);
    }
}
