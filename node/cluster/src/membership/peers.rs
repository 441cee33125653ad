//! In-memory liveness and load of peer nodes. Peers send updates every
//! [`atoll_common::config::Timing::node_heartbeat_ms`].

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_api::ids::NodeId;
use atoll_api_rest::HostResources;
use atoll_common::clock::now_ms;
use atoll_consensus::clock::TimerClock;
use atoll_consensus::place::{NodeLoadView, Pressure, RuntimeFeatures, SILENT_AFTER_MS};
use atoll_consensus::shutdown::ShutdownStage;
use atoll_runtime::uptime;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::clock_monitor::ClockMonitor;

/// If no heartbeat arrives for this long, other messages may have been dropped too.
pub const HEARTBEAT_GAP: Duration = Duration::from_secs(2);
/// How long a silent peer's clock still counts.
const CLOCK_RETENTION: Duration = Duration::from_secs(60);

/// The status that a node sends in each heartbeat.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// Sandboxes that are being created or started.
    pub creates_in_flight: u32,
    /// The host's one-minute load average per CPU, in thousandths and capped at 1,000.
    #[serde(default)]
    pub cpu_busy_permille: u32,
    #[serde(default)]
    pub pressure: Pressure,
    /// The node cannot run sandboxes, because its runner is unresponsive or the host lacks a prerequisite.
    #[serde(default)]
    pub cannot_run: bool,
    /// The node uses the Docker runtime.
    #[serde(default, rename = "cannot_link")]
    pub uses_docker: bool,
    /// The node can mount buckets.
    #[serde(default)]
    pub mounts_buckets: bool,
    /// See [`NodeLoadView::memory_format`].
    #[serde(default)]
    pub memory_format: u32,
    /// Sandbox creation or startup has failed repeatedly on the node, or its runner is unreachable.
    #[serde(default)]
    pub is_failing: bool,
    #[serde(default)]
    pub host: Option<HostResources>,
    /// The node's wall clock at the time of the heartbeat, in Unix milliseconds.
    #[serde(default)]
    pub clock_ms: Option<u64>,
    /// Set while the node's machine is shutting down.
    #[serde(default)]
    pub shutdown: Option<ShutdownStage>,
}

impl Load {
    fn features(&self) -> RuntimeFeatures {
        let runtime = if self.uses_docker { RuntimeFeatures::DOCKER } else { RuntimeFeatures::ALL };
        RuntimeFeatures { buckets: self.mounts_buckets, ..runtime }
    }

    /// Returns the load with its clock moved forward by `elapsed`.
    fn after(self, elapsed: Duration) -> Load {
        Load { clock_ms: self.clock_ms.map(|ms| ms.saturating_add(elapsed.as_millis() as u64)), ..self }
    }
}

struct PeerStatus {
    at: Instant,
    load: Load,
    damper: FlapDamper,
    /// Number of heartbeat gaps of at least [`HEARTBEAT_GAP`].
    gaps: u32,
}

/// Flap damping. A flapping node receives no new sandboxes for a period that doubles with each reconnect.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct FlapDamper {
    reconnects: u32,
    reconnected_at: Option<Instant>,
}

impl FlapDamper {
    /// The first reconnect is assumed to be a restart.
    const TOLERATED_RECONNECTS: u32 = 1;
    const INITIAL_PENALTY: Duration = Duration::from_secs(15);
    const MAX_PENALTY: Duration = Duration::from_secs(300);
    const RESET_AFTER: Duration = Duration::from_secs(900);

    fn record_reconnect(self, now: Instant) -> FlapDamper {
        let should_reset = self.reconnected_at.is_none_or(|at| now - at > FlapDamper::RESET_AFTER);
        let reconnects = if should_reset { 1 } else { self.reconnects.saturating_add(1) };
        FlapDamper { reconnects, reconnected_at: Some(now) }
    }

    fn is_penalized(self, now: Instant) -> bool {
        let Some(exponent) = self.reconnects.checked_sub(FlapDamper::TOLERATED_RECONNECTS + 1) else {
            return false;
        };
        let penalty = FlapDamper::INITIAL_PENALTY.saturating_mul(1 << exponent.min(10));
        self.reconnected_at.is_some_and(|at| now - at < penalty.min(FlapDamper::MAX_PENALTY))
    }
}

pub struct Peers {
    me: NodeId,
    statuses: Mutex<BTreeMap<NodeId, PeerStatus>>,
    clock: Mutex<ClockMonitor>,
    own_shutdown: Mutex<Option<ShutdownStage>>,
}

impl Peers {
    pub fn new(me: NodeId) -> Peers {
        Peers { me, statuses: Mutex::default(), clock: Mutex::default(), own_shutdown: Mutex::default() }
    }

    pub fn me(&self) -> NodeId {
        self.me
    }

    pub fn record_heartbeat(&self, node_id: NodeId, load: Load) {
        self.record_heartbeat_at(node_id, load, Instant::now());
    }

    /// Returns the time and contents of each node's last heartbeat.
    pub(super) fn last_heartbeats(&self) -> Vec<(NodeId, Instant, Load)> {
        let statuses = self.statuses.lock();
        statuses.iter().map(|(node_id, status)| (*node_id, status.at, status.load)).collect()
    }

    /// Returns the node's last load, as if the node had repeated it at the given time.
    pub(super) fn load_at(&self, node_id: NodeId, at: Instant) -> Option<Load> {
        let statuses = self.statuses.lock();
        let status = statuses.get(&node_id)?;
        let behind_ms = status.at.saturating_duration_since(at).as_millis() as u64;
        let load = status.load.after(at.saturating_duration_since(status.at));
        Some(Load { clock_ms: load.clock_ms.map(|ms| ms.saturating_sub(behind_ms)), ..load })
    }

    /// Reads this node's clock, and compares it with the clocks in the peers' heartbeats.
    pub fn timer_clock(&self) -> TimerClock {
        let mut monitor = self.clock.lock();
        let peers_ms = self.clocks_at(Instant::now());
        monitor.observe(now_ms(), uptime(), &peers_ms)
    }

    /// Extrapolates the peers' clocks with the monotonic clock, so that a local step shows immediately.
    pub(super) fn clocks_at(&self, now: Instant) -> Vec<u64> {
        let statuses = self.statuses.lock();
        let recent = statuses
            .iter()
            .filter(|(node_id, status)| **node_id != self.me && now - status.at < CLOCK_RETENTION);
        recent.filter_map(|(_, status)| status.load.after(now - status.at).clock_ms).collect()
    }

    /// Never moves a node's last heartbeat back in time, because its lease may depend on that heartbeat.
    pub(super) fn record_heartbeat_at(&self, node_id: NodeId, load: Load, at: Instant) {
        let mut statuses = self.statuses.lock();
        let previous = statuses.get(&node_id);
        let now = previous.map_or(at, |previous| previous.at.max(at));
        let load = load.after(now - at);
        let mut damper = previous.map(|previous| previous.damper).unwrap_or_default();
        if previous.is_some_and(|previous| now - previous.at > Duration::from_millis(SILENT_AFTER_MS)) {
            damper = damper.record_reconnect(now);
        }
        let gaps = previous
            .map_or(0, |previous| previous.gaps.wrapping_add((now - previous.at >= HEARTBEAT_GAP).into()));
        statuses.insert(node_id, PeerStatus { at: now, load, damper, gaps });
    }

    /// Returns the reachable peers, each with a counter that increments after every [`HEARTBEAT_GAP`].
    pub fn reachable(&self) -> BTreeMap<NodeId, u32> {
        let status = self.statuses.lock();
        let recent = status
            .iter()
            .filter(|(node_id, status)| **node_id != self.me && status.at.elapsed() < HEARTBEAT_GAP);
        recent.map(|(node_id, status)| (*node_id, status.gaps)).collect()
    }

    /// Sets the stage that this node's next heartbeats announce.
    pub(crate) fn announce_shutdown(&self, stage: ShutdownStage) {
        *self.own_shutdown.lock() = Some(stage);
    }

    pub(crate) fn own_shutdown(&self) -> Option<ShutdownStage> {
        *self.own_shutdown.lock()
    }

    /// Returns the nodes whose last heartbeat has announced a shutdown, however old it is.
    pub(crate) fn shutting_down(&self) -> Vec<NodeId> {
        let statuses = self.statuses.lock();
        statuses
            .iter()
            .filter(|(_, status)| status.load.shutdown.is_some())
            .map(|(node_id, _)| *node_id)
            .collect()
    }

    /// Returns the shutdown stage of this node and of each reachable peer.
    pub(crate) fn shutdown_stages(&self) -> BTreeMap<NodeId, Option<ShutdownStage>> {
        let (own, statuses) = ((self.me, self.own_shutdown()), self.statuses.lock());
        let recent = statuses
            .iter()
            .filter(|(node_id, status)| **node_id != self.me && status.at.elapsed() < HEARTBEAT_GAP);
        recent.map(|(node_id, status)| (*node_id, status.load.shutdown)).chain([own]).collect()
    }

    pub fn features(&self, node_id: NodeId) -> RuntimeFeatures {
        let status = self.statuses.lock();
        status.get(&node_id).map(|status| status.load.features()).unwrap_or_default()
    }

    pub fn host(&self, node_id: NodeId) -> Option<HostResources> {
        let status = self.statuses.lock();
        status.get(&node_id).and_then(|status| status.load.host)
    }

    /// Returns each node's load for placement decisions.
    pub fn loads(&self) -> BTreeMap<NodeId, NodeLoadView> {
        let status = self.statuses.lock();
        let view = |status: &PeerStatus| NodeLoadView {
            heartbeat_age_ms: Some(status.at.elapsed().as_millis() as u64),
            creates_in_flight: status.load.creates_in_flight,
            cpu_busy_permille: status.load.cpu_busy_permille,
            pressure: status.load.pressure,
            cannot_run: status.load.cannot_run,
            is_failing: status.load.is_failing,
            is_flapping: status.damper.is_penalized(Instant::now()),
            features: status.load.features(),
            memory_format: status.load.memory_format,
        };
        status.iter().map(|(node_id, status)| (*node_id, view(status))).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gap_counter_increments_after_missed_heartbeats() {
        let (peers, now) = (Peers::new(NodeId(1)), Instant::now());
        let heartbeat = |node, after: Duration| {
            peers.record_heartbeat_at(NodeId(node), Load::default(), now + after);
            peers.reachable().into_iter().collect::<Vec<_>>()
        };
        assert_eq!(heartbeat(1, Duration::ZERO), []);
        assert_eq!(heartbeat(2, Duration::ZERO), [(NodeId(2), 0)]);
        assert_eq!(heartbeat(2, HEARTBEAT_GAP / 2), [(NodeId(2), 0)]);
        assert_eq!(heartbeat(2, HEARTBEAT_GAP * 2), [(NodeId(2), 1)]);
    }

    #[test]
    fn features_are_derived_from_the_heartbeats_of_earlier_releases() {
        let peers = Peers::new(NodeId(1));
        let features = |heartbeat: &str| {
            peers.record_heartbeat(NodeId(2), serde_json::from_str(heartbeat).unwrap());
            peers.features(NodeId(2))
        };
        assert_eq!(peers.features(NodeId(2)), RuntimeFeatures::ALL);
        assert_eq!(features(r#"{"creates_in_flight": 0, "cannot_link": true}"#), RuntimeFeatures::DOCKER);
        assert_eq!(features(r#"{"creates_in_flight": 0, "mounts_buckets": true}"#), RuntimeFeatures::ALL);
        let without_rclone = RuntimeFeatures { buckets: false, ..RuntimeFeatures::ALL };
        assert_eq!(features(r#"{"creates_in_flight": 0}"#), without_rclone);
    }

    #[test]
    fn flapping_penalty_grows_exponentially() {
        let start = Instant::now();
        let after = |seconds| start + Duration::from_secs(seconds);
        let once = FlapDamper::default().record_reconnect(start);
        assert!(!once.is_penalized(start), "a single restart is tolerated");

        let twice = once.record_reconnect(after(10));
        assert!(twice.is_penalized(after(20)) && !twice.is_penalized(after(25)));
        let thrice = twice.record_reconnect(after(30));
        assert!(thrice.is_penalized(after(55)) && !thrice.is_penalized(after(60)));
        let often = (0..40).fold(thrice, |damper, _| damper.record_reconnect(after(100)));
        assert!(often.is_penalized(after(399)) && !often.is_penalized(after(400)));

        assert_eq!(often.record_reconnect(after(1_100)).reconnects, 1, "old reconnects are forgotten");
    }
}
