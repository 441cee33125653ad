//! Records when each part of a device was last written, and detects missing events.

use serde::{Deserialize, Serialize};

use crate::layer_tar::patch::{Region, coalesce};

const SECTOR_BYTES: u64 = 512;
/// The log takes 64 KiB of memory per GiB of the device.
const CHUNK_SECTORS: u64 = 128;
const CHUNK_BYTES: u64 = CHUNK_SECTORS * SECTOR_BYTES;

/// A moment in one [`WriteLog`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Epoch {
    log_id: u64,
    number: u32,
}

/// What the kernel reports about a device, independently of tracing.
#[derive(Debug, Clone, Copy)]
pub(super) struct Counters {
    /// Changes whenever the loop device is attached to an image.
    pub(super) disk_sequence: u64,
    pub(super) sectors_written: u64,
}

#[derive(Debug)]
pub(super) struct WriteLog {
    epoch: Epoch,
    /// The counters that the recorded writes account for.
    expected: Counters,
    /// By chunk, the number of the epoch of its last write. Epochs are numbered from 1.
    written_in: Vec<u32>,
}

impl WriteLog {
    /// `log_id` must be unique, also across restarts.
    pub(super) fn new(log_id: u64, counters: Counters) -> WriteLog {
        WriteLog { epoch: Epoch { log_id, number: 0 }, expected: counters, written_in: Vec::new() }
    }

    pub(super) fn record(&mut self, sector: u64, sectors: u64) {
        self.expected.sectors_written += sectors;
        let chunks = (sector / CHUNK_SECTORS) as usize..(sector + sectors).div_ceil(CHUNK_SECTORS) as usize;
        self.written_in.resize(self.written_in.len().max(chunks.end), 0);
        self.written_in[chunks].fill(self.epoch.number);
    }

    /// Returns whether the log is complete, given the counters from before and after the trace was drained. The kernel
    /// traces a write before it counts it.
    pub(super) fn reconcile(&mut self, before: Counters, after: Counters) -> bool {
        let recorded = self.expected.sectors_written;
        // A surplus would hide a later loss.
        self.expected.sectors_written = recorded.min(after.sectors_written);
        self.expected.disk_sequence == after.disk_sequence && recorded >= before.sectors_written
    }

    pub(super) fn begin_epoch(&mut self) -> Epoch {
        self.epoch.number = self.epoch.number.saturating_add(1);
        self.epoch
    }

    #[cfg(test)]
    pub(super) fn forget(&mut self) {
        self.written_in.clear();
    }

    /// Returns the written regions of the device, or `None` if the epoch is from another log.
    pub(super) fn written_since(&self, epoch: Epoch) -> Option<Vec<Region>> {
        let chunks = (0_u64..).zip(&self.written_in).filter(|(_, number)| **number >= epoch.number);
        let regions = chunks.map(|(chunk, _)| (chunk * CHUNK_BYTES, CHUNK_BYTES));
        (epoch.log_id == self.epoch.log_id).then(|| coalesce(regions))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(sectors_written: u64) -> Counters {
        Counters { disk_sequence: 1, sectors_written }
    }

    #[test]
    fn an_epoch_stays_valid_in_its_own_log() {
        let mut log = WriteLog::new(1, at(0));
        let first = log.begin_epoch();
        log.record(CHUNK_SECTORS - 1, 2);
        let second = log.begin_epoch();
        log.record(2 * CHUNK_SECTORS, CHUNK_SECTORS);

        assert_eq!(log.written_since(first), Some(vec![(0, 3 * CHUNK_BYTES)]));
        assert_eq!(log.written_since(second), Some(vec![(2 * CHUNK_BYTES, CHUNK_BYTES)]));
        assert_eq!(WriteLog::new(2, at(0)).written_since(first), None);
    }

    #[test]
    fn a_missing_write_or_another_image_is_detected() {
        let mut log = WriteLog::new(1, at(100));
        log.record(0, 24);

        assert!(log.reconcile(at(108), at(116)));
        assert!(!log.reconcile(at(116), Counters { disk_sequence: 2, ..at(116) }));
        assert!(!log.reconcile(at(124), at(124)), "the surplus is forgotten");
    }
}
