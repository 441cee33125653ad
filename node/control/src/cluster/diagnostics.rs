//! Measures the clocks, certificates and links of all nodes, for `atoll cluster check`.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use atoll_api::ids::{NodeId, RegionName};
use atoll_api_rest::{ClusterDiagnostics, LinkDiagnostics, LinkFault, NodeDiagnostics, Timestamp};
use atoll_common::clock::now_ms;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::endpoint::{Direction, PeerConnection};
use atoll_mesh::link::LinkError;
use atoll_mesh::stream::{StreamClass, StreamHeader, call, read_message, respond};
use futures_util::future::join_all;
use serde::{Deserialize, Serialize};

use super::ClusterHandler;

const PING_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than the measurement of a link: two pings and the wait for MTU discovery.
const REPORT_TIMEOUT: Duration = Duration::from_secs(18);
const CLOCK_SAMPLES: usize = 5;
const CLOCK_TIMEOUT: Duration = Duration::from_secs(6);
/// Keeps the number of connections linear in the size of the cluster.
const PEERS_PER_REGION: usize = 4;
/// Fills several packets of any size.
const PADDING_BYTES: usize = 32 * 1024;
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(6);
/// MTU discovery counts as complete after this many round trips without a new probe.
const QUIET_ROUND_TRIPS: u32 = 8;
const PING_INTERVAL: Duration = Duration::from_millis(20);
const IPV4_AND_UDP_HEADER_BYTES: u16 = 28;
const IPV6_AND_UDP_HEADER_BYTES: u16 = 48;

#[derive(Serialize, Deserialize)]
enum Request {
    /// The response is the receiver's clock, in Unix milliseconds.
    Ping { padding: String },
    /// The response is the receiver's [`NodeDiagnostics`], without the clock.
    Report,
}

struct Pong {
    round_trip: Duration,
    clock_offset_ms: i64,
}

impl ClusterHandler {
    pub(super) async fn diagnose(&self) -> ClusterDiagnostics {
        let nodes = join_all(self.node_regions().into_keys().map(|id| self.diagnose_node(id))).await;
        ClusterDiagnostics { now: Timestamp(now_ms()), nodes }
    }

    pub(crate) async fn serve_diagnostics(&self, mut stream: ByteStream) -> anyhow::Result<()> {
        match read_message::<_, Request>(&mut stream, 2 * PADDING_BYTES).await? {
            Request::Ping { .. } => respond(&mut stream, &now_ms()).await?,
            Request::Report => respond(&mut stream, &self.own_diagnostics().await).await?,
        }
        Ok(())
    }

    fn node_regions(&self) -> BTreeMap<NodeId, RegionName> {
        self.cluster.read(|state| state.nodes.iter().map(|(id, node)| (*id, node.region.clone())).collect())
    }

    async fn diagnose_node(&self, id: NodeId) -> NodeDiagnostics {
        let report: Result<NodeDiagnostics, LinkError> =
            call(&*self.link, id, StreamHeader::Diagnostics, &Request::Report, REPORT_TIMEOUT).await;
        let report = match report {
            Ok(report) => report,
            Err(error) => return NodeDiagnostics { error: Some(error.to_string()), ..unmeasured(id) },
        };
        let mut pongs = Vec::new();
        let sample = async {
            for _ in 0..CLOCK_SAMPLES {
                pongs.extend(self.ping(id, 0).await.ok());
            }
        };
        let _ = tokio::time::timeout(CLOCK_TIMEOUT, sample).await;
        // As in NTP, the shortest round trip gives the most accurate offset.
        let best = pongs.iter().min_by_key(|pong| pong.round_trip);
        NodeDiagnostics {
            clock_offset_ms: best.map(|pong| pong.clock_offset_ms),
            clock_uncertainty_ms: best.map(|pong| pong.round_trip.as_millis() as u64 / 2 + 1),
            ..report
        }
    }

    async fn own_diagnostics(&self) -> NodeDiagnostics {
        let me = self.link.local_node();
        let peers = select_peers(me, &self.node_regions());
        NodeDiagnostics {
            release: Some(env!("CARGO_PKG_VERSION").to_owned()),
            certificate_expires_at: Some(timestamp(self.mesh.certificate_expires_at())),
            public_certificate_expires_at: self.certificates.trusted_until().map(timestamp),
            links: join_all(peers.into_iter().map(|peer| self.measure_link(peer))).await,
            ..unmeasured(me)
        }
    }

    async fn measure_link(&self, to: NodeId) -> LinkDiagnostics {
        let failed =
            |fault| LinkDiagnostics { to, fault: Some(fault), round_trip_micros: None, path_mtu: None };
        let Ok(Pong { mut round_trip, .. }) = self.ping(to, 0).await else {
            return failed(LinkFault::Unreachable);
        };
        if self.ping(to, PADDING_BYTES).await.is_err() {
            return failed(LinkFault::DropsLargePackets);
        }
        // QUIC notices a lost probe when a later packet is acknowledged, so the pings speed up its discovery.
        let discover = async {
            let (mut probes, mut quiet) = (None, 0);
            while quiet < QUIET_ROUND_TRIPS {
                if let Ok(pong) = self.ping(to, 0).await {
                    round_trip = round_trip.min(pong.round_trip);
                }
                let sent = self.connection_to(to).map(|connection| connection.mtu_probes);
                quiet = if sent == probes { quiet + 1 } else { 0 };
                probes = sent;
                tokio::time::sleep(PING_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(DISCOVERY_TIMEOUT, discover).await;
        let path_mtu = self.connection_to(to).map(|connection| {
            let is_ipv4 = connection.address.ip().to_canonical().is_ipv4();
            connection.datagram_bytes
                + if is_ipv4 { IPV4_AND_UDP_HEADER_BYTES } else { IPV6_AND_UDP_HEADER_BYTES }
        });
        LinkDiagnostics { to, fault: None, round_trip_micros: Some(round_trip.as_micros() as u64), path_mtu }
    }

    /// Returns the connection that carries this node's pings.
    fn connection_to(&self, peer: NodeId) -> Option<PeerConnection> {
        self.mesh.connections().into_iter().find(|connection| {
            (connection.peer, connection.class, connection.direction)
                == (peer, StreamClass::Bulk, Direction::Dialed)
        })
    }

    async fn ping(&self, peer: NodeId, padding_bytes: usize) -> Result<Pong, LinkError> {
        let request = Request::Ping { padding: " ".repeat(padding_bytes) };
        let (sent_at_ms, started) = (now_ms(), Instant::now());
        let clock_ms: u64 =
            call(&*self.link, peer, StreamHeader::Diagnostics, &request, PING_TIMEOUT).await?;
        let round_trip = started.elapsed();
        let midpoint_ms = sent_at_ms + round_trip.as_millis() as u64 / 2;
        Ok(Pong { round_trip, clock_offset_ms: clock_ms.wrapping_sub(midpoint_ms) as i64 })
    }
}

fn unmeasured(id: NodeId) -> NodeDiagnostics {
    NodeDiagnostics {
        id,
        error: None,
        release: None,
        clock_offset_ms: None,
        clock_uncertainty_ms: None,
        certificate_expires_at: None,
        public_certificate_expires_at: None,
        links: Vec::new(),
    }
}

fn timestamp(time: SystemTime) -> Timestamp {
    Timestamp(time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// Selects the nodes of each region that follow `me` in a ring of IDs, so that every node is the target of a link.
fn select_peers(me: NodeId, nodes: &BTreeMap<NodeId, RegionName>) -> Vec<NodeId> {
    let mut by_region: BTreeMap<&RegionName, Vec<NodeId>> = BTreeMap::new();
    for (id, region) in nodes.range(me..).chain(nodes.range(..me)).filter(|(id, _)| **id != me) {
        by_region.entry(region).or_default().push(*id);
    }
    by_region.into_values().flat_map(|ids| ids.into_iter().take(PEERS_PER_REGION)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_region_contributes_the_next_nodes_of_the_ring() {
        let region = |id: u64| if id == 2 { "us" } else { "eu" }.parse().unwrap();
        let nodes: BTreeMap<NodeId, RegionName> = (1..=8).map(|id| (NodeId(id), region(id))).collect();

        assert_eq!(select_peers(NodeId(7), &nodes), [8, 1, 3, 4, 2].map(NodeId));
        assert_eq!(select_peers(NodeId(2), &nodes), [3, 4, 5, 6].map(NodeId));
    }
}
