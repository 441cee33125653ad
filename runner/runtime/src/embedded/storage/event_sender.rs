//! Writes to the FIFO from which [`super::gate::Gates`] receives events.

use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::time::Duration;

use crate::layer_part::LayerEvent;

/// Requests are repeated, because a restarting node or runner loses them.
pub(super) const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL_MIN: Duration = Duration::from_micros(500);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

pub(super) struct EventSender(File);

impl EventSender {
    pub(super) fn open(fifo: &Path) -> io::Result<EventSender> {
        File::options().read(true).write(true).custom_flags(libc::O_NONBLOCK).open(fifo).map(EventSender)
    }

    /// Writes a line atomically, or drops it if the FIFO is full.
    pub(super) fn send(&self, event: &LayerEvent) {
        let line = serde_json::to_string(event).expect("events always serialize") + "\n";
        let _ = (&self.0).write(line.as_bytes());
    }
}

/// Returns the pause between checks for a requested object. Polling adds about an eighth to a wait at most.
pub(super) fn poll_interval(waited: Duration) -> Duration {
    (waited / 8).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX)
}
