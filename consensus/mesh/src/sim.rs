//! An in-process simulated network with seeded delays, packet loss, partitions and crashes.
//!
//! With Tokio's paused clock and a current-thread runtime, a run is determined by its seed. Failures behave
//! as in QUIC: bytes arrive in order or not at all, and a lost packet costs a retransmission. A partitioned
//! path looks slow until its streams fail after [`PATH_TIMEOUT`], and a crashed node is silent until it
//! restarts. Messages can also be [duplicated](SimNetwork::set_duplication) to simulate retries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use atoll_api::ids::NodeId;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::dial::ByteStream;
use crate::link::{Link, LinkError, StreamHandler};
use crate::memory;
use crate::stream::StreamHeader;

/// How long a path can be partitioned before its streams fail, like a connection's idle timeout.
pub const PATH_TIMEOUT: Duration = Duration::from_secs(5);
const STREAM_BYTES: usize = 256 * 1024;
const PACKET_BYTES: usize = 64 * 1024;
/// The maximum delay of a duplicate. Longer than both a lease and an election.
const MAX_DUPLICATE_DELAY_MS: u64 = 8_000;

/// The latency and loss applied to every packet.
#[derive(Debug, Clone)]
pub struct NetworkConditions {
    pub delay_ms: RangeInclusive<u64>,
    /// The number of packets per thousand that are lost and retransmitted.
    pub lost_per_mille: u64,
    pub retransmit_ms: RangeInclusive<u64>,
}

impl NetworkConditions {
    /// Low latency and no loss, as in a data centre.
    pub fn reliable() -> NetworkConditions {
        NetworkConditions { delay_ms: 0..=2, lost_per_mille: 0, retransmit_ms: 0..=0 }
    }

    /// A link that loses one packet in ten.
    pub fn lossy() -> NetworkConditions {
        NetworkConditions { delay_ms: 1..=10, lost_per_mille: 100, retransmit_ms: 20..=200 }
    }
}

/// A handle to a simulated network. Clones share the same network.
#[derive(Clone)]
pub struct SimNetwork {
    shared: Arc<Shared>,
}

struct Shared {
    state: Mutex<State>,
    /// Notified when paths or nodes change. A `watch` would wake waiters in a nondeterministic order.
    changed: Notify,
}

struct State {
    random: SplitMix,
    conditions: NetworkConditions,
    nodes: BTreeMap<NodeId, RunningNode>,
    /// The partitioned paths, as `(from, to)`.
    cut: BTreeSet<(NodeId, NodeId)>,
    duplicated_per_mille: u64,
}

/// One run of a node, from `start` to `crash`.
#[derive(Clone)]
struct RunningNode {
    handler: Arc<dyn StreamHandler>,
    /// Cancelled when the node crashes.
    crashed: CancellationToken,
}

impl SimNetwork {
    pub fn new(seed: u64, conditions: NetworkConditions) -> SimNetwork {
        let state = State {
            random: SplitMix(seed),
            conditions,
            nodes: BTreeMap::new(),
            cut: BTreeSet::new(),
            duplicated_per_mille: 0,
        };
        SimNetwork { shared: Arc::new(Shared { state: Mutex::new(state), changed: Notify::new() }) }
    }

    /// Returns the node's link to its peers, which works while the node is up.
    pub fn link(&self, node: NodeId) -> Arc<dyn Link> {
        Arc::new(SimLink { network: self.clone(), node })
    }

    /// Starts the node, with `handler` serving its inbound streams.
    pub fn start(&self, node: NodeId, handler: Arc<dyn StreamHandler>) {
        self.change(|state| {
            let running = RunningNode { handler, crashed: CancellationToken::new() };
            if let Some(previous) = state.nodes.insert(node, running) {
                previous.crashed.cancel();
            }
        });
    }

    /// Crashes the node without notifying its peers, which detect the failure later.
    pub fn crash(&self, node: NodeId) {
        self.change(|state| {
            if let Some(running) = state.nodes.remove(&node) {
                running.crashed.cancel();
            }
        });
    }

    /// Drops all packets from `from` to `to`. The reverse direction is unaffected.
    pub fn cut_one_way(&self, from: NodeId, to: NodeId) {
        self.change(|state| {
            state.cut.insert((from, to));
        });
    }

    pub fn cut(&self, one: NodeId, other: NodeId) {
        self.cut_one_way(one, other);
        self.cut_one_way(other, one);
    }

    /// Cuts all paths between the two sides.
    pub fn partition(&self, one_side: &[NodeId], other_side: &[NodeId]) {
        for one in one_side {
            for other in other_side {
                self.cut(*one, *other);
            }
        }
    }

    pub fn heal(&self) {
        self.change(|state| state.cut.clear());
    }

    pub fn set_conditions(&self, conditions: NetworkConditions) {
        self.change(|state| state.conditions = conditions);
    }

    /// Duplicates `per_mille` of every thousand request packets, delivering each on a new stream up to
    /// several seconds later. Proposals are exempt, because a proposal that may have arrived is never
    /// retried.
    pub fn set_duplication(&self, per_mille: u64) {
        self.shared.state.lock().duplicated_per_mille = per_mille;
    }

    /// Returns a seeded random number below `bound`.
    pub fn random_below(&self, bound: u64) -> u64 {
        self.shared.state.lock().random.below(bound)
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.shared.state.lock());
        self.shared.changed.notify_waiters();
    }

    fn running_node(&self, node: NodeId) -> Option<RunningNode> {
        self.shared.state.lock().nodes.get(&node).cloned()
    }

    fn packet_delay(&self) -> Duration {
        let mut state = self.shared.state.lock();
        let NetworkConditions { delay_ms, lost_per_mille, retransmit_ms } = state.conditions.clone();
        let mut delay = state.random.within(&delay_ms);
        while state.random.below(1000) < lost_per_mille.min(900) {
            delay += state.random.within(&retransmit_ms);
        }
        Duration::from_millis(delay)
    }

    /// Waits until a packet can pass. `Err` when the path has been cut for too long.
    async fn wait_for_path(&self, from: NodeId, to: NodeId, deadline: Instant) -> Result<(), PathCut> {
        loop {
            let changed = self.shared.changed.notified();
            let open = {
                let state = self.shared.state.lock();
                state.nodes.contains_key(&to) && !state.cut.contains(&(from, to))
            };
            if open {
                return Ok(());
            }
            if timeout_at(deadline, changed).await.is_err() {
                return Err(PathCut);
            }
        }
    }
}

struct PathCut;

struct SimLink {
    network: SimNetwork,
    node: NodeId,
}

#[async_trait]
impl Link for SimLink {
    fn local_node(&self) -> NodeId {
        self.node
    }

    async fn open(
        &self,
        peer: NodeId,
        header: StreamHeader,
        deadline: Duration,
    ) -> Result<ByteStream, LinkError> {
        let network = &self.network;
        let deadline = Instant::now() + deadline;
        let down = || LinkError::Unreachable { peer, cause: "this node is down".to_owned() };
        let local = network.running_node(self.node).ok_or_else(down)?;
        let opened = async {
            network.wait_for_path(self.node, peer, deadline).await?;
            sleep(network.packet_delay()).await;
            Ok::<_, PathCut>(network.running_node(peer))
        };
        let remote = match timeout_at(deadline, opened).await {
            Ok(Ok(Some(remote))) => remote,
            Ok(Ok(None) | Err(PathCut)) | Err(_) => return Err(LinkError::TimedOut(peer)),
        };
        let (near, near_wire) = memory::pair(STREAM_BYTES);
        let (far_wire, far) = memory::pair(STREAM_BYTES);
        tokio::spawn(
            Wire { network: network.clone(), from: self.node, to: peer, header: header.clone() }.carry(
                near_wire,
                far_wire,
                local.crashed.clone(),
                remote.crashed.clone(),
            ),
        );
        let from = self.node;
        tokio::spawn(async move {
            remote.crashed.run_until_cancelled(remote.handler.handle(from, header, far)).await;
        });
        Ok(near)
    }
}

/// Carries the bytes of one stream until both sides finish or the stream fails.
struct Wire {
    network: SimNetwork,
    from: NodeId,
    to: NodeId,
    header: StreamHeader,
}

impl Wire {
    async fn carry(
        self,
        near: ByteStream,
        far: ByteStream,
        near_crashed: CancellationToken,
        far_crashed: CancellationToken,
    ) {
        let (near_read, near_write) = tokio::io::split(near);
        let (far_read, far_write) = tokio::io::split(far);
        let forward = self.carry_one_way(near_read, far_write, self.from, self.to);
        let backward = self.carry_one_way(far_read, near_write, self.to, self.from);
        let both = async { tokio::try_join!(forward, backward) };
        // A crashed node is silent. Its peer notices when the path times out or the node restarts.
        tokio::select! {
            biased;
            () = near_crashed.cancelled() => self.wait_until_crash_detected(self.from).await,
            () = far_crashed.cancelled() => self.wait_until_crash_detected(self.to).await,
            _ = both => {}
        }
    }

    async fn carry_one_way(
        &self,
        mut read: ReadHalf<ByteStream>,
        mut write: WriteHalf<ByteStream>,
        from: NodeId,
        to: NodeId,
    ) -> Result<(), Broken> {
        let mut packet = vec![0; PACKET_BYTES];
        loop {
            let length = read.read(&mut packet).await.map_err(|_| Broken)?;
            self.network
                .wait_for_path(from, to, Instant::now() + PATH_TIMEOUT)
                .await
                .map_err(|PathCut| Broken)?;
            sleep(self.network.packet_delay()).await;
            if length == 0 {
                return write.shutdown().await.map_err(|_| Broken);
            }
            write.write_all(&packet[..length]).await.map_err(|_| Broken)?;
            if from == self.from {
                self.maybe_duplicate(&packet[..length]);
            }
        }
    }

    fn maybe_duplicate(&self, packet: &[u8]) {
        let per_mille = self.network.shared.state.lock().duplicated_per_mille;
        let is_proposal = matches!(self.header, StreamHeader::Propose { .. });
        if per_mille == 0 || is_proposal || self.network.random_below(1000) >= per_mille {
            return;
        }
        let delay = Duration::from_millis(self.network.random_below(MAX_DUPLICATE_DELAY_MS));
        let (network, from, to) = (self.network.clone(), self.from, self.to);
        let (header, packet) = (self.header.clone(), packet.to_vec());
        tokio::spawn(async move {
            sleep(delay).await;
            let is_cut = network.shared.state.lock().cut.contains(&(from, to));
            let Some(remote) = network.running_node(to).filter(|_| !is_cut) else { return };
            let (mut near, far) = memory::pair(STREAM_BYTES);
            if near.write_all(&packet).await.is_ok() && near.shutdown().await.is_ok() {
                remote.crashed.run_until_cancelled(remote.handler.handle(from, header, far)).await;
            }
        });
    }

    async fn wait_until_crash_detected(&self, node: NodeId) {
        let breaks_at = Instant::now() + PATH_TIMEOUT;
        loop {
            let changed = self.network.shared.changed.notified();
            if self.network.running_node(node).is_some() || timeout_at(breaks_at, changed).await.is_err() {
                return;
            }
        }
    }
}

struct Broken;

/// A small PRNG, implemented here so that library upgrades cannot change its sequence.
struct SplitMix(u64);

impl SplitMix {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: u64) -> u64 {
        self.next() % bound.max(1)
    }

    fn within(&mut self, range: &RangeInclusive<u64>) -> u64 {
        let width = range.end().saturating_sub(*range.start()).saturating_add(1);
        range.start() + self.below(width)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);
    const TIMEOUT: Duration = Duration::from_millis(200);

    /// Echoes its input.
    struct Echo;

    #[async_trait]
    impl StreamHandler for Echo {
        async fn handle(&self, _peer: NodeId, _header: StreamHeader, stream: ByteStream) {
            let (mut read, mut write) = tokio::io::split(stream);
            let _ = tokio::io::copy(&mut read, &mut write).await;
        }
    }

    fn network() -> SimNetwork {
        let network = SimNetwork::new(7, NetworkConditions::reliable());
        network.start(ONE, Arc::new(Echo));
        network.start(TWO, Arc::new(Echo));
        network
    }

    async fn echoed(stream: &mut ByteStream) -> bool {
        let mut response = [0; 4];
        let echo = async {
            stream.write_all(b"ping").await?;
            stream.read_exact(&mut response).await
        };
        matches!(tokio::time::timeout(TIMEOUT, echo).await, Ok(Ok(_)))
    }

    async fn open(network: &SimNetwork) -> Result<ByteStream, LinkError> {
        network.link(ONE).open(TWO, StreamHeader::Heartbeat, TIMEOUT).await
    }

    #[tokio::test]
    async fn a_stream_carries_bytes_both_ways() {
        let mut stream = open(&network()).await.unwrap();

        assert!(echoed(&mut stream).await);
    }

    /// Counts received messages.
    struct Count(Mutex<usize>);

    #[async_trait]
    impl StreamHandler for Count {
        async fn handle(&self, _peer: NodeId, _header: StreamHeader, mut stream: ByteStream) {
            while crate::stream::read_message(&mut stream, 64)
                .await
                .is_ok_and(|message: String| message == "ping")
            {
                *self.0.lock() += 1;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn duplicated_message_arrives_intact() {
        let (network, count) = (network(), Arc::new(Count(Mutex::new(0))));
        network.start(TWO, count.clone());
        network.set_duplication(1000);
        let mut stream = open(&network).await.unwrap();

        crate::stream::write_message(&mut stream, &"ping").await.unwrap();
        sleep(Duration::from_millis(MAX_DUPLICATE_DELAY_MS) + TIMEOUT).await;

        assert_eq!(*count.0.lock(), 2);
    }

    #[tokio::test]
    async fn one_way_partition_delays_responses_until_healed() {
        let network = network();
        let mut stream = open(&network).await.unwrap();

        network.cut_one_way(TWO, ONE);
        assert!(!echoed(&mut stream).await);
        network.heal();

        let mut late = [0; 4];
        stream.read_exact(&mut late).await.unwrap();
        assert_eq!(&late, b"ping");
    }

    #[tokio::test]
    async fn crash_blocks_new_streams_and_restart_breaks_old_ones() {
        let network = network();
        let mut stream = open(&network).await.unwrap();

        network.crash(TWO);
        assert_eq!(open(&network).await.err(), Some(LinkError::TimedOut(TWO)));
        network.start(TWO, Arc::new(Echo));

        assert!(!echoed(&mut stream).await);
        assert!(echoed(&mut open(&network).await.unwrap()).await);
    }
}
