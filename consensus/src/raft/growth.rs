//! Folds a log into a snapshot when it has become larger than one. openraft counts entries only, and under load each holds many commands: thousands
//! of those would fill the memory, and be written to the disk twice.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Below it, a snapshot's syncs would cost more than they save.
const LOG_BYTES_MIN: usize = 512 * 1024;

#[derive(Default)]
pub struct Growth {
    /// Of commands, since a snapshot was last asked for.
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

    /// Says so once.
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
