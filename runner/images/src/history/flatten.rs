//! Turns a saved disk into an ordinary OCI image, by replacing its patches with whole files.

use std::collections::BTreeSet;
use std::rc::Rc;

use atoll_api::ids::ImageRef;
use atoll_runtime::layer_tar::patch;
use atoll_runtime::{Compression, Image, Layer, RuntimeError, blocking};
use tokio::runtime::Handle;

use super::compact::{MERGED_BYTES_MAX, MERGES, QUEUE_TIMEOUT, store_layer};
use super::listing::{Inode, Position, open_layers};
use super::patched_file::append_whole;
use super::prune::write_pruned;
use super::tree::{Node, Tree};
use crate::ImageSource;
use crate::store::{ConfigChange, InUseGuard, Reference, Store, StoreError};

/// An image that stays in the store for as long as this value exists.
pub struct Flattened {
    pub reference: ImageRef,
    /// How much larger than the saved disk it is.
    pub added_bytes: u64,
    _guard: InUseGuard,
}

/// Returns whether a saved disk has patches.
pub async fn has_patches(store: &Store, reference: &str) -> Result<bool, RuntimeError> {
    // Docker Engine stores its own images.
    if !reference.parse::<Reference>().is_ok_and(|name| name.is_local()) {
        return Ok(false);
    }
    let image = ImageSource::resolve(store, reference).await?;
    let captured: Vec<Layer> = image.captured_layers().copied().collect();
    for layer in captured {
        if patch::has_patches(&ImageSource::open(store, &layer.blob).await?).map_err(StoreError::Io)? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Returns an image with the same files and without patches, or `None` if the saved disk has none.
pub async fn flatten(store: &Store, reference: &str) -> Result<Option<Flattened>, RuntimeError> {
    if !has_patches(store, reference).await? {
        return Ok(None);
    }
    let image = ImageSource::resolve(store, reference).await?;
    let layers = match flatten_layers(store, &image.layers).await {
        Err(RuntimeError::Spec(_) | RuntimeError::Host(_)) if remove_corrupt(store, &image.layers).await => {
            flatten_layers(store, &image.layers).await?
        }
        flattened => flattened?,
    };
    let top = layers.last().expect("an image with patches has layers");
    let mark = ConfigChange::Label(Image::CAPTURE_LABEL, top.diff_id.to_string());
    let base = Image { layers: Vec::new(), ..image.clone() };
    let (digest, _) = store.commit_image(Some(&base), &layers, mark).await?;
    let total = |layers: &[Layer]| layers.iter().map(|layer| layer.blob_bytes).sum::<u64>();
    let added_bytes = total(&layers).saturating_sub(total(&image.layers));
    let name: Reference = reference.parse()?;
    let reference = name.pinned(digest).to_string().into();
    Ok(Some(Flattened { reference, added_bytes, _guard: store.keep_unnamed(&name, digest) }))
}

/// Returns whether any blob was corrupt. The next read fetches it from a replica.
async fn remove_corrupt(store: &Store, layers: &[Layer]) -> bool {
    let mut was_corrupt = false;
    for layer in &layers[first_captured(layers)..] {
        was_corrupt |= ImageSource::remove_if_corrupt(store, &layer.blob).await;
    }
    was_corrupt
}

/// A patch and its bases come from one disk, whose layers are uncompressed and above those of its image.
fn first_captured(layers: &[Layer]) -> usize {
    layers.iter().rposition(|layer| layer.compression != Compression::None).unwrap_or(0) + 1
}

/// Rewrites only the layers with patches. The others stay shared with the disk.
pub(super) async fn flatten_layers(store: &Store, layers: &[Layer]) -> Result<Vec<Layer>, RuntimeError> {
    let first = first_captured(layers);
    let (opened, permit) = open_layers(store, &layers[first..], &MERGES, QUEUE_TIMEOUT).await?;
    let (store, runtime, mut layers) = (store.clone(), Handle::current(), layers.to_vec());
    blocking(move || {
        let _permit = permit;
        let (tree, listings) = Tree::with_listings(&opened)?;
        let visible: BTreeSet<Position> =
            tree.nodes.values().filter_map(Node::inode).map(|inode| inode.position).collect();
        let is_patch = |inode: &Rc<Inode>| inode.entry.patch.is_some();
        for (layer, inodes) in layers[first..].iter_mut().zip(&listings) {
            if !inodes.iter().any(is_patch) {
                continue;
            }
            *layer = store_layer(&store, &runtime, |out| write_pruned(inodes, &visible, append_whole, out))?;
            if layer.blob_bytes > MERGED_BYTES_MAX {
                let limit = MERGED_BYTES_MAX >> 30;
                return Err(RuntimeError::Spec(format!(
                    "a layer would exceed {limit} GiB; remove some files"
                )));
            }
        }
        Ok(layers)
    })
    .await
}
