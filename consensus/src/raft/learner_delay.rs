//! Delays appends to the learners of a large region. No commit waits for a learner, so its entries can share
//! messages and syncs, unless its node is waiting for them.

use std::collections::BTreeMap;
use std::time::Duration;

use atoll_api::ids::NodeId;
use openraft::{EmptyNode, EntryPayload, RaftMetrics};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

use super::types::Entry;
use crate::membership::VOTERS_MAX;

const DELAY_MAX: Duration = Duration::from_millis(50);
const EXPEDITE_FOR: Duration = Duration::from_millis(500);
/// A learner that is further behind catches up at full speed.
const LAG_ENTRIES_MAX: u64 = 64;

pub struct LearnerDelay {
    delay: Duration,
    expedited_until: Mutex<BTreeMap<NodeId, Instant>>,
    expedited: Notify,
}

impl LearnerDelay {
    pub fn new(heartbeat: Duration) -> LearnerDelay {
        // openraft gives an append one heartbeat interval, which includes the delay.
        let delay = DELAY_MAX.min(heartbeat / 2);
        LearnerDelay { delay, expedited_until: Mutex::default(), expedited: Notify::new() }
    }

    /// Ends the node's current delay, and skips its delays for [`EXPEDITE_FOR`].
    pub fn expedite(&self, node: NodeId) {
        let (mut nodes, now) = (self.expedited_until.lock(), Instant::now());
        if nodes.insert(node, now + EXPEDITE_FOR).is_none_or(|until| until <= now) {
            nodes.retain(|_, until| *until > now);
            self.expedited.notify_waiters();
        }
    }

    /// Waits until the delay has passed or the node is expedited.
    pub async fn wait(&self, node: NodeId) {
        let expedited = async {
            loop {
                let notified = self.expedited.notified();
                if self.is_expedited(node) {
                    return;
                }
                notified.await;
            }
        };
        let _ = timeout(self.delay, expedited).await;
    }

    fn is_expedited(&self, node: NodeId) -> bool {
        self.expedited_until.lock().get(&node).is_some_and(|until| *until > Instant::now())
    }
}

/// Returns whether a learner can wait for the entries. Elections and membership changes are never delayed.
pub fn can_wait(entries: &[Entry], metrics: &RaftMetrics<u64, EmptyNode>) -> bool {
    let is_recent_write = |entry: &Entry| {
        matches!(entry.payload, EntryPayload::Normal(_))
            && Some(entry.log_id.index + LAG_ENTRIES_MAX) > metrics.last_log_index
    };
    metrics.membership_config.voter_ids().count() >= VOTERS_MAX && entries.iter().all(is_recent_write)
}
