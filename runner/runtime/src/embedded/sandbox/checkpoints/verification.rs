//! The background check of write tracking. After a missed write, a disk is saved in full and is no longer tracked.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io, thread};

use super::INDEX_DIR;
use super::index_cache::IndexCache;
use crate::embedded::sandbox::Sandbox;
use crate::embedded::storage::disk::{device, fs_dir};
use crate::embedded::storage::write_tracking::{DiskTracker, WriteTracer};
use crate::runtime::Incarnation;

pub(crate) const INTERVAL: Duration = Duration::from_secs(3600);
/// Limits the check to about 30 MiB/s.
const BLOCK_PAUSE: Duration = Duration::from_millis(2);

/// Whether a disk's checkpoints rely on write tracking.
#[derive(Debug, Default)]
pub(crate) enum Tracking {
    #[default]
    Unused,
    /// `verified` is the number of the last checkpoint that was checked.
    Trusted {
        tracker: Arc<DiskTracker>,
        verified: u32,
    },
    RepairDue,
    Repaired,
}

impl Tracking {
    pub(crate) fn tracker(&mut self, tracer: &WriteTracer) -> Option<Arc<DiskTracker>> {
        if matches!(self, Tracking::Unused) {
            *self = Tracking::Trusted { tracker: Arc::new(DiskTracker::new(tracer.clone())), verified: 0 };
        }
        self.trusted().map(|(tracker, _)| tracker)
    }

    fn trusted(&self) -> Option<(Arc<DiskTracker>, u32)> {
        match self {
            Tracking::Trusted { tracker, verified } => Some((tracker.clone(), *verified)),
            _ => None,
        }
    }

    pub(super) fn is_repair_due(&self) -> bool {
        matches!(self, Tracking::RepairDue)
    }

    /// Saves the index of checkpoint `number`, unless it builds on one that has since been found wrong.
    pub(super) fn finish_checkpoint(
        &mut self,
        number: u32,
        is_repair: bool,
        save: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        if self.is_repair_due() && !is_repair {
            return Err(io::Error::other("the previous save lacks a write, so the whole disk must be saved"));
        }
        save()?;
        match self {
            // Numbers repeat after a failed or a full checkpoint.
            Tracking::Trusted { verified, .. } => *verified = number.saturating_sub(1).min(*verified),
            Tracking::RepairDue => *self = Tracking::Repaired,
            Tracking::Unused | Tracking::Repaired => {}
        }
        Ok(())
    }

    /// Deletes the indexes in the sandbox's `dir`, so that the repair also happens after a restart.
    fn request_repair(&mut self, dir: &Path) -> io::Result<()> {
        *self = Tracking::RepairDue;
        fs::remove_dir_all(dir.join(INDEX_DIR))
    }
}

/// Checks the files that were saved with the help of write tracking since the last call. Blocking.
pub(crate) fn verify_all(sandboxes: &[(Incarnation, Arc<Sandbox>)]) {
    for (incarnation, sandbox) in sandboxes {
        if let Err(error) = verify(*incarnation, sandbox) {
            tracing::debug!(sandbox_id = %incarnation.sandbox_id, %error, "cannot verify a saved disk; will retry");
        }
    }
}

fn verify(incarnation: Incarnation, sandbox: &Sandbox) -> io::Result<()> {
    let mut activity = sandbox.disk_activity();
    // The next check for changes scans the whole disk.
    if let Some(journal) = activity.running_journal() {
        journal.retain_checkpoints(&[]);
    }
    let Some(((tracker, verified), (mark, _))) = activity.tracking.trusted().zip(activity.since) else {
        return Ok(());
    };
    let Some(stored) = activity.indexes.get(&sandbox.dir, mark) else { return Ok(()) };
    drop(activity);
    let index = &stored.index;
    let mounted = device(&sandbox.dir)?;
    let pace = || -> io::Result<()> {
        thread::sleep(BLOCK_PAUSE);
        // An open file outlives its mount. It would keep a removed disk, or miss the writes through a new mount.
        if device(&sandbox.dir)? == mounted {
            Ok(())
        } else {
            Err(io::Error::other("the disk was unmounted"))
        }
    };
    if index.has_missed_writes(verified, &fs_dir(&sandbox.dir).join("upper"), &tracker, pace)? {
        tracing::error!(
            sandbox_id = %incarnation.sandbox_id,
            "write tracking has missed a change, so recent saves of this disk may be corrupt; the next save reads the \
             whole disk"
        );
        let mut activity = sandbox.disk_activity();
        activity.indexes = IndexCache::default();
        return activity.tracking.request_repair(&sandbox.dir);
    }
    if let Tracking::Trusted { verified, .. } = &mut sandbox.disk_activity().tracking {
        *verified = index.number;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::super::StoredIndex;
    use super::*;

    #[test]
    fn a_repair_discards_earlier_and_concurrent_checkpoints_and_ends_tracking() {
        let (temp, tracer, mut tracking) =
            (tempfile::tempdir().unwrap(), WriteTracer::default(), Tracking::Unused);
        let dir = temp.path();
        let save = || StoredIndex::default().save(dir, 1, [None; 2]);
        assert!(tracking.tracker(&tracer).is_some());
        tracking.finish_checkpoint(1, false, save).unwrap();

        tracking.request_repair(dir).unwrap();

        assert!(tracking.finish_checkpoint(2, false, save).is_err());
        assert!(tracking.finish_checkpoint(1, true, || Err(io::ErrorKind::StorageFull.into())).is_err());
        assert!(tracking.is_repair_due() && StoredIndex::load(dir, 1).is_none());
        tracking.finish_checkpoint(1, true, save).unwrap();
        assert!(!tracking.is_repair_due() && StoredIndex::load(dir, 1).is_some());
        assert!(tracking.tracker(&tracer).is_none());
    }
}
