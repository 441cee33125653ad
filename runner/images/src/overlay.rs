//! The combined effect of consecutive layers, by the rules of overlayfs.
//!
//! Paths are relative to the root and have no slash at either end. The root's path is empty.

use std::collections::BTreeMap;
use std::ops::Bound;

use atoll_runtime::layer_tar::{EntryPath, LayerError, PathKind};

#[derive(Debug, Clone)]
pub(crate) enum Node<T> {
    Whiteout,
    Dir {
        /// `None` if no layer has an entry for the directory itself.
        inode: Option<T>,
        /// Whether the directory hides the layers below the tree.
        is_opaque: bool,
    },
    Leaf(T),
}

impl<T> Node<T> {
    pub(crate) fn inode(&self) -> Option<&T> {
        match self {
            Node::Whiteout => None,
            Node::Dir { inode, .. } => inode.as_ref(),
            Node::Leaf(inode) => Some(inode),
        }
    }

    pub(crate) fn hides_lower(&self) -> bool {
        !matches!(self, Node::Dir { is_opaque: false, .. })
    }
}

/// A tree of inodes. Hard links are clones of a `T`.
///
/// A marker applies only to lower layers, wherever it is in the tar. Call [`Overlay::apply_marker`] for all entries of a
/// layer before adding any of them.
#[derive(Debug, Clone)]
pub(crate) struct Overlay<T> {
    /// By path, so a directory precedes its contents.
    pub(crate) nodes: BTreeMap<Vec<u8>, Node<T>>,
}

impl<T> Default for Overlay<T> {
    fn default() -> Overlay<T> {
        Overlay { nodes: BTreeMap::new() }
    }
}

impl<T: Clone> Overlay<T> {
    /// Applies a whiteout or an opaque marker, and ignores any other entry.
    pub(crate) fn apply_marker(&mut self, path: &EntryPath<'_>) -> Result<(), LayerError> {
        match path.kind()? {
            PathKind::Whiteout(name) => self.replace(path.sibling(name), Node::Whiteout),
            // Overlayfs ignores this marker on the root.
            PathKind::Opaque if path.parent() != b"." => {
                let inode = match self.nodes.get(&path.parent()) {
                    Some(Node::Dir { inode, .. }) => inode.clone(),
                    _ => None,
                };
                self.replace(path.parent(), Node::Dir { inode, is_opaque: true });
            }
            _ => {}
        }
        Ok(())
    }

    /// Adds a directory, which keeps the contents of an existing directory.
    pub(crate) fn add_dir(&mut self, path: Vec<u8>, inode: T) {
        let is_opaque = self.nodes.get(&path).is_some_and(Node::hides_lower);
        self.insert(path, Node::Dir { inode: Some(inode), is_opaque });
    }

    /// Adds anything but a directory.
    pub(crate) fn add_leaf(&mut self, path: Vec<u8>, inode: T) {
        self.replace(path, Node::Leaf(inode));
    }

    /// Returns the inode that a hard link to `path` shares, or `None` if `path` is missing or a directory.
    pub(crate) fn link_target(&self, path: &[u8]) -> Option<T> {
        match self.nodes.get(path) {
            Some(Node::Leaf(inode)) => Some(inode.clone()),
            _ => None,
        }
    }

    /// Returns the nodes below a directory with their full paths, parents first.
    pub(crate) fn descendants<'a>(
        &'a self,
        dir: &[u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a Node<T>)> + use<'a, T> {
        let range: (Bound<Vec<u8>>, Bound<Vec<u8>>) = match dir {
            b"" => (Bound::Excluded(Vec::new()), Bound::Unbounded),
            // `0` is the byte after `/`.
            dir => (Bound::Included([dir, b"/"].concat()), Bound::Excluded([dir, b"0"].concat())),
        };
        self.nodes.range(range).map(|(path, node)| (path.as_slice(), node))
    }

    /// Inserts a node and removes everything below its path.
    fn replace(&mut self, path: Vec<u8>, node: Node<T>) {
        let hidden: Vec<Vec<u8>> = self.descendants(&path).map(|(path, _)| path.to_vec()).collect();
        for path in hidden {
            self.nodes.remove(&path);
        }
        self.insert(path, node);
    }

    fn insert(&mut self, path: Vec<u8>, node: Node<T>) {
        for ancestor in ancestors(&path) {
            if let Some(replaced @ (Node::Whiteout | Node::Leaf(_))) = self.nodes.get_mut(ancestor) {
                *replaced = Node::Dir { inode: None, is_opaque: true };
            }
        }
        self.nodes.insert(path, node);
    }
}

/// Returns the path of the file that a layer's entry adds, or `None` for a marker.
pub(crate) fn added_path(path: &EntryPath<'_>) -> Result<Option<Vec<u8>>, LayerError> {
    Ok(match path.kind()? {
        PathKind::Root => Some(Vec::new()),
        PathKind::Entry(_) => Some(path.joined()),
        PathKind::Whiteout(_) | PathKind::Opaque | PathKind::Ignored => None,
    })
}

/// Returns the directories that contain `path`, starting with the root.
pub(crate) fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(end, _)| end);
    std::iter::once(0).chain(ends).map(|end| &path[..end])
}
