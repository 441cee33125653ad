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
use atoll_mesh::stream::{StreamHeader, answer, call, read_message};
use atoll_runtime::uptime;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::trace;

use crate::membership::peers::{GAP, Load, Peers};
use crate::routing::activity::{Activity, LastUses, News};

const HEARTBEAT_BYTES_MAX: usize = 1024;
const NEWS_BYTES_MAX: usize = 256 * 1024;
/// Equal to the gap threshold, so that a peer that misses a report also detects a heartbeat gap.
const NEWS_DEADLINE: Duration = GAP;
/// Delay before sending an urgent activity report, so that more updates fit in one message.
const NEWS_AT_MOST_EVERY: Duration = Duration::from_millis(20);
/// Number of peers to query for missed activity. A single peer may have missed it too.
const RECALLED_FROM: usize = 2;

pub struct Heartbeats {
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub peers: Arc<Peers>,
    pub link: Arc<dyn Link>,
    pub every: Duration,
    pub load: Box<dyn Fn() -> Load + Send + Sync>,
    pub activity: Arc<Activity>,
    pub grants: Arc<Grants>,
}

impl Heartbeats {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.beat(&cancel), cancel.run_until_cancelled(self.recall()));
        })
    }

    /// Fetches the activity that this node missed before it started or during a partition. Otherwise a
    /// restart would reset idle timers, and a sandbox that moves here could be stopped early.
    async fn recall(&self) {
        let mut recalled: BTreeMap<NodeId, u32> = BTreeMap::new();
        loop {
            tokio::time::sleep(self.every).await;
            let mut due = self.peers.in_touch();
            due.retain(|node_id, gaps| recalled.get(node_id) != Some(gaps));
            if due.is_empty() || !self.cluster.supports(Feature::LastUses) {
                continue;
            }
            let mut answers = Vec::new();
            for node_id in due.keys() {
                let asked: Result<LastUses, _> =
                    call(self.link.as_ref(), *node_id, StreamHeader::LastUses, &(), NEWS_DEADLINE).await;
                answers.extend(asked);
                if answers.len() == RECALLED_FROM {
                    break;
                }
            }
            if answers.len() == RECALLED_FROM.min(due.len()) {
                recalled.extend(due);
            }
            self.activity.recall(answers);
        }
    }

    async fn beat(&self, cancel: &CancellationToken) {
        let mut tick = tokio::time::interval(self.every);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut sending = JoinSet::new();
        loop {
            tokio::select! {
                _ = cancel.cancelled() => return,
                _ = tick.tick() => {}
                () = self.activity.urgent() => {
                    tokio::time::sleep(NEWS_AT_MOST_EVERY).await;
                    self.tell_news(&mut sending);
                    continue;
                }
            }
            self.tell_news(&mut sending);
            let load = (self.load)();
            self.peers.heard_from(self.peers.me(), load);
            while sending.try_join_next().is_some() {}
            for node_id in self.neighbours() {
                let (link, grants, every) = (self.link.clone(), self.grants.clone(), self.every);
                // A heartbeat later than a few intervals is useless. The deadline also bounds those in flight.
                sending.spawn(send(link, node_id, load, grants, every * 4));
            }
        }
    }

    /// Sends recent activity to all peers. Lost reports are not resent; peers recover through
    /// [`Heartbeats::resync_activity`].
    fn tell_news(&self, sending: &mut JoinSet<()>) {
        let waiting = Arc::new(self.activity.waiting());
        if !self.cluster.supports(Feature::ActivityReports) {
            return;
        }
        let Some(news) = self.activity.news() else { return };
        let news = Arc::new(news);
        for node_id in self.neighbours() {
            let (link, news, waiting) = (self.link.clone(), news.clone(), waiting.clone());
            sending.spawn(async move {
                let _told_with_the_last_of_these = waiting;
                let told: Result<(), _> =
                    call(link.as_ref(), node_id, StreamHeader::Activity, &*news, NEWS_DEADLINE).await;
                if let Err(error) = told {
                    trace!(%node_id, %error, "activity report not delivered");
                }
            });
        }
    }

    fn neighbours(&self) -> Vec<NodeId> {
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
        Ok(Some(grant)) => grants.take(grant, sent_at),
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
    let load: Load = read_message(&mut stream, HEARTBEAT_BYTES_MAX).await?;
    peers.heard_from(peer, load);
    Ok(answer(&mut stream, &Grant::now(region)).await?)
}

pub async fn serve_news(activity: &Activity, mut stream: ByteStream) -> anyhow::Result<()> {
    let news: News = read_message(&mut stream, NEWS_BYTES_MAX).await?;
    activity.heard(news);
    Ok(answer(&mut stream, &()).await?)
}

pub async fn serve_last_uses(activity: &Activity, mut stream: ByteStream) -> anyhow::Result<()> {
    read_message::<_, ()>(&mut stream, HEARTBEAT_BYTES_MAX).await?;
    Ok(answer(&mut stream, &activity.last_uses()).await?)
}
