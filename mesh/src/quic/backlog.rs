//! Bounds the data that a node buffers for slow or stalled readers.
//!
//! QUIC buffers a full window for each stream whether or not it is read. One tenant's stalled clients could
//! therefore exhaust the node's memory and the connection window, blocking all other streams. Above a limit,
//! backlogged streams are aborted, starting with the sandbox that has the most.

use std::collections::{BinaryHeap, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use atoll_api::ids::SandboxId;
use tracing::warn;

use super::inbox::Inbox;
use crate::endpoint::lock;

const SWEEP_EVERY: Duration = Duration::from_millis(250);

/// Tracks one endpoint's sandbox streams.
#[derive(Default)]
pub(crate) struct Backlog {
    streams: Mutex<Vec<(SandboxId, Weak<Inbox>)>>,
}

impl Backlog {
    pub(crate) fn watch(&self, sandbox_id: SandboxId, inbox: &Arc<Inbox>) {
        lock(&self.streams).push((sandbox_id, Arc::downgrade(inbox)));
    }

    /// Periodically aborts backlogged streams in excess of `backlogged_max`. Never returns.
    pub(crate) async fn keep_below(&self, behind_max: usize) {
        loop {
            tokio::time::sleep(SWEEP_EVERY).await;
            self.sweep(behind_max);
        }
    }

    fn sweep(&self, behind_max: usize) {
        let open = {
            let mut streams = lock(&self.streams);
            streams.retain(|(_, inbox)| inbox.strong_count() > 0);
            if streams.len() <= behind_max {
                return;
            }
            streams.clone()
        };
        let mut behind: HashMap<SandboxId, Vec<(u32, Arc<Inbox>)>> = HashMap::new();
        for (sandbox_id, inbox) in open {
            if let Some(inbox) = inbox.upgrade()
                && let Some(unread_for) = inbox.behind()
            {
                behind.entry(sandbox_id).or_default().push((unread_for, inbox));
            }
        }
        let too_many = behind.values().map(Vec::len).sum::<usize>().saturating_sub(behind_max);
        // Rank each sandbox's streams by how long they have been unread, then abort the highest ranks
        // overall.
        let mut ranked = BinaryHeap::new();
        for (sandbox_id, streams) in &mut behind {
            streams.sort_unstable_by_key(|(unread_for, _)| *unread_for);
            ranked.extend(
                streams.iter().enumerate().map(|(rank, (unread_for, _))| (rank, *unread_for, *sandbox_id)),
            );
        }
        if let Some((_, _, sandbox_id)) = ranked.peek().filter(|_| too_many > 0) {
            warn!(streams = too_many, mostly_of = %sandbox_id, "resetting streams whose readers are too slow");
        }
        for (rank, _, sandbox_id) in std::iter::from_fn(|| ranked.pop()).take(too_many) {
            behind[&sandbox_id][rank].1.cut();
        }
    }
}
