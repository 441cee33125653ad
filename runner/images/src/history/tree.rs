//! Stacks the listings of layers into one tree.

use std::rc::Rc;

use atoll_runtime::layer_tar::{EntryPath, Kind, LayerError};

use super::listing::{Inode, Lister, OpenLayer};
use crate::overlay::{self, Overlay, added_path};

pub(super) type Tree = Overlay<Rc<Inode>>;
pub(super) type Node = overlay::Node<Rc<Inode>>;
/// The entries of one layer.
type Listing = Vec<Rc<Inode>>;

impl Tree {
    /// Stacks layers, and also returns their entries.
    pub(super) fn with_listings(layers: &[OpenLayer]) -> Result<(Tree, Vec<Listing>), LayerError> {
        let (mut tree, mut lister, mut listings) = (Tree::default(), Lister::default(), Vec::new());
        for layer in layers {
            let inodes: Listing = lister.list(layer)?.into_iter().map(Rc::new).collect();
            tree.add_layer(&inodes)?;
            listings.push(inodes);
        }
        Ok((tree, listings))
    }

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
    fn add_layer(&mut self, inodes: &[Rc<Inode>]) -> Result<(), LayerError> {
        for inode in inodes {
            if let Some(patch) = &inode.entry.patch
                && let Some(base) = self.link_target(&EntryPath::parse(&patch.base)?.joined())
            {
                inode.base.get_or_init(|| base);
            }
        }
        inodes.iter().try_for_each(|inode| self.apply_marker(&EntryPath::parse(&inode.entry.path)?))?;
        inodes.iter().try_for_each(|inode| self.add(inode))
    }

    fn add(&mut self, inode: &Rc<Inode>) -> Result<(), LayerError> {
        let parsed = EntryPath::parse(&inode.entry.path)?;
        let Some(path) = added_path(&parsed)? else { return Ok(()) };
        match inode.entry.kind {
            Kind::Dir => self.add_dir(path, Rc::clone(inode)),
            // Nothing but a directory replaces the root.
            _ if path.is_empty() => {}
            Kind::HardLink => {
                let target = self.link_target(&EntryPath::parse(&inode.entry.link)?.joined());
                self.add_leaf(path, target.ok_or_else(|| parsed.error("is a hard link to a missing file"))?);
            }
            Kind::File | Kind::Symlink | Kind::Fifo => self.add_leaf(path, Rc::clone(inode)),
            // The runtime does not unpack devices.
            Kind::Device => {}
        }
        Ok(())
    }
}
