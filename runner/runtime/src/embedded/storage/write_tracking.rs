//! Finds the blocks of a large file that have not changed, without reading them.
//!
//! A block is unchanged if it is at the same place on the disk's loop device as before, and nothing has been written
//! there. Tracking only avoids reads: after any error or doubt, no block counts as unchanged, and a save hashes them all.

mod extents;
mod tracefs;
mod tracer;
mod write_log;

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use serde::{Deserialize, Serialize};

use self::extents::{Extent, unchanged_blocks};
pub(crate) use self::tracefs::probe;
pub(crate) use self::tracer::WriteTracer;
pub(crate) use self::write_log::Epoch;
use crate::embedded::sys::FIEMAP_FLAG_SYNC;
use crate::layer_tar::patch::Region;

/// Where a file was stored just before it was read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Baseline {
    epoch: Epoch,
    extents: Vec<Extent>,
}

impl Baseline {
    /// Call this before the file's holes are listed and its data is read. A direct write to a preallocated range can
    /// reach the device before `epoch`, and still look like a hole until its system call ends.
    pub(crate) fn new(epoch: Epoch, file: &File, size: u64) -> Option<Baseline> {
        Some(Baseline { epoch, extents: extents::list(file, size, 0).ok()? })
    }

    pub(crate) fn has_same_extents(&self, other: &Baseline) -> bool {
        self.extents == other.extents
    }
}

/// Tracks one disk, from the first save of a large file until it is dropped. Calls block.
#[derive(Debug)]
pub(crate) struct DiskTracker {
    tracer: WriteTracer,
    /// The tracer forgets the disk when this is dropped.
    subscription: Arc<()>,
    has_warned: AtomicBool,
}

impl DiskTracker {
    pub(crate) fn new(tracer: WriteTracer) -> DiskTracker {
        DiskTracker { tracer, subscription: Arc::default(), has_warned: AtomicBool::new(false) }
    }

    /// Returns `None` if the writes to the disk's `device` cannot be tracked.
    pub(crate) fn begin_epoch(&self, device: u64) -> Option<Epoch> {
        let epoch = self.tracer.begin_epoch(device, Arc::downgrade(&self.subscription));
        if let Err(error) = &epoch
            && !self.has_warned.swap(true, Ordering::Relaxed)
        {
            tracing::info!(%error, "cannot track the writes to a disk; saves will hash its changed files");
        }
        epoch.ok()
    }

    /// Returns the whole blocks that no write has changed between `baseline` and this call.
    pub(crate) fn unchanged(&self, baseline: &Baseline, file: &File, size: u64) -> Vec<Region> {
        let compare = |flags: u32| -> Option<Vec<Region>> {
            let (device, now) = (file.metadata().ok()?.dev(), extents::list(file, size, flags).ok()?);
            let written = self.tracer.written_since(device, baseline.epoch)?;
            Some(unchanged_blocks(&baseline.extents, &now, &written)).filter(|blocks| !blocks.is_empty())
        };
        // Dirty pages are traced only when they are written back. A rewritten file is not worth that wait.
        compare(0).and_then(|_| compare(FIEMAP_FLAG_SYNC)).unwrap_or_default()
    }
}
