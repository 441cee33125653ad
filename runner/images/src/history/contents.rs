//! Compares the contents of changed files. They come from the layers' tars, so a path is never resolved on the host.
//! The content of a symbolic link is its target's name.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read};
use std::rc::Rc;
use std::time::{Duration, Instant};

use atoll_runtime::layer_tar::{Kind, LayerError};
use serde::{Deserialize, Serialize};

use super::listing::{Inode, OpenLayer, Position};
use super::patch::hunks;

pub(super) const FILE_BYTES_MAX: u64 = 1 << 20;
/// The total size of the files that one comparison reads.
const READ_BYTES_MAX: u64 = 32 << 20;
/// The total size of the patches in a result, which must fit into a message between nodes.
const PATCHES_BYTES_MAX: usize = 4 << 20;
/// After this time, the patch of a file may be longer than necessary.
const FILE_TIMEOUT: Duration = Duration::from_millis(500);
/// After this time, the remaining files get no patches.
const TOTAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How the content of a file or symbolic link has changed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Patch {
    /// The hunks of a unified diff. Empty if only metadata has changed.
    Hunks(String),
    /// A version is not UTF-8, or contains NUL.
    Binary,
    /// A version exceeds the size limit for one file.
    TooLarge,
    /// Earlier files have used up a limit of the whole comparison.
    LimitReached,
}

/// The old and the new version of a path.
pub(super) type Versions<'a> = [Option<&'a Rc<Inode>>; 2];

/// Returns a patch for each pair of versions, unless neither version is a file or a symbolic link. `layers` are in the
/// order in which they were listed.
pub(super) fn patches(
    changed: &[Versions<'_>],
    layers: &[OpenLayer],
) -> Result<Vec<Option<Patch>>, LayerError> {
    let (mut results, mut admitted, mut read_bytes) = (Vec::new(), Vec::new(), 0);
    for versions in changed {
        let versions = versions
            .map(|version| version.filter(|inode| matches!(inode.entry.kind, Kind::File | Kind::Symlink)));
        let sizes = || versions.iter().flatten().map(|inode| inode.entry.size);
        results.push(match sizes().max() {
            None => None,
            Some(size) if size > FILE_BYTES_MAX => Some(Patch::TooLarge),
            Some(_) => {
                let needed: u64 = sizes().sum();
                if read_bytes + needed <= READ_BYTES_MAX {
                    read_bytes += needed;
                    admitted.push((results.len(), versions));
                }
                Some(Patch::LimitReached)
            }
        });
    }
    let inodes = admitted.iter().flat_map(|(_, versions)| versions.iter().flatten());
    let compressed = inodes.filter(|inode| inode.entry.kind == Kind::File && inode.content.is_none());
    let decompressed = decompress(&compressed.map(|inode| inode.position).collect(), layers)?;
    let (deadline, mut bytes_left) = (Instant::now() + TOTAL_TIMEOUT, PATCHES_BYTES_MAX);
    for (index, [old, new]) in admitted {
        if Instant::now() >= deadline {
            break;
        }
        let (Some(old), Some(new)) = (text(old, &decompressed)?, text(new, &decompressed)?) else {
            results[index] = Some(Patch::Binary);
            continue;
        };
        let patch = hunks(&old, &new, Instant::now() + FILE_TIMEOUT);
        if let Some(left) = bytes_left.checked_sub(patch.len()) {
            bytes_left = left;
            results[index] = Some(Patch::Hunks(patch));
        }
    }
    Ok(results)
}

/// Reads entries of compressed layers, in one pass over each layer.
fn decompress(
    positions: &BTreeSet<Position>,
    layers: &[OpenLayer],
) -> Result<BTreeMap<Position, Vec<u8>>, LayerError> {
    // The set is ordered, so this keeps the last entry of each layer.
    let last_entries: BTreeMap<usize, usize> =
        positions.iter().map(|position| (position.layer, position.entry)).collect();
    let mut contents = BTreeMap::new();
    for (layer, last_entry) in last_entries {
        let mut tar = layers[layer].stream()?;
        for position in (0..=last_entry).map(|entry| Position { layer, entry }) {
            if tar.next_entry()?.is_some() && positions.contains(&position) {
                contents.insert(position, read(&mut tar)?);
            }
        }
    }
    Ok(contents)
}

/// Returns `None` for binary content. A missing version is empty.
fn text(
    version: Option<&Rc<Inode>>,
    decompressed: &BTreeMap<Position, Vec<u8>>,
) -> io::Result<Option<String>> {
    let Some(inode) = version else { return Ok(Some(String::new())) };
    if inode.entry.kind == Kind::Symlink {
        return Ok(String::from_utf8(inode.entry.link.clone()).ok());
    }
    let bytes = match &inode.content {
        Some(content) => read(content.clone())?,
        None => decompressed.get(&inode.position).cloned().unwrap_or_default(),
    };
    // The holes of a sparse file are not stored, and read as NUL.
    let has_nul = (bytes.len() as u64) < inode.entry.size || bytes.contains(&0);
    Ok(String::from_utf8(bytes).ok().filter(|_| !has_nul))
}

fn read(content: impl Read) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    content.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
    Ok(bytes)
}
