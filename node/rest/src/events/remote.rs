//! Relays sandbox events from other regions to this node's subscribers.
//!
//! This node opens a stream to one node in each region and sends the organizations that have local
//! subscribers. The peer replies with their events, interleaved with heartbeats.

use std::collections::{BTreeMap, BTreeSet};
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::{NodeId, OrganizationId, RegionName};
use atoll_api_rest::SandboxState;
use atoll_consensus::Feature;
use atoll_consensus::group::ClusterGroup;
use atoll_consensus::state::cluster::ClusterState;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, write_message};
use atoll_ops::SandboxView;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use tokio::sync::{broadcast, watch};
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::{Event, SandboxEvent};

const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
const SEND_DEADLINE: Duration = Duration::from_secs(5);
/// Heartbeats let both sides detect a dead peer.
const PULSE_EVERY: Duration = Duration::from_secs(5);
const SILENT_MAX: Duration = Duration::from_secs(15);
const AGAIN_AFTER: Duration = Duration::from_secs(1);
/// Large enough to list all organizations in a cluster.
const QUESTION_BYTES_MAX: usize = 1024 * 1024;
/// Large enough for one sandbox, including its Dockerfile.
const NEWS_BYTES_MAX: usize = 1024 * 1024;

/// The number of local subscribers per organization. Clones share the same state.
#[derive(Debug, Clone)]
pub struct Listened(Arc<watch::Sender<BTreeMap<OrganizationId, usize>>>);

/// Counts as one subscriber until dropped.
#[derive(Debug)]
pub struct Listening {
    listened: Listened,
    organization_id: OrganizationId,
}

impl Default for Listened {
    fn default() -> Listened {
        Listened(Arc::new(watch::Sender::new(BTreeMap::new())))
    }
}

impl Listened {
    pub fn listen(&self, organization_id: OrganizationId) -> Listening {
        self.0.send_modify(|clients| *clients.entry(organization_id).or_default() += 1);
        Listening { listened: self.clone(), organization_id }
    }

    fn organizations(&self) -> BTreeSet<OrganizationId> {
        self.0.borrow().keys().copied().collect()
    }
}

impl Drop for Listening {
    fn drop(&mut self) {
        self.listened.0.send_modify(|clients| {
            if let Some(count) = clients.get_mut(&self.organization_id) {
                *count -= 1;
                if *count == 0 {
                    clients.remove(&self.organization_id);
                }
            }
        });
    }
}

#[derive(Debug, Serialize, Deserialize)]
enum News {
    Pulse,
    /// `old` is `None` for a new sandbox.
    Sandbox {
        old: Option<SandboxState>,
        sandbox: Box<SandboxView>,
    },
}

/// Streams this region's sandbox events to nodes in other regions.
#[derive(Clone)]
pub struct Told {
    pub home: RegionName,
    pub events: broadcast::Sender<Event>,
}

impl Told {
    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let organizations: BTreeSet<OrganizationId> =
                read_message(&mut stream, QUESTION_BYTES_MAX).await?;
            let mut events = self.events.subscribe();
            let mut pulse = interval(PULSE_EVERY);
            loop {
                let news = tokio::select! {
                    event = events.recv() => match event {
                        Ok(event) => match self.news_of(event, &organizations) {
                            Some(news) => news,
                            None => continue,
                        },
                        // The receiver lagged or this node is shutting down. The peer will resubscribe.
                        Err(_) => return Ok(()),
                    },
                    _ = pulse.tick() => News::Pulse,
                };
                timeout(SEND_DEADLINE, write_message(&mut stream, &news)).await??;
            }
        })
    }

    /// Converts an event for the peer. Events relayed from other regions are skipped.
    fn news_of(&self, event: Event, organizations: &BTreeSet<OrganizationId>) -> Option<News> {
        let Event::Sandbox(event) = event else { return None };
        let (old, sandbox) = match event {
            SandboxEvent::Created(sandbox) => (None, sandbox),
            SandboxEvent::StateChanged { old, sandbox } => (Some(old), sandbox),
        };
        let is_asked_for =
            sandbox.region == self.home && organizations.contains(&sandbox.record.organization_id);
        is_asked_for.then(|| News::Sandbox { old, sandbox: Box::new(SandboxView::clone(&sandbox)) })
    }
}

pub struct RemoteEvents {
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub link: Arc<dyn Link>,
    pub listened: Listened,
    pub events: broadcast::Sender<Event>,
}

impl RemoteEvents {
    pub fn run(self, cancel: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            cancel.run_until_cancelled(self.follow_all()).await;
        })
    }

    async fn follow_all(&self) {
        let mut changes = self.cluster.changes();
        loop {
            let regions = self.others();
            let following = join_all(regions.iter().map(|region| self.follow(region)));
            let others = async {
                while self.others() == regions {
                    if changes.changed().await.is_err() {
                        pending().await
                    }
                }
            };
            tokio::select! {
                _ = following, if !regions.is_empty() => {}
                () = others => {}
            }
        }
    }

    /// Returns the other regions, or none until all nodes support remote events.
    fn others(&self) -> Vec<RegionName> {
        self.cluster.read(|state: &ClusterState| {
            let is_understood = state.supports(Feature::RemoteEvents);
            let regions = state.regions.keys().filter(|region| is_understood && **region != self.home);
            regions.cloned().collect()
        })
    }

    /// Relays the events of one region. When another organization gains a subscriber, a new stream is opened
    /// before the old one is dropped. The overlap can duplicate an event but never loses one.
    async fn follow(&self, region: &RegionName) {
        let (mut followed, mut hearing) = (BTreeSet::new(), pending().boxed());
        let mut since = Instant::now();
        loop {
            tokio::select! {
                () = &mut hearing => {
                    (followed, hearing) = (BTreeSet::new(), pending().boxed());
                    sleep_until(since + AGAIN_AFTER).await;
                }
                (organizations, stream) = self.ask(region, &followed) => {
                    (followed, hearing) = (organizations, self.hear(stream).boxed());
                    since = Instant::now();
                }
            }
        }
    }

    /// Waits until an organization outside `followed` has a subscriber, then opens a stream to a node in the
    /// region.
    async fn ask(
        &self,
        region: &RegionName,
        followed: &BTreeSet<OrganizationId>,
    ) -> (BTreeSet<OrganizationId>, ByteStream) {
        let mut listeners = self.listened.0.subscribe();
        loop {
            let organizations = self.listened.organizations();
            // Do not resubscribe when the set shrinks, because clients often reconnect.
            if organizations.is_subset(followed) {
                if listeners.changed().await.is_err() {
                    pending().await
                }
                continue;
            }
            let nodes: Vec<NodeId> = self.cluster.read(|state| {
                let there = state.nodes.iter().filter(|(_, node)| node.region == *region);
                there.map(|(node_id, _)| *node_id).collect()
            });
            for node_id in nodes {
                match self.open(node_id, &organizations).await {
                    Ok(stream) => return (organizations, stream),
                    Err(error) => {
                        debug!(%node_id, %region, %error, "no events from another region, trying the next node");
                    }
                }
            }
            sleep(AGAIN_AFTER).await;
        }
    }

    /// Opens a stream and waits for its first heartbeat, after which it misses no events.
    async fn open(
        &self,
        node_id: NodeId,
        organizations: &BTreeSet<OrganizationId>,
    ) -> anyhow::Result<ByteStream> {
        let mut stream = self.link.open(node_id, StreamHeader::Events, CONNECT_DEADLINE).await?;
        write_message(&mut stream, organizations).await?;
        while let Some(event) = next(&mut stream).await? {
            let _ = self.events.send(Event::Sandbox(event));
        }
        Ok(stream)
    }

    /// Relays events until the stream closes.
    async fn hear(&self, mut stream: ByteStream) {
        loop {
            match next(&mut stream).await {
                Ok(Some(event)) => {
                    let _ = self.events.send(Event::Sandbox(event));
                }
                Ok(None) => {}
                Err(error) => return debug!(%error, "no more events from a node of another region"),
            }
        }
    }
}

/// Reads one message. Returns `None` for a heartbeat.
async fn next(stream: &mut ByteStream) -> anyhow::Result<Option<SandboxEvent>> {
    let news = timeout(SILENT_MAX, read_message(stream, NEWS_BYTES_MAX)).await??;
    Ok(match news {
        News::Pulse => None,
        News::Sandbox { old: None, sandbox } => Some(SandboxEvent::Created(Arc::new(*sandbox))),
        News::Sandbox { old: Some(old), sandbox } => {
            Some(SandboxEvent::StateChanged { old, sandbox: Arc::new(*sandbox) })
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::view;

    #[test]
    fn an_organization_is_listened_for_as_long_as_one_client_is_there() {
        let (listened, id) = (Listened::default(), OrganizationId(uuid::Uuid::nil()));
        let first = listened.listen(id);
        let second = listened.listen(id);

        drop(first);
        assert_eq!(listened.organizations(), [id].into());
        drop(second);
        assert!(listened.organizations().is_empty());
    }

    #[tokio::test]
    async fn another_region_hears_of_the_sandboxes_that_it_asks_for_and_of_no_region_but_this() {
        let (events, _kept) = broadcast::channel(16);
        let told = Told { home: "eu".parse().unwrap(), events: events.clone() };
        let (mut here, there) = tokio::io::duplex(64 * 1024);
        let serving = tokio::spawn(async move { told.serve(Box::new(there)).await });
        let wanted = view();
        let organization_id = wanted.record.organization_id;
        write_message(&mut here, &BTreeSet::from([organization_id])).await.unwrap();
        // The first heartbeat shows that the server has subscribed.
        assert!(matches!(read_message(&mut here, NEWS_BYTES_MAX).await.unwrap(), News::Pulse));

        let mut foreign = wanted.clone();
        foreign.record.organization_id = OrganizationId(uuid::Uuid::from_u128(99));
        let relayed = SandboxView { region: "us".parse().unwrap(), ..wanted.clone() };
        for view in [foreign, relayed, wanted.clone()] {
            let old = SandboxState::Creating;
            let event = SandboxEvent::StateChanged { old, sandbox: Arc::new(view) };
            events.send(Event::Sandbox(event)).unwrap();
        }

        let News::Sandbox { old, sandbox } = read_message(&mut here, NEWS_BYTES_MAX).await.unwrap() else {
            panic!("expected an event, got a heartbeat")
        };
        assert_eq!((old, *sandbox), (Some(SandboxState::Creating), wanted));
        serving.abort();
    }
}
