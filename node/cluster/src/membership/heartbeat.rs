//! Exchanges heartbeats within the region. They carry node liveness, load, clocks and sandbox activity.

mod relay;

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use atoll_api::ids::{NodeId, RegionName};
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::lease::{Grant, Grants, heartbeat_relays};
use atoll_consensus::rpc::{RpcClient, serve_requests};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::{Link, LinkError};
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_runtime::uptime;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::trace;

use crate::membership::peers::{HEARTBEAT_GAP, Load, Peers};
use crate::routing::activity::{Activity, ActivityReport, ActivitySnapshot};
use crate::settings::LiveSettings;
use crate::ticker::ticker;
use relay::{Digest, DigestEncoder};

const MAX_REQUEST_BYTES: usize = 1024;
const MAX_ACTIVITY_BYTES: usize = 256 * 1024;
/// Equal to the gap threshold, so that a peer that misses a report also detects a heartbeat gap.
const ACTIVITY_TIMEOUT: Duration = HEARTBEAT_GAP;
/// Delay before sending an urgent activity report, so that more updates fit in one message.
const ACTIVITY_DEBOUNCE: Duration = Duration::from_millis(20);
/// Maximum attempts to deliver an activity report to a peer whose heartbeats still arrive.
const ACTIVITY_ATTEMPTS_MAX: usize = 10;
/// Number of peers to query for missed activity. A single peer may have missed it too.
const RESYNC_PEERS: usize = 2;

pub struct Heartbeats {
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub region: RegionGroup,
    /// The runtime that drives peer connections. Sending from it avoids waking another thread.
    pub drivers: Handle,
    pub peers: Arc<Peers>,
    pub link: Arc<dyn Link>,
    pub settings: Arc<LiveSettings>,
    pub load: Box<dyn Fn() -> Load + Send + Sync>,
    pub activity: Arc<Activity>,
    pub grants: Arc<Grants>,
}

impl Heartbeats {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.send_heartbeats(&cancel), cancel.run_until_cancelled(self.resync_activity()));
        })
    }

    /// Fetches the activity that this node missed before it started or during a partition. Otherwise a
    /// restart would reset idle timers, and a sandbox that moves here could be stopped early.
    async fn resync_activity(&self) {
        let mut synced: BTreeMap<NodeId, u32> = BTreeMap::new();
        let mut tick = ticker(self.interval());
        loop {
            tick.tick().await;
            let mut due = self.peers.reachable();
            due.retain(|node_id, gaps| synced.get(node_id) != Some(gaps));
            if due.is_empty() {
                continue;
            }
            let mut responses = Vec::new();
            for node_id in due.keys() {
                let result: Result<ActivitySnapshot, _> =
                    call(self.link.as_ref(), *node_id, StreamHeader::LastUses, &(), ACTIVITY_TIMEOUT).await;
                responses.extend(result);
                if responses.len() == RESYNC_PEERS {
                    break;
                }
            }
            if responses.len() == RESYNC_PEERS.min(due.len()) {
                synced.extend(due);
            }
            self.activity.merge_snapshots(responses);
        }
    }

    async fn send_heartbeats(&self, cancel: &CancellationToken) {
        let mut tick = ticker(self.interval());
        let sender = Arc::new(Sender {
            direct: RpcClient::new(self.link.clone(), StreamHeader::Heartbeat),
            relayed: RpcClient::new(self.link.clone(), StreamHeader::RelayedHeartbeat),
            peers: self.peers.clone(),
            grants: self.grants.clone(),
            was_granted: AtomicBool::new(false),
        });
        let mut sending = JoinSet::new();
        loop {
            tokio::select! {
                _ = cancel.cancelled() => return,
                _ = tick.tick() => {}
                () = self.activity.urgent() => {
                    tokio::time::sleep(ACTIVITY_DEBOUNCE).await;
                    self.broadcast_activity(&mut sending);
                    continue;
                }
            }
            self.broadcast_activity(&mut sending);
            let interval = self.interval();
            if tick.period() != interval {
                tick = ticker(interval);
            }
            // A heartbeat later than a few intervals is useless. The deadline also bounds those in flight.
            let deadline = interval * 4;
            let load = (self.load)();
            let load = Load {
                clock_ms: Some(self.peers.timer_clock().now_ms),
                shutdown: self.peers.own_shutdown(),
                ..load
            };
            self.peers.record_heartbeat(self.peers.me(), load);
            while sending.try_join_next().is_some() {}
            let relays = heartbeat_relays(&self.region, sender.was_granted.swap(false, Ordering::Relaxed));
            let (route, receivers) = match relays {
                Some(relays) => (Route::Relayed, relays),
                None => (Route::Direct, self.region_peers()),
            };
            if matches!(route, Route::Relayed) {
                sender.direct.retain_peers(&[]);
                sender.relayed.retain_peers(&receivers);
            }
            for node_id in receivers.into_iter().filter(|node_id| *node_id != self.peers.me()) {
                sending.spawn_on(sender.clone().send(node_id, route, load, deadline), &self.drivers);
            }
        }
    }

    /// Sends recent activity to all peers. A peer that also misses heartbeats recovers lost reports through
    /// [`Heartbeats::resync_activity`]. Relayed heartbeats can hide a broken link, so other reports are resent.
    fn broadcast_activity(&self, sending: &mut JoinSet<()>) {
        let waiters = Arc::new(self.activity.take_waiters());
        let Some(report) = self.activity.take_report() else { return };
        // A broadcast may have to connect to every peer, which costs more than a short-lived sandbox itself.
        let Some(report) = self.region.read(|state| report.without(|id| state.is_gone(id))) else { return };
        let report = Arc::new(report);
        for node_id in self.region_peers() {
            let (link, report, waiters) = (self.link.clone(), report.clone(), waiters.clone());
            let peers = self.peers.clone();
            sending.spawn(async move {
                let mut wake_on_last_drop = Some(waiters);
                for _ in 0..ACTIVITY_ATTEMPTS_MAX {
                    let result: Result<(), _> =
                        call(link.as_ref(), node_id, StreamHeader::Activity, &*report, ACTIVITY_TIMEOUT)
                            .await;
                    drop(wake_on_last_drop.take());
                    let Err(error) = result else { return };
                    trace!(%node_id, %error, "activity report not delivered");
                    tokio::time::sleep(HEARTBEAT_GAP).await;
                    if !peers.reachable().contains_key(&node_id) {
                        return;
                    }
                }
            });
        }
    }

    fn interval(&self) -> Duration {
        Duration::from_millis(self.settings.current().config.timing.node_heartbeat_ms)
    }

    fn region_peers(&self) -> Vec<NodeId> {
        let me = self.peers.me();
        self.cluster
            .read(|state| state.node_ids_of_region(&self.home).filter(|node_id| *node_id != me).collect())
    }
}

/// How a heartbeat reaches the region's other nodes.
#[derive(Debug, Clone, Copy)]
pub enum Route {
    Direct,
    Relayed,
}

#[derive(Serialize, Deserialize)]
struct RelayResponse {
    grant: Option<Grant>,
    digest: Digest,
}

/// Sends heartbeats on long-lived streams.
struct Sender {
    direct: RpcClient,
    relayed: RpcClient,
    peers: Arc<Peers>,
    grants: Arc<Grants>,
    /// Whether a leader with a quorum has granted a lease since the last tick.
    was_granted: AtomicBool,
}

impl Sender {
    async fn send(self: Arc<Self>, node_id: NodeId, route: Route, load: Load, deadline: Duration) {
        let sent_at = uptime();
        let response = timeout(deadline, self.exchange(node_id, route, load)).await;
        match response.unwrap_or(Err(LinkError::TimedOut(node_id))) {
            Ok(Some(grant)) => {
                self.grants.record(grant, sent_at);
                self.was_granted.fetch_or(grant.has_recent_quorum(), Ordering::Relaxed);
            }
            Ok(None) => {}
            Err(error) => trace!(%node_id, %error, "heartbeat not delivered"),
        }
    }

    async fn exchange(&self, node_id: NodeId, route: Route, load: Load) -> Result<Option<Grant>, LinkError> {
        match route {
            Route::Direct => self.direct.call(node_id, &load).await,
            Route::Relayed => {
                let requested_at = Instant::now();
                let RelayResponse { grant, digest } = self.relayed.call(node_id, &load).await?;
                digest.merge_into(&self.peers, requested_at);
                Ok(grant)
            }
        }
    }
}

/// Handles a peer's heartbeats until it closes the stream. Only the region leader responds with a lease grant.
pub async fn serve_heartbeats(
    peers: Arc<Peers>,
    region: RegionGroup,
    peer: NodeId,
    route: Route,
    stream: ByteStream,
) -> anyhow::Result<()> {
    let receive = |load: Load| {
        peers.record_heartbeat(peer, load);
        Grant::issue(&region)
    };
    let mut encoder = DigestEncoder::default();
    let relay =
        |load| ready(RelayResponse { grant: receive(load), digest: encoder.encode(&peers, Instant::now()) });
    match route {
        Route::Direct => Ok(serve_requests(stream, |load| ready(receive(load))).await?),
        Route::Relayed => Ok(serve_requests(stream, relay).await?),
    }
}

pub async fn serve_activity(activity: &Activity, mut stream: ByteStream) -> anyhow::Result<()> {
    let report: ActivityReport = read_message(&mut stream, MAX_ACTIVITY_BYTES).await?;
    activity.merge_report(report);
    Ok(respond(&mut stream, &()).await?)
}

pub async fn serve_activity_snapshot(activity: &Activity, mut stream: ByteStream) -> anyhow::Result<()> {
    read_message::<_, ()>(&mut stream, MAX_REQUEST_BYTES).await?;
    Ok(respond(&mut stream, &activity.snapshot()).await?)
}
