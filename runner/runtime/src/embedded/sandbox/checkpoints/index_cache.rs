//! Keeps the indexes of a disk's latest checkpoints in memory, and writes large ones in the background. A runner that
//! exits before that saves the whole disk again.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::StoredIndex;
use crate::embedded::sandbox::Sandbox;
use crate::runtime::Incarnation;

pub(crate) const WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// An idle sandbox's index is only on disk.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// Writing an index with this many entries takes about a millisecond.
const IMMEDIATE_ENTRIES_MAX: usize = 2000;

#[derive(Default)]
pub(super) struct IndexCache {
    indexes: Vec<(u64, Arc<StoredIndex>)>,
    /// The mark of the newest index if it is not written yet, and the marks that stay valid beside it.
    unwritten: Option<(u64, [Option<u64>; 2])>,
    used_at: Option<Instant>,
}

impl IndexCache {
    /// Returns `None` if the index is missing or unreadable, which results in a full checkpoint.
    pub(super) fn get(&mut self, dir: &Path, mark: u64) -> Option<Arc<StoredIndex>> {
        self.used_at = Some(Instant::now());
        if let Some((_, stored)) = self.indexes.iter().find(|(cached, _)| *cached == mark) {
            return Some(stored.clone());
        }
        let stored = Arc::new(StoredIndex::load(dir, mark)?);
        self.indexes.push((mark, stored.clone()));
        Some(stored)
    }

    /// Adds an index and drops all others, except those in `keep`. Only a running sandbox's may be written later.
    pub(super) fn insert(
        &mut self,
        dir: &Path,
        (mark, stored): (u64, Arc<StoredIndex>),
        keep: [Option<u64>; 2],
        is_running: bool,
    ) -> io::Result<()> {
        let is_deferred = is_running && stored.index.inodes().nth(IMMEDIATE_ENTRIES_MAX).is_some();
        if !is_deferred {
            stored.save(dir, mark, keep)?;
        }
        self.unwritten = is_deferred.then_some((mark, keep));
        self.used_at = Some(Instant::now());
        self.indexes.retain(|(cached, _)| keep.contains(&Some(*cached)));
        self.indexes.push((mark, stored));
        Ok(())
    }

    pub(super) fn write(&mut self, dir: &Path) -> io::Result<()> {
        if let Some((mark, keep)) = self.unwritten
            && let Some(stored) = self.get(dir, mark)
        {
            stored.save(dir, mark, keep)?;
        }
        self.unwritten = None;
        Ok(())
    }
}

/// Writes the indexes that are only in memory, and evicts the idle ones. Blocking.
pub(crate) fn write_all(sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
    for (incarnation, sandbox) in sandboxes {
        if let Err(error) = write_unwritten(sandbox) {
            tracing::debug!(sandbox_id = %incarnation.sandbox_id, %error, "cannot write an index; will retry");
        }
        let cache = &mut sandbox.disk_activity().indexes;
        if cache.unwritten.is_none() && cache.used_at.is_some_and(|at| at.elapsed() >= IDLE_AFTER) {
            *cache = IndexCache::default();
        }
    }
}

/// Like [`IndexCache::write`], but encodes the index without the lock, for which a frozen sandbox's save would wait.
fn write_unwritten(sandbox: &Sandbox) -> io::Result<()> {
    let Some((mark, keep)) = sandbox.disk_activity().indexes.unwritten else { return Ok(()) };
    let Some(stored) = sandbox.disk_activity().indexes.get(&sandbox.dir, mark) else { return Ok(()) };
    let bytes = stored.encode()?;
    let cache = &mut sandbox.disk_activity().indexes;
    // A save in the meantime has made this index obsolete.
    if cache.unwritten == Some((mark, keep)) {
        StoredIndex::save_encoded(&bytes, &sandbox.dir, mark, keep)?;
        cache.unwritten = None;
    }
    Ok(())
}
