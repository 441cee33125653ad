//! Delivers the messages in a Raft group's outbox to webhook endpoints while this node leads the group.
//!
//! `DeliveryQueue` selects the deliveries that are due, and `Sender` performs the HTTP requests. Results are
//! committed to the group in batches, so that the next leader can resume. Deliveries with no committed result
//! are sent again with the same ID.

mod delivery_queue;
pub mod destination_policy;
pub mod sender;
pub mod signature;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use atoll_api::ids::OrganizationId;
use atoll_common::clock::now_ms;
use atoll_common::secrets::Secrets;
use atoll_consensus::replicated::HasOutbox;
use atoll_consensus::state::cluster::{ClusterCommand, ClusterState, WebhookCommand, WebhookRecord};
use atoll_consensus::state::outbox::{OutboxCommand, Report};
use atoll_consensus::{ClusterGroup, Group, GroupError, RegionGroup};
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use uuid::Uuid;

use crate::ticker::ticker;
use delivery_queue::{DeliveryJob, DeliveryQueue, DeliveryResult};
use sender::{SendOutcome, Sender};

/// Leadership changes do not trigger a state notification, so they are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Minimum delay between outbox scans triggered by state changes.
const DEBOUNCE: Duration = Duration::from_millis(20);
/// Minimum interval between reports, each of which is a Raft log entry.
const REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// How often to check for expired failed messages when there is nothing else to report.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(60);
const GONE: &str = "it returned 410 Gone";

/// The endpoints of all organizations, from the local replica of the cluster state.
pub type Endpoints = BTreeMap<OrganizationId, BTreeMap<Uuid, Arc<WebhookRecord>>>;

/// Returns the delivery tasks of the cluster's and the region's outbox. Each works only while this node leads its group.
pub fn dispatchers(
    cluster: &ClusterGroup,
    region: &RegionGroup,
    secrets: &Arc<Secrets>,
    sender: Arc<Sender>,
    cancel: &CancellationToken,
) -> [BoxFuture<'static, ()>; 2] {
    let cluster_dispatcher = Dispatcher {
        group: cluster.clone(),
        cluster: cluster.clone(),
        secrets: secrets.clone(),
        sender: sender.clone(),
    };
    let region_dispatcher =
        Dispatcher { group: region.clone(), cluster: cluster.clone(), secrets: secrets.clone(), sender };
    [Box::pin(cluster_dispatcher.run(cancel.clone())), Box::pin(region_dispatcher.run(cancel.clone()))]
}

struct Dispatcher<S: HasOutbox> {
    group: Group<S>,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    sender: Arc<Sender>,
}

enum Wakeup {
    Stop,
    Scan,
    Sent(Box<DeliveryResult>),
    Reported(Result<(), GroupError>),
    /// The local replica now has all endpoints created before the message with this number.
    EndpointsSynced(u64),
}

/// In-flight work of the current leader. The next leader starts from the replicated state alone.
struct LeaderWork {
    queue: DeliveryQueue,
    sending: JoinSet<DeliveryResult>,
    reporting: Option<BoxFuture<'static, Result<(), GroupError>>>,
    syncing: Option<BoxFuture<'static, u64>>,
    next_report: Instant,
    next_expiry: Instant,
}

impl LeaderWork {
    fn new() -> LeaderWork {
        let (queue, sending, now) = (DeliveryQueue::default(), JoinSet::new(), Instant::now());
        LeaderWork { queue, sending, reporting: None, syncing: None, next_report: now, next_expiry: now }
    }
}

/// A cached copy of all webhook endpoints.
struct EndpointCache {
    endpoints: Endpoints,
    changes: watch::Receiver<u64>,
    /// The cache is up to date for all messages up to this number.
    synced_through: u64,
}

impl<S: HasOutbox> Dispatcher<S> {
    async fn run(self, cancel: CancellationToken) {
        let mut changes = self.group.changes();
        let mut cache =
            EndpointCache { changes: self.cluster.changes(), endpoints: self.endpoints(), synced_through: 0 };
        let mut work = LeaderWork::new();
        let mut poll = ticker(POLL_INTERVAL);
        loop {
            if !self.group.is_leader() {
                work = LeaderWork::new();
                cancel.run_until_cancelled(self.group.wait_until_leader()).await;
            }
            changes.borrow_and_update();
            // A leader that is partitioned from its peers is about to lose leadership.
            let wake_at = if self.group.is_leader() && self.group.leader().is_some() {
                self.dispatch(&mut cache, &mut work).await
            } else {
                if !work.queue.is_empty() {
                    // The new leader takes over these deliveries.
                    work = LeaderWork::new();
                }
                Instant::now() + POLL_INTERVAL
            };
            let LeaderWork { queue, sending, reporting, syncing, .. } = &mut work;
            let wakeup = tokio::select! {
                _ = cancel.cancelled() => Wakeup::Stop,
                _ = poll.tick() => continue,
                _ = tokio::time::sleep_until(wake_at) => Wakeup::Scan,
                changed = changes.changed() => if changed.is_err() { Wakeup::Stop } else { Wakeup::Scan },
                Some(sent) = sending.join_next() => Wakeup::Sent(Box::new(sent.expect("sending never panics"))),
                reported = async { reporting.as_mut().expect("checked by the branch precondition").await }, if reporting.is_some() => {
                    Wakeup::Reported(reported)
                }
                synced_through = async { syncing.as_mut().expect("checked by the branch precondition").await }, if syncing.is_some() => {
                    Wakeup::EndpointsSynced(synced_through)
                }
            };
            match wakeup {
                Wakeup::Stop => return,
                Wakeup::Scan => tokio::time::sleep(DEBOUNCE).await,
                Wakeup::EndpointsSynced(synced_through) => {
                    (*syncing, cache.synced_through) = (None, synced_through)
                }
                Wakeup::Sent(sent) => {
                    queue.record_result(*sent, now_ms(), rand::random());
                    // Collect all finished deliveries first, because each scan walks the whole outbox.
                    while let Some(sent) = sending.try_join_next() {
                        queue.record_result(sent.expect("sending never panics"), now_ms(), rand::random());
                    }
                }
                Wakeup::Reported(reported) => {
                    *reporting = None;
                    if let Err(error) = &reported {
                        debug!(%error, "cannot record delivery results; will retry");
                    }
                    queue.finish_report(reported.is_ok());
                }
            }
        }
    }

    /// Starts the deliveries that are due and reports finished ones. Returns the time of the next scan.
    async fn dispatch(&self, cache: &mut EndpointCache, work: &mut LeaderWork) -> Instant {
        let newest = self.group.read(|state| state.outbox().last_number);
        if newest > cache.synced_through && work.syncing.is_none() {
            // An endpoint created before an event must receive it. If the cluster has no leader, fall back to
            // the last known endpoints.
            let cluster = self.cluster.clone();
            work.syncing = Some(Box::pin(async move {
                let _ = cluster.linearize().await;
                newest
            }));
        }
        if cache.changes.has_changed().unwrap_or_default() {
            cache.changes.borrow_and_update();
            cache.endpoints = self.endpoints();
        }
        let (now, now_ms) = (Instant::now(), now_ms());
        let due = self.group.read(|state| {
            work.queue.take_due(state.outbox(), &cache.endpoints, cache.synced_through, now_ms)
        });
        for job in due.jobs {
            work.sending.spawn(self.send(job));
        }
        let delay = due.next_ms.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms)));
        let wake_at = now + delay.unwrap_or(EXPIRY_INTERVAL).min(EXPIRY_INTERVAL);
        if work.reporting.is_some() || !work.queue.has_unreported() && now < work.next_expiry {
            return wake_at;
        }
        if now < work.next_report {
            return wake_at.min(work.next_report);
        }
        let reports = work.queue.take_reports();
        let has_expired = self.group.read(|state| state.outbox().has_expired(now_ms));
        if !reports.is_empty() || has_expired {
            work.reporting = Some(self.report(reports));
        }
        (work.next_report, work.next_expiry) = (now + REPORT_INTERVAL, now + EXPIRY_INTERVAL);
        wake_at
    }

    fn endpoints(&self) -> Endpoints {
        self.cluster.read(|state: &ClusterState| {
            let mut all = Endpoints::new();
            for (webhook_id, webhook) in &state.webhooks {
                let org_endpoints = all.entry(webhook.organization_id).or_default();
                org_endpoints.insert(*webhook_id, Arc::new(webhook.clone()));
            }
            all
        })
    }

    fn report(&self, reports: Vec<Report>) -> BoxFuture<'static, Result<(), GroupError>> {
        let group = self.group.clone();
        let command = S::wrap_outbox_command(OutboxCommand::Report { reports, now_ms: now_ms() });
        Box::pin(async move { group.propose(command).await.map(drop) })
    }

    fn send(&self, job: DeliveryJob) -> impl Future<Output = DeliveryResult> + Send + use<S> {
        let region = self.group.read(S::region);
        let (cluster, secrets, sender) = (self.cluster.clone(), self.secrets.clone(), self.sender.clone());
        async move {
            let DeliveryJob { key, endpoint_id, endpoint, message, payload } = job;
            let message_id =
                atoll_api::webhooks::MessageId { region, number: key.number, at_ms: message.at_ms };
            let keys = signature::keys(&secrets.current(), endpoint_id, &endpoint, now_ms());
            let (attempt, outcome) = sender.send(&endpoint.url, message_id, &payload.body, &keys).await;
            if outcome == SendOutcome::Gone {
                info!(%endpoint_id, "webhook endpoint returned 410; disabled it");
                let disable = WebhookCommand::Disable {
                    webhook_id: endpoint_id,
                    url: endpoint.url.clone(),
                    because: GONE.to_owned(),
                    now_ms: now_ms(),
                };
                if let Err(error) = cluster.propose(ClusterCommand::Webhook(disable)).await {
                    warn!(%endpoint_id, %error, "cannot disable a webhook endpoint yet");
                }
            }
            DeliveryResult { key, endpoint_id, attempt, outcome }
        }
    }
}
