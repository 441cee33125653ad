//! Bounds the data that a node buffers for slow or stalled readers.
//!
//! QUIC buffers a full window for each stream whether or not it is read. One tenant's stalled clients could
//! therefore exhaust the node's memory and the connection window, blocking all other streams. Above a limit,
//! backlogged streams are aborted, starting with the sandbox that has the most.

use std::collections::{BinaryHeap, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use atoll_api::ids::SandboxId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::warn;

use super::inbox::Inbox;

const SWEEP_INTERVAL: Duration = Duration::from_millis(250);

/// Tracks one endpoint's sandbox streams.
#[derive(Default)]
pub(crate) struct Backlog {
    streams: Mutex<Vec<(SandboxId, Weak<Inbox>)>>,
    tracked: Notify,
}

impl Backlog {
    pub(crate) fn track(&self, sandbox_id: SandboxId, inbox: &Arc<Inbox>) {
        self.streams.lock().push((sandbox_id, Arc::downgrade(inbox)));
        self.tracked.notify_one();
    }

    /// Periodically aborts backlogged streams in excess of `backlogged_max`. Never returns.
    pub(crate) async fn enforce_limit(&self, backlogged_max: usize) {
        loop {
            if self.streams.lock().len() <= backlogged_max {
                self.tracked.notified().await;
            }
            tokio::time::sleep(SWEEP_INTERVAL).await;
            self.sweep(backlogged_max);
        }
    }

    fn sweep(&self, backlogged_max: usize) {
        let open = {
            let mut streams = self.streams.lock();
            streams.retain(|(_, inbox)| inbox.strong_count() > 0);
            if streams.len() <= backlogged_max {
                return;
            }
            streams.clone()
        };
        let mut backlogged: HashMap<SandboxId, Vec<(u32, Arc<Inbox>)>> = HashMap::new();
        for (sandbox_id, inbox) in open {
            if let Some(inbox) = inbox.upgrade()
                && let Some(idle_sweeps) = inbox.check_backlog()
            {
                backlogged.entry(sandbox_id).or_default().push((idle_sweeps, inbox));
            }
        }
        let excess = backlogged.values().map(Vec::len).sum::<usize>().saturating_sub(backlogged_max);
        // Rank each sandbox's streams by how long they have been unread, then abort the highest ranks
        // overall.
        let mut ranked = BinaryHeap::new();
        for (sandbox_id, streams) in &mut backlogged {
            streams.sort_unstable_by_key(|(idle_sweeps, _)| *idle_sweeps);
            ranked.extend(
                streams.iter().enumerate().map(|(rank, (idle_sweeps, _))| (rank, *idle_sweeps, *sandbox_id)),
            );
        }
        if let Some((_, _, sandbox_id)) = ranked.peek().filter(|_| excess > 0) {
            warn!(streams = excess, mostly_of = %sandbox_id, "resetting streams whose readers are too slow");
        }
        for (rank, _, sandbox_id) in std::iter::from_fn(|| ranked.pop()).take(excess) {
            backlogged[&sandbox_id][rank].1.abort();
        }
    }
}
