//! Relays the heartbeats of a large region, so that each node sends one message per interval.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use atoll_api::ids::NodeId;
use serde::{Deserialize, Serialize};

use crate::membership::peers::{HEARTBEAT_GAP, Load, Peers};

/// A load is repeated this often. In between, it is sent only if it changes significantly.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);

/// For each live node, the age of its last heartbeat in milliseconds, and its load unless the receiver has it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Digest(Vec<(NodeId, u64, Option<Load>)>);

/// The loads that were sent on one stream.
#[derive(Default)]
pub(super) struct DigestEncoder {
    sent: BTreeMap<NodeId, (Instant, Load)>,
}

impl DigestEncoder {
    pub(super) fn encode(&mut self, peers: &Peers, now: Instant) -> Digest {
        self.sent.retain(|_, (sent_at, _)| now - *sent_at < REFRESH_INTERVAL);
        let live = peers.last_heartbeats().into_iter().filter(|(_, at, _)| now - *at < HEARTBEAT_GAP);
        let entry = |(node_id, at, load): (NodeId, Instant, Load)| {
            let should_send =
                self.sent.get(&node_id).is_none_or(|(_, sent)| significant(*sent) != significant(load));
            if should_send {
                self.sent.insert(node_id, (now, load));
            }
            (node_id, (now - at).as_micros().div_ceil(1_000) as u64, should_send.then_some(load))
        };
        Digest(live.map(entry).collect())
    }
}

/// Clears the measurements that fluctuate even on an idle node.
fn significant(load: Load) -> Load {
    Load { cpu_busy_permille: 0, host: None, clock_ms: None, ..load }
}

impl Digest {
    /// Counts ages from the time of the request, so that relaying never makes a heartbeat appear newer.
    pub(super) fn merge_into(self, peers: &Peers, requested_at: Instant) {
        for (node_id, age_ms, load) in self.0 {
            if node_id != peers.me()
                && let Some(at) = requested_at.checked_sub(Duration::from_millis(age_ms))
                && let Some(load) = load.or_else(|| peers.load_at(node_id, at))
            {
                peers.record_heartbeat_at(node_id, load, at);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const SENDER: NodeId = NodeId(3);

    #[test]
    fn faults_are_relayed_immediately_and_measurements_periodically() {
        let (relay, receiver) = (Peers::new(NodeId(1)), Peers::new(NodeId(2)));
        let (mut encoder, start) = (DigestEncoder::default(), Instant::now());
        let busy = Load { cpu_busy_permille: 7, ..Load::default() };
        let failing = Load { is_failing: true, ..busy };
        let idle = Load::default();

        for (seconds, sent, expected) in
            [(0, idle, idle), (1, busy, idle), (5, busy, busy), (6, failing, failing)]
        {
            let now = start + seconds * SECOND;
            relay.record_heartbeat_at(SENDER, sent, now);
            encoder.encode(&relay, now).merge_into(&receiver, now);
            assert_eq!(receiver.last_heartbeats(), [(SENDER, now, expected)]);
        }
    }

    #[test]
    fn a_relayed_clock_stays_current_between_refreshes() {
        let (relay, receiver) = (Peers::new(NodeId(1)), Peers::new(NodeId(2)));
        let (mut encoder, start) = (DigestEncoder::default(), Instant::now());

        for seconds in 0..4 {
            let (now, clock_ms) = (start + seconds * SECOND, u64::from(seconds) * 1_000);
            relay.record_heartbeat_at(SENDER, Load { clock_ms: Some(clock_ms), ..Load::default() }, now);
            encoder.encode(&relay, now).merge_into(&receiver, now);
            assert_eq!(receiver.clocks_at(now + SECOND), [clock_ms + 1_000]);
        }
    }

    #[test]
    fn relaying_back_and_forth_does_not_change_the_time_of_a_heartbeat() {
        let (first, second, start) = (Peers::new(NodeId(1)), Peers::new(NodeId(2)), Instant::now());
        first.record_heartbeat_at(SENDER, Load::default(), start);

        for (from, to) in [(&first, &second), (&second, &first)] {
            DigestEncoder::default().encode(from, start + SECOND).merge_into(to, start + SECOND / 2);
        }

        assert_eq!(first.last_heartbeats()[0].1, start);
        assert!(second.last_heartbeats()[0].1 <= start);
    }
}
