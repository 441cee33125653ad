//! Triggers compaction when the log outgrows the last snapshot. openraft only counts entries, but under load
//! each entry holds many commands, so thousands of them would fill memory and be written to disk twice.

use std::sync::atomic::{AtomicUsize, Ordering};

/// Below this log size, a snapshot's fsyncs would cost more than they save.
const LOG_BYTES_MIN: usize = 512 * 1024;

#[derive(Default)]
pub struct LogGrowth {
    /// Command bytes applied since the last snapshot request.
    applied_bytes: AtomicUsize,
    snapshot_bytes: AtomicUsize,
}

impl LogGrowth {
    pub fn record_applied(&self, bytes: usize) {
        self.applied_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub fn record_snapshot(&self, bytes_total: u64) {
        self.snapshot_bytes.store(usize::try_from(bytes_total).unwrap_or(usize::MAX), Ordering::Relaxed);
    }

    /// Returns whether a snapshot is due, and resets the counter if so.
    pub fn is_snapshot_due(&self) -> bool {
        let threshold = LOG_BYTES_MIN.max(self.snapshot_bytes.load(Ordering::Relaxed));
        let reset = |bytes: usize| (bytes >= threshold).then_some(0);
        self.applied_bytes.fetch_update(Ordering::Relaxed, Ordering::Relaxed, reset).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_is_due_when_log_reaches_snapshot_size() {
        let growth = LogGrowth::default();
        growth.record_applied(LOG_BYTES_MIN);
        assert!(growth.is_snapshot_due() && !growth.is_snapshot_due());

        growth.record_snapshot(3 * LOG_BYTES_MIN as u64);
        growth.record_applied(2 * LOG_BYTES_MIN);
        assert!(!growth.is_snapshot_due());
        growth.record_applied(LOG_BYTES_MIN);
        assert!(growth.is_snapshot_due());
    }
}
