//! Lists the files that differ between two images.

use std::collections::BTreeSet;
use std::io::{self, Read};
use std::rc::Rc;
use std::sync::LazyLock;
use std::time::Duration;

use atoll_api::ids::OrganizationId;
use atoll_runtime::layer_tar::{Kind, LayerError};
use atoll_runtime::{AsyncKeyedMutex, Layer, RuntimeError, blocking};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::contents::{Patch, patches};
use super::listing::{Content, Inode, Lister, OpenLayer, open_layers};
use super::patched_file::content_digest;
use super::tree::{Node, Tree};
use crate::ImageSource;
use crate::overlay::ancestors;

/// The total length of the paths in a result, which must fit into a message between nodes.
const PATHS_BYTES_MAX: usize = 4 << 20;
const CHUNK_BYTES: u64 = 64 << 10;
/// Limits concurrent comparisons, because each holds a file listing in memory.
static COMPARISONS: Semaphore = Semaphore::const_new(2);
/// Lets each organization hold or wait for only one permit, so that it cannot starve the others.
static ORGANIZATIONS: LazyLock<AsyncKeyedMutex<OrganizationId>> = LazyLock::new(AsyncKeyedMutex::default);
/// Bounds the wait for the organization's lock, and then the wait for a permit.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Diff {
    /// The first changes, ordered by path.
    pub changes: Vec<Change>,
    /// The number of changes, including those beyond the limit.
    pub total: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// An absolute path. Invalid UTF-8 is replaced.
    pub path: String,
    pub change: ChangeKind,
    pub kind: FileKind,
    /// The new size, or the last size of a deleted file.
    pub size: u64,
    /// Present for files and symbolic links if [`DiffOptions::with_patches`] is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub patch: Option<Patch>,
}

#[derive(Debug, Clone)]
pub struct DiffOptions {
    /// Only changes at or below this path are considered.
    pub scope: String,
    /// The maximum number of changes to list.
    pub limit: usize,
    pub with_patches: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    Added,
    Modified,
    Deleted,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    File,
    Directory,
    Symlink,
    Other,
}

/// Compares two stacks of layers.
pub async fn diff(
    source: &dyn ImageSource,
    organization_id: OrganizationId,
    from: &[Layer],
    to: &[Layer],
    options: DiffOptions,
) -> Result<Diff, RuntimeError> {
    if from == to {
        return Ok(Diff::default());
    }
    let guard =
        tokio::time::timeout(QUEUE_TIMEOUT, ORGANIZATIONS.lock(organization_id)).await.map_err(|_| {
            RuntimeError::TimedOut("your organization has another diff in progress; try again later".into())
        })?;
    let shared = from.iter().zip(to).take_while(|(from, to)| from == to).count();
    let (layers, permit) =
        open_layers(source, &[from, &to[shared..]].concat(), &COMPARISONS, QUEUE_TIMEOUT).await?;
    let from_end = from.len();
    blocking(move || {
        // The comparison continues even if the request is cancelled.
        let _held = (permit, guard);
        let mut lister = Lister::default();
        let base = Tree::default().with_layers(&layers[..shared], &mut lister)?;
        let from = base.clone().with_layers(&layers[shared..from_end], &mut lister)?;
        let to = base.with_layers(&layers[from_end..], &mut lister)?;
        Ok(compare(&from, &to, &layers, &options)?)
    })
    .await
}

fn compare(from: &Tree, to: &Tree, layers: &[OpenLayer], options: &DiffOptions) -> Result<Diff, LayerError> {
    let scope = options.scope.trim_matches('/').as_bytes();
    let in_scope = |path: &&Vec<u8>| *path == scope || ancestors(path).any(|dir| dir == scope);
    let paths: BTreeSet<&Vec<u8>> = from.nodes.keys().chain(to.nodes.keys()).filter(in_scope).collect();
    let (mut diff, mut listed, mut paths_bytes) = (Diff::default(), Vec::new(), 0);
    for path in paths.into_iter().filter(|path| !path.is_empty()) {
        let versions = [from, to].map(|tree| tree.nodes.get(path).and_then(Node::inode));
        let (change, inode) = match versions {
            [None, Some(new)] => (ChangeKind::Added, new),
            [Some(old), None] => (ChangeKind::Deleted, old),
            [Some(old), Some(new)] if !Rc::ptr_eq(old, new) && differs(old, new)? => {
                (ChangeKind::Modified, new)
            }
            _ => continue,
        };
        let path = format!("/{}", String::from_utf8_lossy(path));
        diff.total += 1;
        paths_bytes += path.len();
        if diff.changes.len() < options.limit && paths_bytes <= PATHS_BYTES_MAX {
            diff.changes.push(Change {
                path,
                change,
                kind: file_kind(inode.entry.kind),
                size: inode.entry.size,
                patch: None,
            });
            listed.push(versions);
        }
    }
    if options.with_patches {
        for (change, patch) in diff.changes.iter_mut().zip(patches(&listed, layers)?) {
            change.patch = patch;
        }
    }
    Ok(diff)
}

fn file_kind(kind: Kind) -> FileKind {
    match kind {
        Kind::File | Kind::HardLink => FileKind::File,
        Kind::Dir => FileKind::Directory,
        Kind::Symlink => FileKind::Symlink,
        Kind::Fifo | Kind::Device => FileKind::Other,
    }
}

fn differs(old: &Inode, new: &Inode) -> io::Result<bool> {
    let [old_attributes, new_attributes] = [&old.entry, &new.entry].map(|entry| {
        // A directory's time only repeats that its entries have changed.
        let mtime = (entry.kind != Kind::Dir).then_some((entry.mtime_s, entry.mtime_ns));
        (entry.kind, entry.mode & 0o7777, entry.uid, entry.gid, entry.size, mtime, &entry.link, &entry.xattrs)
    });
    match (&old.content, &new.content) {
        _ if old_attributes != new_attributes => Ok(true),
        // A program can restore a file's time after a write.
        (Some(_), Some(_)) if old.entry.patch.is_some() || new.entry.patch.is_some() => {
            Ok(content_digest(old)? != content_digest(new)?)
        }
        (Some(old_content), Some(new_content)) => Ok(old.entry.sparse != new.entry.sparse
            || content_differs(old_content.clone(), new_content.clone())?),
        _ => Ok(false),
    }
}

/// Compares contents of the same length.
fn content_differs(mut old: Content, mut new: Content) -> io::Result<bool> {
    while old.remaining > 0 {
        let length = old.remaining.min(CHUNK_BYTES) as usize;
        let (mut old_chunk, mut new_chunk) = (vec![0; length], vec![0; length]);
        old.read_exact(&mut old_chunk)?;
        new.read_exact(&mut new_chunk)?;
        if old_chunk != new_chunk {
            return Ok(true);
        }
    }
    Ok(false)
}
