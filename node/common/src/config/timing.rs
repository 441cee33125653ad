//! Settings for elections, heartbeats and failure detection.

use serde::{Deserialize, Serialize};

/// Timeouts and intervals in milliseconds. They must match on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Timing {
    /// Interval of a Raft leader's heartbeats. At most half of `election_min_ms`. With the default timing, [idle
    /// groups](../internals/state.md#idle-groups) send fewer.
    pub raft_heartbeat_ms: u64,
    /// The minimum election timeout. Raise it if links between voters are slow.
    pub election_min_ms: u64,
    /// The maximum election timeout, and the leader lease. A follower starts an election one heartbeat after the lease
    /// expires.
    pub election_max_ms: u64,
    /// How long a request waits for a leader before it fails with 503. At least `2 × election_max_ms`, so that requests
    /// survive a normal election.
    pub no_leader_ms: u64,
    /// The longest round trip between regions, or 0 for a single region. See [Multi-region
    /// clusters](../operate/join.md#multi-region-clusters).
    pub region_round_trip_ms: u64,
    /// Interval in which a node reports its load and health to its region's leader.
    pub node_heartbeat_ms: u64,
    /// How long a node can be out of contact with its region before it freezes its sandboxes.
    pub self_fence_after_ms: u64,
    /// How long the leader waits for a heartbeat before it marks a node as down. Must exceed `self_fence_after_ms`.
    pub node_down_after_ms: u64,
}

impl Timing {
    /// Returns whether any timeout or interval differs from its default.
    pub fn is_tuned(&self) -> bool {
        *self != Timing { region_round_trip_ms: self.region_round_trip_ms, ..Timing::default() }
    }
}

impl Default for Timing {
    fn default() -> Self {
        Timing {
            raft_heartbeat_ms: 100,
            election_min_ms: 300,
            election_max_ms: 600,
            no_leader_ms: 2_000,
            region_round_trip_ms: 300,
            node_heartbeat_ms: 500,
            self_fence_after_ms: 4_000,
            node_down_after_ms: 6_000,
        }
    }
}
