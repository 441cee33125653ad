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
use atoll_consensus::group::ClusterGroup;
use atoll_mesh::dial::ByteStream;
use atoll_mesh::link::Link;
use atoll_mesh::stream::{StreamHeader, read_message, write_message};
use atoll_ops::SandboxView;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, interval, sleep, sleep_until, timeout};
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::EventBus;
use crate::{Event, SandboxEvent};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const SEND_TIMEOUT: Duration = Duration::from_secs(5);
/// Heartbeats let both sides detect a dead peer.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
const READ_TIMEOUT: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// Large enough to list all organizations in a cluster.
const MAX_REQUEST_BYTES: usize = 1024 * 1024;
/// Large enough for one sandbox, including its Dockerfile.
const MAX_MESSAGE_BYTES: usize = 1024 * 1024;

/// The number of local subscribers per organization. Clones share the same state.
#[derive(Debug, Clone)]
pub struct EventSubscribers(Arc<watch::Sender<BTreeMap<OrganizationId, usize>>>);

/// Counts as one subscriber until dropped.
#[derive(Debug)]
pub struct SubscriberGuard {
    subscribers: EventSubscribers,
    organization_id: OrganizationId,
}

impl Default for EventSubscribers {
    fn default() -> EventSubscribers {
        EventSubscribers(Arc::new(watch::Sender::new(BTreeMap::new())))
    }
}

impl EventSubscribers {
    pub fn register(&self, organization_id: OrganizationId) -> SubscriberGuard {
        self.0.send_modify(|clients| *clients.entry(organization_id).or_default() += 1);
        SubscriberGuard { subscribers: self.clone(), organization_id }
    }

    fn organizations(&self) -> BTreeSet<OrganizationId> {
        self.0.borrow().keys().copied().collect()
    }
}

impl Drop for SubscriberGuard {
    fn drop(&mut self) {
        self.subscribers.0.send_modify(|clients| {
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
enum StreamMessage {
    #[serde(rename = "Pulse")]
    Heartbeat,
    /// `old` is `None` for a new sandbox.
    Sandbox { old: Option<SandboxState>, sandbox: Box<SandboxView> },
}

/// Streams this region's sandbox events to nodes in other regions.
#[derive(Clone)]
pub struct EventServer {
    pub home: RegionName,
    pub events: EventBus,
}

impl EventServer {
    pub fn serve(&self, mut stream: ByteStream) -> BoxFuture<'_, anyhow::Result<()>> {
        Box::pin(async move {
            let organizations: BTreeSet<OrganizationId> =
                read_message(&mut stream, MAX_REQUEST_BYTES).await?;
            let mut events = self.events.subscribe();
            let mut heartbeat = interval(HEARTBEAT_INTERVAL);
            loop {
                let message = tokio::select! {
                    event = events.recv() => match event {
                        Ok(event) => match self.message_for(event, &organizations) {
                            Some(message) => message,
                            None => continue,
                        },
                        // The receiver lagged or this node is shutting down. The peer will resubscribe.
                        Err(_) => return Ok(()),
                    },
                    _ = heartbeat.tick() => StreamMessage::Heartbeat,
                };
                timeout(SEND_TIMEOUT, write_message(&mut stream, &message)).await??;
            }
        })
    }

    /// Converts an event for the peer. Events relayed from other regions are skipped.
    fn message_for(&self, event: Event, organizations: &BTreeSet<OrganizationId>) -> Option<StreamMessage> {
        let Event::Sandbox(event) = event else { return None };
        let (old, sandbox) = match event {
            SandboxEvent::Created(sandbox) => (None, sandbox),
            SandboxEvent::StateChanged { old, sandbox } => (Some(old), sandbox),
        };
        let is_subscribed =
            sandbox.region == self.home && organizations.contains(&sandbox.record.organization_id);
        is_subscribed.then(|| StreamMessage::Sandbox { old, sandbox: Box::new(SandboxView::clone(&sandbox)) })
    }
}

pub struct RemoteEvents {
    pub home: RegionName,
    pub cluster: ClusterGroup,
    pub link: Arc<dyn Link>,
    pub subscribers: EventSubscribers,
    pub events: EventBus,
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
            let regions = self.other_regions();
            let following = join_all(regions.iter().map(|region| self.follow(region)));
            let regions_changed = async {
                while self.other_regions() == regions {
                    if changes.changed().await.is_err() {
                        pending().await
                    }
                }
            };
            tokio::select! {
                _ = following, if !regions.is_empty() => {}
                () = regions_changed => {}
            }
        }
    }

    fn other_regions(&self) -> Vec<RegionName> {
        self.cluster
            .read(|state| state.active_regions().filter(|region| **region != self.home).cloned().collect())
    }

    /// Relays the events of one region. When another organization gains a subscriber, a new stream is opened
    /// before the old one is dropped. The overlap can duplicate an event but never loses one.
    async fn follow(&self, region: &RegionName) {
        let (mut followed, mut relaying) = (BTreeSet::new(), pending().boxed());
        let mut since = Instant::now();
        loop {
            tokio::select! {
                () = &mut relaying => {
                    (followed, relaying) = (BTreeSet::new(), pending().boxed());
                    sleep_until(since + RETRY_DELAY).await;
                }
                (organizations, stream) = self.subscribe(region, &followed) => {
                    (followed, relaying) = (organizations, self.relay(stream).boxed());
                    since = Instant::now();
                }
            }
        }
    }

    /// Waits until an organization outside `followed` has a subscriber, then opens a stream to a node in the
    /// region.
    async fn subscribe(
        &self,
        region: &RegionName,
        followed: &BTreeSet<OrganizationId>,
    ) -> (BTreeSet<OrganizationId>, ByteStream) {
        let mut listeners = self.subscribers.0.subscribe();
        loop {
            let organizations = self.subscribers.organizations();
            // Do not resubscribe when the set shrinks, because clients often reconnect.
            if organizations.is_subset(followed) {
                if listeners.changed().await.is_err() {
                    pending().await
                }
                continue;
            }
            let nodes: Vec<NodeId> = self.cluster.read(|state| {
                let in_region = state.nodes.iter().filter(|(_, node)| node.region == *region);
                in_region.map(|(node_id, _)| *node_id).collect()
            });
            for node_id in nodes {
                match self.open(node_id, &organizations).await {
                    Ok(stream) => return (organizations, stream),
                    Err(error) => {
                        debug!(%node_id, %region, %error, "no events from another region, trying the next node");
                    }
                }
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Opens a stream and waits for its first heartbeat, after which it misses no events.
    async fn open(
        &self,
        node_id: NodeId,
        organizations: &BTreeSet<OrganizationId>,
    ) -> anyhow::Result<ByteStream> {
        let mut stream = self.link.open(node_id, StreamHeader::Events, CONNECT_TIMEOUT).await?;
        write_message(&mut stream, organizations).await?;
        while let Some(event) = read_event(&mut stream).await? {
            let _ = self.events.send(Event::Sandbox(event));
        }
        Ok(stream)
    }

    /// Relays events until the stream closes.
    async fn relay(&self, mut stream: ByteStream) {
        loop {
            match read_event(&mut stream).await {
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
async fn read_event(stream: &mut ByteStream) -> anyhow::Result<Option<SandboxEvent>> {
    let message = timeout(READ_TIMEOUT, read_message(stream, MAX_MESSAGE_BYTES)).await??;
    Ok(match message {
        StreamMessage::Heartbeat => None,
        StreamMessage::Sandbox { old: None, sandbox } => Some(SandboxEvent::Created(Arc::new(*sandbox))),
        StreamMessage::Sandbox { old: Some(old), sandbox } => {
            Some(SandboxEvent::StateChanged { old, sandbox: Arc::new(*sandbox) })
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::fixtures::view;

    #[test]
    fn organization_stays_subscribed_until_last_guard_drops() {
        let (subscribers, id) = (EventSubscribers::default(), OrganizationId(uuid::Uuid::nil()));
        let first = subscribers.register(id);
        let second = subscribers.register(id);

        drop(first);
        assert_eq!(subscribers.organizations(), [id].into());
        drop(second);
        assert!(subscribers.organizations().is_empty());
    }

    #[tokio::test]
    async fn server_sends_only_local_events_of_subscribed_organizations() {
        let events = EventBus::new(16);
        let _receiver = events.subscribe();
        let server = EventServer { home: "eu".parse().unwrap(), events: events.clone() };
        let (mut client_stream, server_stream) = tokio::io::duplex(64 * 1024);
        let serving = tokio::spawn(async move { server.serve(Box::new(server_stream)).await });
        let wanted = view();
        let organization_id = wanted.record.organization_id;
        write_message(&mut client_stream, &BTreeSet::from([organization_id])).await.unwrap();
        // The first heartbeat shows that the server has subscribed.
        assert!(matches!(
            read_message(&mut client_stream, MAX_MESSAGE_BYTES).await.unwrap(),
            StreamMessage::Heartbeat
        ));

        let mut foreign = wanted.clone();
        foreign.record.organization_id = OrganizationId(uuid::Uuid::from_u128(99));
        let relayed = SandboxView { region: "us".parse().unwrap(), ..wanted.clone() };
        for view in [foreign, relayed, wanted.clone()] {
            let old = SandboxState::Creating;
            let event = SandboxEvent::StateChanged { old, sandbox: Arc::new(view) };
            events.send(Event::Sandbox(event)).unwrap();
        }

        let StreamMessage::Sandbox { old, sandbox } =
            read_message(&mut client_stream, MAX_MESSAGE_BYTES).await.unwrap()
        else {
            panic!("expected an event, got a heartbeat")
        };
        assert_eq!((old, *sandbox), (Some(SandboxState::Creating), wanted));
        serving.abort();
    }
}
