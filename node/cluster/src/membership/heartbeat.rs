//! Exchanges heartbeats within the region. They carry node liveness, load and sandbox activity.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, RegionName};
use atoll_consensus::Feature;
use atoll_consensus::group::{ClusterGroup, RegionGroup};
use atoll_consensus::lease::{Grant, Grants};
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, call, read_message, respond};
use atoll_runtime::uptime;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::trace;

use crate::membership::peers::{HEARTBEAT_GAP, Load, Peers};
use crate::routing::activity::{Activity, ActivityReport, ActivitySnapshot};

const MAX_HEARTBEAT_BYTES: usize = 1024;
const MAX_ACTIVITY_BYTES: usize = 256 * 1024;
/// Equal to the gap threshold, so that a peer that misses a report also detects a heartbeat gap.
const ACTIVITY_TIMEOUT: Duration = HEARTBEAT_GAP;
/// Delay before sending an urgent activity report, so that more updates fit in one message.
const ACTIVITY_DEBOUNCE: Duration = Duration::from_millis(20);
/// Number of peers to query for missed activity. A single peer may have missed it too.
const RESYNC_PEERS: usize = 2;

pub struct Heartbeats {
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub peers: Arc<Peers>,
    pub link: Arc<dyn Link>,
    pub interval: Duration,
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
        loop {
            tokio::time::sleep(self.interval).await;
            let mut due = self.peers.reachable();
            due.retain(|node_id, gaps| synced.get(node_id) != Some(gaps));
            if due.is_empty() || !self.cluster.supports(Feature::LastUses) {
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
        let mut tick = tokio::time::interval(self.interval);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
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
            let load = (self.load)();
            self.peers.record_heartbeat(self.peers.me(), load);
            while sending.try_join_next().is_some() {}
            for node_id in self.region_peers() {
                let (link, grants, interval) = (self.link.clone(), self.grants.clone(), self.interval);
                // A heartbeat later than a few intervals is useless. The deadline also bounds those in flight.
                sending.spawn(send(link, node_id, load, grants, interval * 4));
            }
        }
    }

    /// Sends recent activity to all peers. Lost reports are not resent; peers recover through
    /// [`Heartbeats::resync_activity`].
    fn broadcast_activity(&self, sending: &mut JoinSet<()>) {
        let waiters = Arc::new(self.activity.take_waiters());
        if !self.cluster.supports(Feature::ActivityReports) {
            return;
        }
        let Some(report) = self.activity.take_report() else { return };
        let report = Arc::new(report);
        for node_id in self.region_peers() {
            let (link, report, waiters) = (self.link.clone(), report.clone(), waiters.clone());
            sending.spawn(async move {
                let _wake_on_last_drop = waiters;
                let result: Result<(), _> =
                    call(link.as_ref(), node_id, StreamHeader::Activity, &*report, ACTIVITY_TIMEOUT).await;
                if let Err(error) = result {
                    trace!(%node_id, %error, "activity report not delivered");
                }
            });
        }
    }

    fn region_peers(&self) -> Vec<NodeId> {
        let me = self.peers.me();
        self.cluster
            .read(|state| state.node_ids_of_region(&self.home).filter(|node_id| *node_id != me).collect())
    }
}

async fn send(link: Arc<dyn Link>, node_id: NodeId, load: Load, grants: Arc<Grants>, deadline: Duration) {
    let sent_at = uptime();
    let sent: Result<Option<Grant>, _> =
        call(link.as_ref(), node_id, StreamHeader::Heartbeat, &load, deadline).await;
    match sent {
        Ok(Some(grant)) => grants.record(grant, sent_at),
        Ok(None) => {}
        Err(error) => trace!(%node_id, %error, "heartbeat not delivered"),
    }
}

/// Handles a heartbeat. Only the region leader responds with a lease grant. Other nodes, and nodes on older
/// releases, send an empty response.
pub async fn serve_heartbeat(
    peers: &Peers,
    region: &RegionGroup,
    peer: NodeId,
    mut stream: ByteStream,
) -> anyhow::Result<()> {
    let load: Load = read_message(&mut stream, MAX_HEARTBEAT_BYTES).await?;
    peers.record_heartbeat(peer, load);
    Ok(respond(&mut stream, &Grant::issue(region)).await?)
}

pub async fn serve_activity(activity: &Activity, mut stream: ByteStream) -> anyhow::Result<()> {
    let report: ActivityReport = read_message(&mut stream, MAX_ACTIVITY_BYTES).await?;
    activity.merge_report(report);
    Ok(respond(&mut stream, &()).await?)
}

pub async fn serve_activity_snapshot(activity: &Activity, mut stream: ByteStream) -> anyhow::Result<()> {
    read_message::<_, ()>(&mut stream, MAX_HEARTBEAT_BYTES).await?;
    Ok(respond(&mut stream, &activity.snapshot()).await?)
}
