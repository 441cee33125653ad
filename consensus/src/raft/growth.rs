//! Triggers compaction when the log outgrows the last snapshot. openraft only counts entries, but under load
//! each entry holds many commands, so thousands of them would fill memory and be written to disk twice.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Below this log size, a snapshot's fsyncs would cost more than they save.
const LOG_BYTES_MIN: usize = 512 * 1024;

#[derive(Default)]
pub struct Growth {
    /// Command bytes applied since the last snapshot request.
    applied_bytes: AtomicUsize,
    snapshot_bytes: AtomicUsize,
}

impl Growth {
    pub fn note_applied(&self, bytes: usize) {
        self.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn note_snapshot(&self, bytes_total: u64) {
        self.snapshot_bytes.store(usize::try_from(bytes_total).unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns whether a snapshot is due, and resets the counter if so.
    pub fn is_snapshot_due(&self) -> bool {
        let enough = LOG_BYTES_MIN.max(self.snapshot_bytes.load(Ordering::Relaxed));
        let taken = |bytes: usize| (bytes >= enough).then_some(0);
        self.applied_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, taken).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_large_state_is_written_no_more_often_than_its_log_grows_as_large() {
        let growth = Growth::default();
        growth.note_applied(LOG_BYTES_MIN);
        assert!(growth.is_snapshot_due() && !growth.is_snapshot_due());

        growth.note_snapshot(3 * LOG_BYTES_MIN as u64);
        growth.note_applied(2 * LOG_BYTES_MIN);
        assert!(!growth.is_snapshot_due());
        growth.note_applied(LOG_BYTES_MIN);
        assert!(growth.is_snapshot_due());
    }
}
