//! Orders a purge of the log after the snapshot that replaces the entries. When a follower installs a snapshot,
//! openraft starts both writes concurrently, and a crash after only the purge would lose the entries.

use std::io;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::timeout;

use super::types::LogId;

const SAVE_TIMEOUT: Duration = Duration::from_secs(600);

/// The last entry of the newest durable snapshot, or the reason that a snapshot could not be saved.
type Status = Result<Option<LogId>, String>;

/// The state machine's half, which reports each attempt to save a snapshot.
#[derive(Clone)]
pub struct SnapshotReporter(watch::Sender<Status>);

/// The log's half, which waits for a snapshot.
#[derive(Clone)]
pub struct SavedSnapshot(watch::Receiver<Status>);

/// Creates both halves. `saved` is the last entry of the snapshot on disk.
pub fn channel(saved: Option<LogId>) -> (SnapshotReporter, SavedSnapshot) {
    let (sender, receiver) = watch::channel(Ok(saved));
    (SnapshotReporter(sender), SavedSnapshot(receiver))
}

impl SnapshotReporter {
    pub fn report(&self, result: Result<Option<LogId>, &io::Error>) {
        self.0.send_modify(|status| match (&mut *status, result) {
            // A newer snapshot may have been installed while this one was being built.
            (Ok(newest), Ok(saved)) => *newest = saved.max(*newest),
            (Ok(_), Err(error)) => *status = Err(format!("cannot save the snapshot: {error}")),
            (Err(_), _) => {}
        });
    }
}

impl SavedSnapshot {
    /// Waits until a durable snapshot includes `entry`. Fails if the state machine has failed or stopped.
    pub async fn wait_until_includes(&mut self, entry: LogId) -> io::Result<()> {
        let is_decided = |status: &Status| match status {
            Ok(saved) => *saved >= Some(entry),
            Err(_) => true,
        };
        match timeout(SAVE_TIMEOUT, self.0.wait_for(is_decided)).await {
            Ok(Ok(status)) => status.clone().map(drop).map_err(io::Error::other),
            Ok(Err(_closed)) => {
                Err(io::Error::other("the state machine stopped before it saved the snapshot"))
            }
            Err(_elapsed) => Err(io::Error::new(io::ErrorKind::TimedOut, "saving the snapshot timed out")),
        }
    }
}
