//! Removes the content of deleted and overwritten files from the layers of an image.
//!
//! A pruned layer keeps all of its entries, and its hidden files become empty. The image therefore has the same files
//! as before, and images that hide the same files of a layer share its pruned form. The bases of visible
//! patches are kept.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::rc::Rc;

use atoll_api::ids::ImageRef;
use atoll_runtime::layer_tar::{EntryHeader, Kind, TarWriter, Type};
use atoll_runtime::{Compression, Image, Layer, RuntimeError, blocking};
use tokio::runtime::Handle;

use super::compact::{MERGES, QUEUE_TIMEOUT, header, store_layer};
use super::listing::{Inode, Position, open_layers};
use super::tree::{Node, Tree};
use crate::store::{ConfigChange, InUseGuard, Reference, Store};

/// A layer is rewritten only if that saves this much, because the new layer is not shared with the sandbox's disk.
const SAVED_BYTES_MIN: u64 = 1 << 20;

/// An image that stays in the store for as long as this value exists.
pub struct Pruned {
    pub reference: ImageRef,
    _guard: InUseGuard,
}

/// Prunes the topmost uncompressed layers of `image` for which `may_rewrite` holds. Returns `None` if none of them
/// has enough hidden data.
pub async fn prune(
    store: &Store,
    image: &Image,
    may_rewrite: impl Fn(&Layer) -> bool,
) -> Result<Option<Pruned>, RuntimeError> {
    let Some(layers) = prune_layers(store, &image.layers, may_rewrite).await? else { return Ok(None) };
    let base = Image { layers: Vec::new(), ..image.clone() };
    let (digest, _) = store.commit_image(Some(&base), &layers, ConfigChange::Keep).await?;
    let name: Reference = image.reference.parse()?;
    Ok(Some(Pruned {
        reference: name.pinned(digest).to_string().into(),
        _guard: store.keep_unnamed(&name, digest),
    }))
}

pub(super) async fn prune_layers(
    store: &Store,
    layers: &[Layer],
    may_rewrite: impl Fn(&Layer) -> bool,
) -> Result<Option<Vec<Layer>>, RuntimeError> {
    let compressed = layers.iter().rposition(|layer| layer.compression != Compression::None);
    let mut candidates = compressed.map_or(0, |index| index + 1)..layers.len();
    let Some(first) = candidates.find(|index| may_rewrite(&layers[*index])) else { return Ok(None) };
    let is_rewritable: Vec<bool> = layers.iter().map(may_rewrite).collect();
    let (opened, permit) = open_layers(store, &layers[first..], &MERGES, QUEUE_TIMEOUT).await?;
    let (store, runtime, mut pruned) = (store.clone(), Handle::current(), layers.to_vec());
    let pruned = blocking(move || {
        let _permit = permit;
        let (tree, listings) = Tree::with_listings(&opened)?;
        let versions = tree.nodes.values().filter_map(Node::inode).flat_map(|inode| inode.versions());
        let needed: BTreeSet<Position> = versions.map(|inode| inode.position).collect();
        for (index, inodes) in (first..).zip(&listings) {
            let hidden = inodes.iter().filter(|inode| is_hidden_file(inode, &needed));
            let saved_bytes: u64 = hidden.filter_map(|inode| Some(inode.content.as_ref()?.remaining)).sum();
            if is_rewritable[index] && saved_bytes >= SAVED_BYTES_MIN {
                pruned[index] = store_layer(&store, &runtime, |out| {
                    write_pruned(inodes, &needed, append_unchanged, out)
                })?;
            }
        }
        Ok(pruned)
    })
    .await?;
    Ok(Some(pruned).filter(|pruned| pruned != layers))
}

fn is_hidden_file(inode: &Inode, needed: &BTreeSet<Position>) -> bool {
    inode.entry.kind == Kind::File && !needed.contains(&inode.position)
}

fn append_unchanged(tar: &mut TarWriter<impl Write>, head: EntryHeader, inode: &Inode) -> io::Result<()> {
    tar.append_stored(&head, inode.content.clone().ok_or(io::ErrorKind::Unsupported)?)
}

/// Writes a layer in which only the `needed` files have content.
pub(super) fn write_pruned<W: Write>(
    inodes: &[Rc<Inode>],
    needed: &BTreeSet<Position>,
    append_patch: impl Fn(&mut TarWriter<W>, EntryHeader, &Inode) -> io::Result<()>,
    out: W,
) -> io::Result<()> {
    let mut tar = TarWriter::new(out);
    for inode in inodes {
        // The writer appends the slash of a directory.
        let path = &inode.entry.path;
        let head = header(path.strip_suffix(b"/").unwrap_or(path).to_vec(), inode);
        match inode.entry.kind {
            // The runtime does not unpack devices.
            Kind::Device => {}
            Kind::HardLink => tar.append(&EntryHeader { kind: Type::HardLink, ..head }, None)?,
            _ if is_hidden_file(inode, needed) => {
                tar.append(&EntryHeader { size: 0, sparse: None, patch: None, ..head }, None)?
            }
            _ if head.patch.is_some() => append_patch(&mut tar, head, inode)?,
            _ => append_unchanged(&mut tar, head, inode)?,
        }
    }
    tar.finish()
}
