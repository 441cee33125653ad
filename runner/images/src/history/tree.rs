//! The combined effect of consecutive layers, by the rules of overlayfs.

use std::collections::BTreeMap;
use std::rc::Rc;

use atoll_runtime::layer_tar::{EntryPath, Kind, LayerError, PathKind};

use super::listing::{Inode, Lister, OpenLayer};

#[derive(Clone)]
pub(super) enum Node {
    Whiteout,
    Dir {
        /// `None` if no layer has an entry for the directory itself.
        inode: Option<Rc<Inode>>,
        /// Whether the directory hides the layers below the tree.
        is_opaque: bool,
    },
    Leaf(Rc<Inode>),
}

impl Node {
    pub(super) fn inode(&self) -> Option<&Rc<Inode>> {
        match self {
            Node::Whiteout => None,
            Node::Dir { inode, .. } => inode.as_ref(),
            Node::Leaf(inode) => Some(inode),
        }
    }

    pub(super) fn hides_lower(&self) -> bool {
        !matches!(self, Node::Dir { is_opaque: false, .. })
    }
}

#[derive(Clone, Default)]
pub(super) struct Tree {
    /// By relative path, so a directory precedes its contents. The root's path is empty.
    pub(super) nodes: BTreeMap<Vec<u8>, Node>,
}

impl Tree {
    /// Adds layers on top, lowest first.
    pub(super) fn with_layers(
        mut self,
        layers: &[OpenLayer],
        lister: &mut Lister,
    ) -> Result<Tree, LayerError> {
        for layer in layers {
            self.add_layer(&lister.list(layer)?.into_iter().map(Rc::new).collect::<Vec<_>>())?;
        }
        Ok(self)
    }

    /// Adds the entries of one layer on top. The tree keeps a reference to those that stay visible.
    pub(super) fn add_layer(&mut self, inodes: &[Rc<Inode>]) -> Result<(), LayerError> {
        // A marker applies only to lower layers, wherever it is in the tar.
        inodes.iter().try_for_each(|inode| self.apply_marker(&inode.entry.path))?;
        inodes.iter().try_for_each(|inode| self.add(Rc::clone(inode)))
    }

    fn apply_marker(&mut self, path: &[u8]) -> Result<(), LayerError> {
        let path = EntryPath::parse(path)?;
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

    fn add(&mut self, inode: Rc<Inode>) -> Result<(), LayerError> {
        let parsed = EntryPath::parse(&inode.entry.path)?;
        let path = match parsed.kind()? {
            PathKind::Root if inode.entry.kind == Kind::Dir => Vec::new(),
            PathKind::Entry(_) => parsed.joined(),
            _ => return Ok(()),
        };
        match inode.entry.kind {
            Kind::Dir => {
                let is_opaque = self.nodes.get(&path).is_some_and(Node::hides_lower);
                self.insert(path, Node::Dir { inode: Some(inode), is_opaque });
            }
            Kind::HardLink => match self.nodes.get(&EntryPath::parse(&inode.entry.link)?.joined()) {
                Some(target @ Node::Leaf(_)) => self.replace(path, target.clone()),
                _ => return Err(parsed.error("is a hard link to a missing file")),
            },
            Kind::File | Kind::Symlink | Kind::Fifo => self.replace(path, Node::Leaf(inode)),
            // The runtime does not unpack devices.
            Kind::Device => {}
        }
        Ok(())
    }

    /// Inserts a node and removes everything below its path.
    fn replace(&mut self, path: Vec<u8>, node: Node) {
        // `0` is the byte after `/`.
        let below = [&path[..], b"/"].concat()..[&path[..], b"0"].concat();
        let hidden: Vec<Vec<u8>> = self.nodes.range(below).map(|(path, _)| path.clone()).collect();
        for path in hidden {
            self.nodes.remove(&path);
        }
        self.insert(path, node);
    }

    fn insert(&mut self, path: Vec<u8>, node: Node) {
        for ancestor in ancestors(&path) {
            if let Some(replaced @ (Node::Whiteout | Node::Leaf(_))) = self.nodes.get_mut(ancestor) {
                *replaced = Node::Dir { inode: None, is_opaque: true };
            }
        }
        self.nodes.insert(path, node);
    }
}

/// Returns the directories that contain `path`, starting with the root.
pub(super) fn ancestors(path: &[u8]) -> impl Iterator<Item = &[u8]> {
    let ends = path.iter().enumerate().filter(|(_, byte)| **byte == b'/').map(|(end, _)| end);
    std::iter::once(0).chain(ends).map(|end| &path[..end])
}
