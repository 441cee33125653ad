//! Delivers the messages in a Raft group's outbox to webhook endpoints while this node leads the group.
//!
//! `DeliveryQueue` selects the deliveries that are due, and `Sender` performs the HTTP requests. Results are
//! committed to the group in batches, so that the next leader can resume. Deliveries with no committed result
//! are sent again with the same ID.

mod delivery_queue;
pub mod reach;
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

use delivery_queue::{DeliveryQueue, Parcel, Sent};
use sender::{Sender, Verdict};

/// Leadership changes do not trigger a state notification, so they are polled.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// Minimum delay between outbox scans triggered by state changes.
const PAUSE: Duration = Duration::from_millis(20);
/// Minimum interval between reports, each of which is a Raft log entry.
const REPORT_EVERY: Duration = Duration::from_millis(200);
/// How often to check for expired failed messages when there is nothing else to report.
const FORGET_EVERY: Duration = Duration::from_secs(60);
const GONE: &str = "it returned 410 Gone";

/// The endpoints of all organizations, from the local replica of the cluster state.
pub type Endpoints = BTreeMap<OrganizationId, BTreeMap<Uuid, Arc<WebhookRecord>>>;

/// Returns the delivery tasks of the cluster's and the region's outbox. Each works only while this node leads its group.
pub fn couriers(
    cluster: &ClusterGroup,
    region: &RegionGroup,
    secrets: &Arc<Secrets>,
    sender: Arc<Sender>,
    cancel: &CancellationToken,
) -> [BoxFuture<'static, ()>; 2] {
    let of_cluster = Courier {
        group: cluster.clone(),
        cluster: cluster.clone(),
        secrets: secrets.clone(),
        sender: sender.clone(),
    };
    let of_region =
        Courier { group: region.clone(), cluster: cluster.clone(), secrets: secrets.clone(), sender };
    [Box::pin(of_cluster.run(cancel.clone())), Box::pin(of_region.run(cancel.clone()))]
}

struct Courier<S: HasOutbox> {
    group: Group<S>,
    cluster: ClusterGroup,
    secrets: Arc<Secrets>,
    sender: Arc<Sender>,
}

enum Cause {
    Stop,
    Look,
    Sent(Box<Sent>),
    Reported(Result<(), GroupError>),
    /// The local replica now has all endpoints created before the message with this number.
    Learned(u64),
}

/// In-flight work of the current leader. The next leader starts from the replicated state alone.
struct Work {
    under_way: DeliveryQueue,
    sending: JoinSet<Sent>,
    reporting: Option<BoxFuture<'static, Result<(), GroupError>>>,
    learning: Option<BoxFuture<'static, u64>>,
    next_report: Instant,
    next_forget: Instant,
}

impl Work {
    fn new() -> Work {
        let (under_way, sending, now) = (DeliveryQueue::default(), JoinSet::new(), Instant::now());
        Work { under_way, sending, reporting: None, learning: None, next_report: now, next_forget: now }
    }
}

/// A cached copy of all webhook endpoints.
struct Known {
    endpoints: Endpoints,
    changes: watch::Receiver<u64>,
    /// The cache is up to date for all messages up to this number.
    until: u64,
}

impl<S: HasOutbox> Courier<S> {
    async fn run(self, cancel: CancellationToken) {
        let mut changes = self.group.changes();
        let mut known = Known { changes: self.cluster.changes(), endpoints: self.endpoints(), until: 0 };
        let mut work = Work::new();
        loop {
            changes.borrow_and_update();
            // A leader that is partitioned from its peers is about to lose leadership.
            let wake_at = if self.group.is_leader() && self.group.leader().is_some() {
                self.look(&mut known, &mut work).await
            } else {
                if !work.under_way.is_empty() {
                    // The new leader takes over these deliveries.
                    work = Work::new();
                }
                Instant::now() + LOOK_EVERY
            };
            let Work { under_way, sending, reporting, learning, .. } = &mut work;
            let cause = tokio::select! {
                _ = cancel.cancelled() => Cause::Stop,
                _ = tokio::time::sleep_until(wake_at) => Cause::Look,
                changed = changes.changed() => if changed.is_err() { Cause::Stop } else { Cause::Look },
                Some(sent) = sending.join_next() => Cause::Sent(Box::new(sent.expect("sending never panics"))),
                reported = async { reporting.as_mut().expect("checked by the branch precondition").await }, if reporting.is_some() => {
                    Cause::Reported(reported)
                }
                until = async { learning.as_mut().expect("checked by the branch precondition").await }, if learning.is_some() => {
                    Cause::Learned(until)
                }
            };
            match cause {
                Cause::Stop => return,
                Cause::Look => tokio::time::sleep(PAUSE).await,
                Cause::Learned(until) => (*learning, known.until) = (None, until),
                Cause::Sent(sent) => {
                    under_way.sent(*sent, now_ms(), rand::random());
                    // Collect all finished deliveries first, because each scan walks the whole outbox.
                    while let Some(sent) = sending.try_join_next() {
                        under_way.sent(sent.expect("sending never panics"), now_ms(), rand::random());
                    }
                }
                Cause::Reported(reported) => {
                    *reporting = None;
                    if let Err(error) = &reported {
                        debug!(%error, "cannot record delivery results; will retry");
                    }
                    under_way.reported(reported.is_ok());
                }
            }
        }
    }

    /// Starts the deliveries that are due and reports finished ones. Returns the time of the next scan.
    async fn look(&self, known: &mut Known, work: &mut Work) -> Instant {
        let newest = self.group.read(|state| state.outbox().last_number);
        if newest > known.until && work.learning.is_none() {
            // An endpoint created before an event must receive it. If the cluster has no leader, fall back to
            // the last known endpoints.
            let cluster = self.cluster.clone();
            work.learning = Some(Box::pin(async move {
                let _ = cluster.linearize().await;
                newest
            }));
        }
        if known.changes.has_changed().unwrap_or_default() {
            known.changes.borrow_and_update();
            known.endpoints = self.endpoints();
        }
        let (now, now_ms) = (Instant::now(), now_ms());
        let due = self
            .group
            .read(|state| work.under_way.take_up(state.outbox(), &known.endpoints, known.until, now_ms));
        for parcel in due.parcels {
            work.sending.spawn(self.send(parcel));
        }
        let in_ms = due.next_ms.map(|at_ms| Duration::from_millis(at_ms.saturating_sub(now_ms)));
        let wake_at = now + in_ms.unwrap_or(LOOK_EVERY).min(LOOK_EVERY);
        if work.reporting.is_some() || !work.under_way.has_news() && now < work.next_forget {
            return wake_at;
        }
        if now < work.next_report {
            return wake_at.min(work.next_report);
        }
        let reports = work.under_way.reports();
        let has_expired = self.group.read(|state| state.outbox().has_expired(now_ms));
        if !reports.is_empty() || has_expired {
            work.reporting = Some(self.report(reports));
        }
        (work.next_report, work.next_forget) = (now + REPORT_EVERY, now + FORGET_EVERY);
        wake_at
    }

    fn endpoints(&self) -> Endpoints {
        self.cluster.read(|state: &ClusterState| {
            let mut all = Endpoints::new();
            for (webhook_id, webhook) in &state.webhooks {
                let theirs = all.entry(webhook.organization_id).or_default();
                theirs.insert(*webhook_id, Arc::new(webhook.clone()));
            }
            all
        })
    }

    fn report(&self, reports: Vec<Report>) -> BoxFuture<'static, Result<(), GroupError>> {
        let group = self.group.clone();
        let command = S::about_outbox(OutboxCommand::Report { reports, now_ms: now_ms() });
        Box::pin(async move { group.propose(command).await.map(drop) })
    }

    fn send(&self, parcel: Parcel) -> impl Future<Output = Sent> + Send + use<S> {
        let region = self.group.read(S::region);
        let (cluster, secrets, sender) = (self.cluster.clone(), self.secrets.clone(), self.sender.clone());
        async move {
            let Parcel { key, endpoint_id, endpoint, message, payload } = parcel;
            let message_id =
                atoll_api::webhooks::MessageId { region, number: key.number, at_ms: message.at_ms };
            let keys = signature::keys(&secrets.now(), endpoint_id, &endpoint, now_ms());
            let (attempt, verdict) = sender.send(&endpoint.url, message_id, &payload.body, &keys).await;
            if verdict == Verdict::Gone {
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
            Sent { key, endpoint_id, attempt, verdict }
        }
    }
}
