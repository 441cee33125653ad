//! Bounds the depth of an image. Each fork, rollback and failover turns a sandbox's layers into the base of the
//! next disk, which would otherwise grow until overlayfs refuses it.

use std::collections::{BTreeSet, HashMap};
use std::io::{self, Write};
use std::ops::Range;
use std::rc::Rc;
use std::time::Duration;

use atoll_runtime::layer_tar::{
    EntryHeader, Kind, OPAQUE_NAME, TarWriter, Type, WHITEOUT_PREFIX, escape_path,
};
use atoll_runtime::{Compression, Layer, RuntimeError, blocking};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::listing::{Inode, Lister, open_layers};
use super::patched_file::append_merged;
use super::tree::{Node, Tree};
use crate::overlay::ancestors;
use crate::store::{BlobWriter, Store, StoreError};

/// The number of captured layers above which some are merged.
pub(super) const DEPTH_MAX: usize = 32;
/// The number of captured layers that a merge leaves as they are.
const UNMERGED_LAYERS: usize = 22;
/// Keeps a merged layer within the size that the runtime unpacks.
pub(super) const MERGED_BYTES_MAX: u64 = 64 << 30;
/// Limits concurrent merges, because each holds a file listing in memory.
pub(super) static MERGES: Semaphore = Semaphore::const_new(2);
/// Bounds the wait for other merges.
pub(super) const QUEUE_TIMEOUT: Duration = Duration::from_secs(120);

/// See [`crate::ImageSource::compact`]. The result is deterministic, so forks share their merged layers.
pub(crate) async fn compact(store: &Store, layers: &[Layer]) -> Result<Vec<Layer>, RuntimeError> {
    let Some(range) = cheapest_range(layers) else { return Ok(layers.to_vec()) };
    let merged = merge(store, &layers[range.clone()]).await?;
    Ok([&layers[..range.start], &merged, &layers[range.end..]].concat())
}

/// Chooses the consecutive layers with the fewest bytes whose merge makes the image shallow enough.
fn cheapest_range(layers: &[Layer]) -> Option<Range<usize>> {
    // Captured layers are uncompressed.
    let depth =
        layers.iter().skip(1).rev().take_while(|layer| layer.compression == Compression::None).count();
    if depth <= DEPTH_MAX {
        return None;
    }
    let length = depth - UNMERGED_LAYERS;
    let bytes = |range: &Range<usize>| {
        layers[range.clone()].iter().map(|layer| layer.blob_bytes).fold(0, u64::saturating_add)
    };
    let ranges = (layers.len() - depth..=layers.len() - length).map(|start| start..start + length);
    ranges.min_by_key(bytes).filter(|range| bytes(range) <= MERGED_BYTES_MAX)
}

/// Replaces uncompressed layers with at most two that have the same effect on any lower layers.
pub(super) async fn merge(store: &Store, layers: &[Layer]) -> Result<Vec<Layer>, RuntimeError> {
    let (layers, permit) = open_layers(store, layers, &MERGES, QUEUE_TIMEOUT).await?;
    let (store, runtime) = (store.clone(), Handle::current());
    blocking(move || {
        let _permit = permit;
        let tree = without_redundant_whiteouts(Tree::default().with_layers(&layers, &mut Lister::default())?);
        let store_tree = |tree: &Tree| store_layer(&store, &runtime, |out| write_tar(tree, out));
        [whiteout_parents(&tree), tree].iter().filter(|tree| !tree.nodes.is_empty()).map(store_tree).collect()
    })
    .await
}

/// Drops the whiteouts below opaque directories, where they have nothing to hide.
fn without_redundant_whiteouts(mut tree: Tree) -> Tree {
    let is_covered =
        |path: &&[u8]| ancestors(path).filter_map(|dir| tree.nodes.get(dir)).any(Node::hides_lower);
    let redundant: BTreeSet<Vec<u8>> = whiteouts(&tree).filter(is_covered).map(<[u8]>::to_vec).collect();
    tree.nodes.retain(|path, _| !redundant.contains(path));
    tree
}

/// Returns the directories that contain whiteouts. They become an extra layer below the merged one, because
/// overlayfs lists whiteouts as entries in a directory that exists in only one layer.
fn whiteout_parents(tree: &Tree) -> Tree {
    let parents: BTreeSet<&[u8]> = whiteouts(tree).flat_map(ancestors).collect();
    let nodes = parents.into_iter().filter_map(|path| Some((path.to_vec(), tree.nodes.get(path)?.clone())));
    Tree { nodes: nodes.collect() }
}

fn whiteouts(tree: &Tree) -> impl Iterator<Item = &[u8]> {
    tree.nodes.iter().filter(|(_, node)| matches!(node, Node::Whiteout)).map(|(path, _)| path.as_slice())
}

fn write_tar(tree: &Tree, out: impl Write) -> io::Result<()> {
    let mut tar = TarWriter::new(out);
    let mut first_names: HashMap<*const Inode, &[u8]> = HashMap::new();
    for (path, node) in &tree.nodes {
        let escaped = escape_path(path);
        if let Some(inode) = node.inode() {
            let head = header(escaped.clone(), inode);
            let first_name = *first_names.entry(Rc::as_ptr(inode)).or_insert(path);
            if first_name != path.as_slice() {
                let (kind, link) = (Type::HardLink, escape_path(first_name));
                tar.append(&EntryHeader { kind, link, size: 0, sparse: None, patch: None, ..head }, None)?;
            } else if head.patch.is_some() {
                append_merged(&mut tar, head, inode)?;
            } else {
                tar.append_stored(&head, inode.content.clone().ok_or(io::ErrorKind::Unsupported)?)?;
            }
        }
        if let Some(marker) = marker(&escaped, node) {
            tar.append(&EntryHeader::marker(&marker), None)?;
        }
    }
    tar.finish()
}

/// Returns the path of the entry that hides the lower layers at `path`, if the node needs one.
fn marker(path: &[u8], node: &Node) -> Option<Vec<u8>> {
    let (parent, name) = path.split_at(path.iter().rposition(|byte| *byte == b'/').map_or(0, |at| at + 1));
    match node {
        Node::Whiteout => Some([parent, WHITEOUT_PREFIX, name].concat()),
        Node::Dir { is_opaque: true, .. } => Some([path, b"/", OPAQUE_NAME].concat()),
        Node::Dir { .. } | Node::Leaf(_) => None,
    }
}

pub(super) fn header(path: Vec<u8>, Inode { entry, .. }: &Inode) -> EntryHeader {
    EntryHeader {
        kind: match entry.kind {
            Kind::Dir => Type::Dir,
            Kind::Symlink => Type::Symlink,
            Kind::Fifo => Type::Fifo,
            // A tree has resolved its hard links and has no devices.
            Kind::File | Kind::HardLink | Kind::Device => Type::File,
        },
        path,
        link: entry.link.clone(),
        mode: entry.mode,
        uid: entry.uid.try_into().unwrap_or(u32::MAX),
        gid: entry.gid.try_into().unwrap_or(u32::MAX),
        mtime_s: entry.mtime_s,
        mtime_ns: entry.mtime_ns,
        xattrs: entry.xattrs.clone(),
        size: entry.size,
        sparse: entry.sparse.clone(),
        patch: entry.patch.clone(),
    }
}

/// Stores the tar that `write` produces as a layer. Call this from a blocking task.
pub(super) fn store_layer(
    store: &Store,
    runtime: &Handle,
    write: impl FnOnce(&mut dyn Write) -> io::Result<()>,
) -> Result<Layer, RuntimeError> {
    let mut out = BlockingWriter { blob: store.writer()?, runtime };
    write(&mut out).map_err(StoreError::Io)?;
    Ok(runtime.block_on(store.finish_layer(out.blob))?)
}

/// Writes a blob from a blocking task.
struct BlockingWriter<'a> {
    blob: BlobWriter,
    runtime: &'a Handle,
}

impl Write for BlockingWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.runtime.block_on(self.blob.write(bytes)).map(|()| bytes.len()).map_err(io::Error::other)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.runtime.block_on(self.blob.flush())
    }
}
