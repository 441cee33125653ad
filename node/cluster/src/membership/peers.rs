//! In-memory liveness and load of peer nodes. Peers send updates every
//! [`atoll_common::config::Timing::node_heartbeat_ms`].

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use atoll_api::ids::NodeId;
use atoll_consensus::place::{NodeLoadView, SILENT_AFTER_MS};
use serde::{Deserialize, Serialize};

/// If no heartbeat arrives for this long, other messages may have been dropped too.
pub const GAP: Duration = Duration::from_secs(2);

/// The status that a node sends in each heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Sandboxes that are being created or started.
    pub creates_in_flight: u32,
    /// The host's one-minute load average per CPU, in thousandths and capped at 1,000. Older releases send 0.
    #[serde(default)]
    pub cpu_busy_permille: u32,
    /// The node cannot run sandboxes, because its runner is unresponsive or the host lacks a prerequisite.
    #[serde(default)]
    pub cannot_run: bool,
    /// The node's runtime does not support private networks for linked sandboxes.
    #[serde(default)]
    pub cannot_link: bool,
    /// The node can mount buckets.
    #[serde(default)]
    pub mounts_buckets: bool,
    /// Sandbox creation or startup has failed repeatedly on the node.
    #[serde(default)]
    pub is_failing: bool,
}

struct Heard {
    at: Instant,
    load: Load,
    steadiness: Steadiness,
    /// Number of heartbeat gaps of at least [`HEARTBEAT_GAP`].
    gaps: u32,
}

/// Flap damping. A flapping node receives no new sandboxes for a period that doubles with each reconnect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Steadiness {
    returns: u32,
    returned_at: Option<Instant>,
}

impl Steadiness {
    /// The first reconnect is assumed to be a restart.
    const FORGIVEN: u32 = 1;
    const SHUNNED_FIRST: Duration = Duration::from_secs(15);
    const SHUNNED_MAX: Duration = Duration::from_secs(300);
    const FORGOTTEN_AFTER: Duration = Duration::from_secs(900);

    fn returned(self, now: Instant) -> Steadiness {
        let is_long_ago = self.returned_at.is_none_or(|at| now - at > Steadiness::FORGOTTEN_AFTER);
        let returns = if is_long_ago { 1 } else { self.returns.saturating_add(1) };
        Steadiness { returns, returned_at: Some(now) }
    }

    fn is_shunned(self, now: Instant) -> bool {
        let Some(growth) = self.returns.checked_sub(Steadiness::FORGIVEN + 1) else { return false };
        let shunned_for = Steadiness::SHUNNED_FIRST.saturating_mul(1 << growth.min(10));
        self.returned_at.is_some_and(|at| now - at < shunned_for.min(Steadiness::SHUNNED_MAX))
    }
}

pub struct Peers {
    me: NodeId,
    heard: Mutex<BTreeMap<NodeId, Heard>>,
}

impl Peers {
    pub fn new(me: NodeId) -> Peers {
        Peers { me, heard: Mutex::default() }
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn heard_from(&self, node_id: NodeId, load: Load) {
        self.heard_at(node_id, load, Instant::now());
    }

    fn heard_at(&self, node_id: NodeId, load: Load, now: Instant) {
        let mut heard = self.heard.lock().expect("lock poisoned");
        let before = heard.get(&node_id);
        let mut steadiness = before.map(|before| before.steadiness).unwrap_or_default();
        if before.is_some_and(|before| now - before.at > Duration::from_millis(SILENT_AFTER_MS)) {
            steadiness = steadiness.returned(now);
        }
        let gaps = before.map_or(0, |before| before.gaps.wrapping_add((now - before.at >= GAP).into()));
        heard.insert(node_id, Heard { at: now, load, steadiness, gaps });
    }

    /// Returns the reachable peers, each with a counter that increments after every [`HEARTBEAT_GAP`].
    pub fn in_touch(&self) -> BTreeMap<NodeId, u32> {
        let heard = self.heard.lock().expect("lock poisoned");
        let lately = heard.iter().filter(|(node_id, heard)| **node_id != self.me && heard.at.elapsed() < GAP);
        lately.map(|(node_id, heard)| (*node_id, heard.gaps)).collect()
    }

    /// Returns the milliseconds since each node's last heartbeat.
    pub fn silence_ms(&self) -> BTreeMap<NodeId, u64> {
        let heard = self.heard.lock().expect("lock poisoned");
        heard.iter().map(|(node_id, heard)| (*node_id, heard.at.elapsed().as_millis() as u64)).collect()
    }

    pub fn cannot_link(&self, node_id: NodeId) -> bool {
        let heard = self.heard.lock().expect("lock poisoned");
        heard.get(&node_id).is_some_and(|heard| heard.load.cannot_link)
    }

    /// Returns whether the node can mount buckets. Assumes that it can until its first heartbeat.
    pub fn mounts_buckets(&self, node_id: NodeId) -> bool {
        let heard = self.heard.lock().expect("lock poisoned");
        heard.get(&node_id).is_none_or(|heard| heard.load.mounts_buckets)
    }

    /// Returns each node's load for placement decisions.
    pub fn loads(&self) -> BTreeMap<NodeId, NodeLoadView> {
        let heard = self.heard.lock().expect("lock poisoned");
        let view = |heard: &Heard| NodeLoadView {
            heard_ms_ago: Some(heard.at.elapsed().as_millis() as u64),
            creates_in_flight: heard.load.creates_in_flight,
            cpu_busy_permille: heard.load.cpu_busy_permille,
            cannot_run: heard.load.cannot_run,
            is_failing: heard.load.is_failing,
            is_unsteady: heard.steadiness.is_shunned(Instant::now()),
        };
        heard.iter().map(|(node_id, heard)| (*node_id, view(heard))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_is_heard_again_after_a_gap_has_another_number() {
        let (peers, now) = (Peers::new(NodeId(1)), Instant::now());
        let heard = |node, after: Duration| {
            peers.heard_at(NodeId(node), Load::default(), now + after);
            peers.in_touch().into_iter().collect::<Vec<_>>()
        };
        assert_eq!(heard(1, Duration::ZERO), []);
        assert_eq!(heard(2, Duration::ZERO), [(NodeId(2), 0)]);
        assert_eq!(heard(2, GAP / 2), [(NodeId(2), 0)]);
        assert_eq!(heard(2, GAP * 2), [(NodeId(2), 1)]);
    }

    #[test]
    fn a_node_that_comes_and_goes_is_shunned_for_longer_and_longer() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let once = Steadiness::default().returned(start);
        assert!(!once.is_shunned(start), "a single restart is tolerated");

        let twice = once.returned(after(10));
        assert!(twice.is_shunned(after(20)) && !twice.is_shunned(after(25)));
        let thrice = twice.returned(after(30));
        assert!(thrice.is_shunned(after(55)) && !thrice.is_shunned(after(60)));
        let often = (0..40).fold(thrice, |steadiness, _| steadiness.returned(after(100)));
        assert!(often.is_shunned(after(399)) && !often.is_shunned(after(400)));

        assert_eq!(often.returned(after(1_100)).returns, 1, "old reconnects are forgotten");
    }
}
