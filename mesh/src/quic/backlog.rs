//! Bounds what waits in a node for readers that are slow, or read nothing. QUIC takes a window's worth for each stream whether or not it is
//! read, so a tenant's deaf clients could fill the node's memory and the connection's window, and with that stop every other stream.
//! Above a number of such streams, those of the sandbox with the most are cut.

use std::collections::{BinaryHeap, HashMap};
use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use atoll_api::ids::SandboxId;
use tracing::warn;

use super::inbox::Inbox;
use crate::endpoint::lock;

const SWEEP_EVERY: Duration = Duration::from_millis(250);

/// One per endpoint, for the streams to and from sandboxes.
#[derive(Default)]
pub(crate) struct Backlog {
    streams: Mutex<Vec<(SandboxId, Weak<Inbox>)>>,
}

impl Backlog {
    pub(crate) fn watch(&self, sandbox_id: SandboxId, inbox: &Arc<Inbox>) {
        lock(&self.streams).push((sandbox_id, Arc::downgrade(inbox)));
    }

    /// Never returns.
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
        // Each sandbox's streams get ranks, the highest for the one that has been unread longest. The highest of all go.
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
