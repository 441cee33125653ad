//! A transactional outbox for webhook events and their recent delivery results. Each Raft group has its own,
//! and records an event in the transition that causes it.
//!
//! ```text
//!                               ┌──▶ delivered to all endpoints: the latest are kept
//!  push ─▶ waiting ── Report ───┼──▶ given up: kept for a week ── Resend ──▶ waiting
//!             │                 └──▶ removed: no endpoint is subscribed
//!             └── overflow: the oldest is dropped and counted
//! ```

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, SandboxId, SnapshotId};
use atoll_api::isolation::Isolation;
use atoll_api::termination::Termination;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::region::{Failover, Stage};

pub const WAITING_PER_ORGANIZATION_MAX: usize = 1_000;
pub const DELIVERED_PER_ORGANIZATION_MAX: usize = 100;
pub const GIVEN_UP_PER_ORGANIZATION_MAX: usize = 500;
/// Limit across all organizations in a group.
pub const MESSAGES_MAX: usize = 20_000;
pub const GIVEN_UP_RETENTION_MS: u64 = 7 * 24 * 3_600 * 1_000;
/// Number of recent attempts kept per delivery.
pub const ATTEMPT_HISTORY_MAX: usize = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbox {
    /// Sequence number of the newest message.
    pub last_number: u64,
    /// Only organizations with endpoints have a mailbox. Events of other organizations are discarded.
    pub mailboxes: BTreeMap<OrganizationId, Mailbox>,
}

/// An organization's messages by sequence number. Each message is in exactly one map.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mailbox {
    pub waiting: BTreeMap<u64, Message>,
    pub delivered: BTreeMap<u64, Message>,
    /// Messages that failed for at least one endpoint and are no longer retried.
    pub given_up: BTreeMap<u64, Message>,
    /// Number of messages dropped on overflow without reaching any endpoint.
    pub dropped: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub at_ms: u64,
    pub event: Event,
    /// Deliveries by endpoint. Empty until the subscribed endpoints have been determined.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deliveries: BTreeMap<Uuid, Delivery>,
}

/// An event in internal form. The payload is derived at delivery time, so it can differ between releases.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    Sandbox(SandboxChange),
    Snapshot(SnapshotChange),
    Bucket(BucketChange),
    /// A test event for one endpoint.
    Test {
        test_id: Uuid,
        endpoint_id: Uuid,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxChange {
    pub sandbox_id: SandboxId,
    /// The record's internal name, if it is a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub isolation: Isolation,
    /// The minimum level that the sandbox's node imposes.
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub node_isolation: Isolation,
    pub created_at_ms: u64,
    /// `None` if the sandbox was created.
    pub before: Option<Stage>,
    /// `None` if the sandbox was removed.
    pub after: Option<Stage>,
    /// Set if this change is a restart from a restore point on another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Box<Failover>>,
    /// The sandbox's most recent termination.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub termination: Option<Termination>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChange {
    pub snapshot_id: SnapshotId,
    pub name: String,
    pub created_at_ms: u64,
    /// The state's name in the public API, or `None` if the snapshot was created.
    pub before: Option<String>,
    /// `None` if the snapshot was removed.
    pub after: Option<String>,
}

/// The creation or deletion of a mountable bucket. A bucket is ready throughout its lifetime.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketChange {
    pub bucket_id: SandboxId,
    pub name: String,
    pub created_at_ms: u64,
    #[serde(rename = "is_there")]
    pub exists: bool,
}

/// The delivery of one message to one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Incremented on every change, to detect stale reports.
    pub revision: u64,
    /// Number of attempts since the first send or the last manual resend.
    pub tries: u32,
    /// The most recent attempts, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
    pub next: DeliveryState,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DeliveryState {
    /// The next attempt is scheduled for this time.
    At {
        at_ms: u64,
    },
    Delivered,
    GivenUp,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attempt {
    pub at_ms: u64,
    pub took_ms: u64,
    /// The HTTP status, or `None` if there was no response.
    pub status: Option<u16>,
    /// Why the attempt failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Outbox commands. Variants and fields may be added but never removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutboxCommand {
    /// Starts recording an organization's events.
    Watch {
        organization_id: OrganizationId,
    },
    /// Stops recording an organization's events and deletes its messages.
    Unwatch {
        organization_id: OrganizationId,
    },
    /// Records a batch of delivery results. Stale reports are ignored.
    Report {
        reports: Vec<Report>,
        now_ms: u64,
    },
    /// Resends a message. Without `endpoint_id`, it goes to every endpoint that has not received it.
    Resend {
        organization_id: OrganizationId,
        number: u64,
        endpoint_id: Option<Uuid>,
        now_ms: u64,
        /// Rejects the command if the queue is full.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_bounded: bool,
    },
    Test {
        organization_id: OrganizationId,
        endpoint_id: Uuid,
        test_id: Uuid,
        now_ms: u64,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub organization_id: OrganizationId,
    pub number: u64,
    /// Empty if no endpoint is subscribed to the message.
    pub deliveries: BTreeMap<Uuid, Delivery>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutboxRejection {
    /// There is no such message, endpoint or organization.
    Unknown,
    QueueFull,
}

impl Delivery {
    /// Creates a delivery that is due at `at_ms`.
    pub fn due(at_ms: u64) -> Delivery {
        Delivery { revision: 0, tries: 0, attempts: Vec::new(), next: DeliveryState::At { at_ms } }
    }

    pub fn is_waiting(&self) -> bool {
        matches!(self.next, DeliveryState::At { .. })
    }

    pub fn record_attempt(&mut self, attempt: Attempt, next: DeliveryState) {
        self.revision = self.revision.saturating_add(1);
        self.tries = self.tries.saturating_add(1);
        self.attempts.push(attempt);
        let surplus = self.attempts.len().saturating_sub(ATTEMPT_HISTORY_MAX);
        self.attempts.drain(..surplus);
        self.next = next;
    }
}

impl Mailbox {
    pub fn messages(&self) -> impl Iterator<Item = (u64, &Message)> {
        let all = self.waiting.iter().chain(&self.delivered).chain(&self.given_up);
        all.map(|(number, message)| (*number, message))
    }

    pub fn message(&self, number: u64) -> Option<&Message> {
        [&self.waiting, &self.delivered, &self.given_up].into_iter().find_map(|all| all.get(&number))
    }

    pub fn len(&self) -> usize {
        self.waiting.len() + self.delivered.len() + self.given_up.len()
    }

    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    fn is_full(&self) -> bool {
        self.waiting.len() >= WAITING_PER_ORGANIZATION_MAX
    }

    fn take(&mut self, number: u64) -> Option<Message> {
        let all = [&mut self.waiting, &mut self.delivered, &mut self.given_up];
        all.into_iter().find_map(|all| all.remove(&number))
    }

    /// Inserts a message into the map that matches its delivery status.
    fn put(&mut self, number: u64, message: Message) {
        let mut states = message.deliveries.values().map(|delivery| delivery.next);
        if states.clone().any(|next| matches!(next, DeliveryState::At { .. })) {
            self.waiting.insert(number, message);
        } else if states.any(|next| next == DeliveryState::GivenUp) {
            self.given_up.insert(number, message);
        } else {
            self.delivered.insert(number, message);
        }
    }

    /// Evicts one message, preferring delivered messages and then failed ones.
    fn evict_one(&mut self) {
        if self.delivered.pop_first().is_none() && self.given_up.pop_first().is_none() {
            self.drop_waiting();
        }
    }

    fn drop_waiting(&mut self) {
        let is_lost = |message: &Message| {
            message.deliveries.values().all(|delivery| delivery.next != DeliveryState::Delivered)
        };
        if self.waiting.pop_first().is_some_and(|(_, message)| is_lost(&message)) {
            self.dropped = self.dropped.saturating_add(1);
        }
    }
}

impl Outbox {
    pub fn watches(&self, organization_id: OrganizationId) -> bool {
        self.mailboxes.contains_key(&organization_id)
    }

    pub fn len(&self) -> usize {
        self.mailboxes.values().map(Mailbox::len).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.mailboxes.values().all(Mailbox::is_empty)
    }

    /// Returns whether any failed message is past its retention time, and would be pruned by a report.
    pub fn has_expired(&self, now_ms: u64) -> bool {
        let mut given_up = self.mailboxes.values().flat_map(|mailbox| mailbox.given_up.values());
        given_up.any(|message| is_expired(message, now_ms))
    }

    pub(super) fn watch(&mut self, organization_id: OrganizationId) {
        self.mailboxes.entry(organization_id).or_default();
    }

    pub(super) fn unwatch(&mut self, organization_id: OrganizationId) {
        self.mailboxes.remove(&organization_id);
    }

    /// Enqueues an event. Does nothing for organizations without endpoints.
    pub(super) fn push(&mut self, organization_id: OrganizationId, at_ms: u64, event: Event) {
        if !self.watches(organization_id) {
            return;
        }
        if self.len() >= MESSAGES_MAX
            && let Some(fullest) = self.mailboxes.values_mut().max_by_key(|mailbox| mailbox.len())
        {
            fullest.evict_one();
        }
        let Some(mailbox) = self.mailboxes.get_mut(&organization_id) else { return };
        if mailbox.is_full() {
            mailbox.drop_waiting();
        }
        self.last_number = self.last_number.saturating_add(1);
        let message = Message { at_ms, event, deliveries: BTreeMap::new() };
        mailbox.waiting.insert(self.last_number, message);
    }

    pub(super) fn apply(&mut self, command: OutboxCommand) -> Result<(), OutboxRejection> {
        match command {
            OutboxCommand::Watch { organization_id } => self.watch(organization_id),
            OutboxCommand::Unwatch { organization_id } => self.unwatch(organization_id),
            OutboxCommand::Report { reports, now_ms } => {
                for report in reports {
                    self.report(report);
                }
                self.prune(now_ms);
            }
            OutboxCommand::Resend { organization_id, number, endpoint_id, now_ms, is_bounded } => {
                let mailbox = self.mailboxes.get(&organization_id).ok_or(OutboxRejection::Unknown)?;
                if is_bounded && mailbox.is_full() && !mailbox.waiting.contains_key(&number) {
                    return Err(OutboxRejection::QueueFull);
                }
                return self.resend(organization_id, number, endpoint_id, now_ms);
            }
            OutboxCommand::Test { organization_id, endpoint_id, test_id, now_ms } => {
                let mailbox = self.mailboxes.get(&organization_id).ok_or(OutboxRejection::Unknown)?;
                let event = Event::Test { test_id, endpoint_id };
                if mailbox.messages().all(|(_, message)| message.event != event) {
                    self.push(organization_id, now_ms, event);
                }
            }
        }
        Ok(())
    }

    fn report(&mut self, report: Report) {
        let Report { organization_id, number, deliveries } = report;
        let Some(mailbox) = self.mailboxes.get_mut(&organization_id) else { return };
        let Some(mut message) = mailbox.take(number) else { return };
        let has_no_subscribers = deliveries.is_empty() && message.deliveries.is_empty();
        for (endpoint_id, delivery) in deliveries {
            let existing = message.deliveries.get(&endpoint_id);
            if existing.is_none_or(|existing| existing.revision < delivery.revision) {
                message.deliveries.insert(endpoint_id, delivery);
            }
        }
        if !has_no_subscribers {
            mailbox.put(number, message);
        }
    }

    fn prune(&mut self, now_ms: u64) {
        for mailbox in self.mailboxes.values_mut() {
            while mailbox.delivered.len() > DELIVERED_PER_ORGANIZATION_MAX {
                mailbox.delivered.pop_first();
            }
            while mailbox.given_up.len() > GIVEN_UP_PER_ORGANIZATION_MAX {
                mailbox.given_up.pop_first();
            }
            mailbox.given_up.retain(|_, message| !is_expired(message, now_ms));
        }
    }

    fn resend(
        &mut self,
        organization_id: OrganizationId,
        number: u64,
        endpoint_id: Option<Uuid>,
        now_ms: u64,
    ) -> Result<(), OutboxRejection> {
        let mailbox = self.mailboxes.get_mut(&organization_id).ok_or(OutboxRejection::Unknown)?;
        let existing = &mailbox.message(number).ok_or(OutboxRejection::Unknown)?.deliveries;
        if endpoint_id.is_some_and(|endpoint_id| !existing.contains_key(&endpoint_id)) {
            return Err(OutboxRejection::Unknown);
        }
        let Some(mut message) = mailbox.take(number) else { return Err(OutboxRejection::Unknown) };
        for (id, delivery) in &mut message.deliveries {
            let is_selected = match endpoint_id {
                Some(endpoint_id) => *id == endpoint_id,
                None => delivery.next != DeliveryState::Delivered,
            };
            // Skip deliveries that are already due, which makes the command idempotent.
            let is_due = matches!(delivery.next, DeliveryState::At { at_ms } if at_ms <= now_ms);
            if is_selected && !is_due {
                delivery.revision = delivery.revision.saturating_add(1);
                delivery.tries = 0;
                delivery.next = DeliveryState::At { at_ms: now_ms };
            }
        }
        match message.deliveries.is_empty() {
            // The message has not been dispatched yet.
            true => drop(mailbox.waiting.insert(number, message)),
            false => mailbox.put(number, message),
        }
        Ok(())
    }

    /// Panics if an invariant is violated.
    pub(super) fn check(&self) {
        assert!(self.len() <= MESSAGES_MAX, "the outbox exceeds its limit");
        for (organization_id, mailbox) in &self.mailboxes {
            assert!(
                mailbox.waiting.len() <= WAITING_PER_ORGANIZATION_MAX,
                "the mailbox of {organization_id} exceeds its limit"
            );
            let mut numbers: Vec<u64> = mailbox.messages().map(|(number, _)| number).collect();
            numbers.sort_unstable();
            assert!(numbers.windows(2).all(|pair| pair[0] < pair[1]), "a message is in more than one map");
            assert!(
                numbers.last().is_none_or(|last| *last <= self.last_number),
                "numbers are never used twice"
            );
            let is_pending = |message: &Message| {
                message.deliveries.is_empty() || message.deliveries.values().any(Delivery::is_waiting)
            };
            assert!(mailbox.waiting.values().all(is_pending), "a waiting message has no pending delivery");
            let mut settled = mailbox.delivered.values().chain(mailbox.given_up.values());
            assert!(!settled.any(is_pending), "a finished message has a pending delivery");
        }
    }
}

fn is_expired(message: &Message, now_ms: u64) -> bool {
    let last = message.deliveries.values().flat_map(|delivery| &delivery.attempts);
    let last_ms = last.map(|attempt| attempt.at_ms).max().unwrap_or(message.at_ms);
    last_ms.saturating_add(GIVEN_UP_RETENTION_MS) <= now_ms
}

#[cfg(test)]
mod tests;
