//! Events on their way to organizations' webhooks, and what became of the last ones. Each Raft group has an outbox for what happens in it, and
//! notes an event in the step that causes it.
//!
//! ```text
//!              every endpoint has it ┌──▶ delivered: the newest few
//!  note ─▶ waiting ── Report ────────┼──▶ given up: for a week ── Resend ──▶ waiting
//!             │                      └──▶ gone: no endpoint wants it
//!             └── too many: the oldest is dropped, and counted
//! ```

use std::collections::BTreeMap;

use atoll_api::ids::{OrganizationId, SandboxId};
use atoll_api::isolation::Isolation;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::region::{Failover, Stage};

pub const WAITING_PER_ORGANIZATION_MAX: usize = 1_000;
pub const DELIVERED_PER_ORGANIZATION_MAX: usize = 100;
pub const GIVEN_UP_PER_ORGANIZATION_MAX: usize = 500;
/// Of all organizations of one group.
pub const MESSAGES_MAX: usize = 20_000;
pub const GIVEN_UP_REMEMBERED_MS: u64 = 7 * 24 * 3_600 * 1_000;
/// Of one message to one endpoint: the last ones are remembered.
pub const ATTEMPTS_REMEMBERED_MAX: usize = 4;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outbox {
    /// Of the newest message.
    pub last_number: u64,
    /// Only organizations that have endpoints have one: the events of others are not noted.
    pub mailboxes: BTreeMap<OrganizationId, Mailbox>,
}

/// Messages by number. Each is in one of the maps.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mailbox {
    pub waiting: BTreeMap<u64, Message>,
    pub delivered: BTreeMap<u64, Message>,
    /// Some endpoint has not got it, and nobody tries any more.
    pub given_up: BTreeMap<u64, Message>,
    /// How many were dropped because too many waited, and reached nobody.
    pub dropped: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Message {
    pub at_ms: u64,
    pub event: Event,
    /// By endpoint. Empty until somebody has looked which ones want it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub deliveries: BTreeMap<Uuid, Delivery>,
}

/// What has happened, as the state knows it. What receivers read is made of it when it is sent, so that releases can differ in that.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Event {
    Sandbox(SandboxChange),
    Snapshot(SnapshotChange),
    Bucket(BucketChange),
    /// Somebody tries an endpoint.
    Test {
        test_id: Uuid,
        endpoint_id: Uuid,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SandboxChange {
    pub sandbox_id: SandboxId,
    /// Its name in the state, if it is a volume.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    #[serde(default, skip_serializing_if = "Isolation::is_default")]
    pub isolation: Isolation,
    pub created_at_ms: u64,
    /// `None`: it is new.
    pub before: Option<Stage>,
    /// `None`: it is gone.
    pub after: Option<Stage>,
    /// Set if this change is a restart from a checkpoint on another node.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover: Option<Box<Failover>>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotChange {
    pub snapshot_id: Uuid,
    pub name: String,
    pub created_at_ms: u64,
    /// In the public API's words. `None`: it is new.
    pub before: Option<String>,
    /// `None`: it was removed.
    pub after: Option<String>,
}

/// A bucket that is mounted like a volume was made or deleted. It is ready all the time between.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketChange {
    pub bucket_id: SandboxId,
    pub name: String,
    pub created_at_ms: u64,
    pub is_there: bool,
}

/// One message to one endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delivery {
    /// Grows with each change, so that a report about an earlier state of it is recognized.
    pub revision: u64,
    /// Attempts since it was first sent, or sent again by somebody.
    pub tries: u32,
    /// The last ones, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub attempts: Vec<Attempt>,
    pub next: Next,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Next {
    /// It is sent then.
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
    /// What the receiver has answered; `None`: nothing.
    pub status: Option<u16>,
    /// Why it failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// Commands about the outbox of a group. Variants and fields are only ever added.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OutboxCommand {
    /// The organization has endpoints from now on.
    Watch {
        organization_id: OrganizationId,
    },
    /// It has none any more. Its messages are forgotten.
    Unwatch {
        organization_id: OrganizationId,
    },
    /// What became of many messages. Whatever is not as the reports assume stays as it is.
    Report {
        reports: Vec<Report>,
        now_ms: u64,
    },
    /// `None`: to every endpoint that has not got it.
    Resend {
        organization_id: OrganizationId,
        number: u64,
        endpoint_id: Option<Uuid>,
        now_ms: u64,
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
    /// Empty: no endpoint wants it.
    pub deliveries: BTreeMap<Uuid, Delivery>,
}

/// There is no such message, endpoint or organization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Unknown;

impl Delivery {
    /// To be sent at once.
    pub fn due(at_ms: u64) -> Delivery {
        Delivery { revision: 0, tries: 0, attempts: Vec::new(), next: Next::At { at_ms } }
    }

    pub fn is_waiting(&self) -> bool {
        matches!(self.next, Next::At { .. })
    }

    pub fn note(&mut self, attempt: Attempt, next: Next) {
        self.revision = self.revision.saturating_add(1);
        self.tries = self.tries.saturating_add(1);
        self.attempts.push(attempt);
        let surplus = self.attempts.len().saturating_sub(ATTEMPTS_REMEMBERED_MAX);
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

    fn take(&mut self, number: u64) -> Option<Message> {
        let all = [&mut self.waiting, &mut self.delivered, &mut self.given_up];
        all.into_iter().find_map(|all| all.remove(&number))
    }

    /// Puts a message where it belongs now.
    fn put(&mut self, number: u64, message: Message) {
        let mut nexts = message.deliveries.values().map(|delivery| delivery.next);
        if nexts.clone().any(|next| matches!(next, Next::At { .. })) {
            self.waiting.insert(number, message);
        } else if nexts.any(|next| next == Next::GivenUp) {
            self.given_up.insert(number, message);
        } else {
            self.delivered.insert(number, message);
        }
    }

    /// What nobody will miss goes first.
    fn drop_one(&mut self) {
        if self.delivered.pop_first().is_none() && self.given_up.pop_first().is_none() {
            self.drop_waiting();
        }
    }

    fn drop_waiting(&mut self) {
        let is_lost =
            |message: &Message| message.deliveries.values().all(|delivery| delivery.next != Next::Delivered);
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

    /// Whether messages were given up so long ago that a report is to forget them.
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

    /// Does nothing for organizations without endpoints.
    pub(super) fn note(&mut self, organization_id: OrganizationId, at_ms: u64, event: Event) {
        if !self.watches(organization_id) {
            return;
        }
        if self.len() >= MESSAGES_MAX
            && let Some(fullest) = self.mailboxes.values_mut().max_by_key(|mailbox| mailbox.len())
        {
            fullest.drop_one();
        }
        let Some(mailbox) = self.mailboxes.get_mut(&organization_id) else { return };
        if mailbox.waiting.len() >= WAITING_PER_ORGANIZATION_MAX {
            mailbox.drop_waiting();
        }
        self.last_number = self.last_number.saturating_add(1);
        let message = Message { at_ms, event, deliveries: BTreeMap::new() };
        mailbox.waiting.insert(self.last_number, message);
    }

    pub(super) fn apply(&mut self, command: OutboxCommand) -> Result<(), Unknown> {
        match command {
            OutboxCommand::Watch { organization_id } => self.watch(organization_id),
            OutboxCommand::Unwatch { organization_id } => self.unwatch(organization_id),
            OutboxCommand::Report { reports, now_ms } => {
                for report in reports {
                    self.report(report);
                }
                self.forget(now_ms);
            }
            OutboxCommand::Resend { organization_id, number, endpoint_id, now_ms } => {
                return self.resend(organization_id, number, endpoint_id, now_ms);
            }
            OutboxCommand::Test { organization_id, endpoint_id, test_id, now_ms } => {
                let mailbox = self.mailboxes.get(&organization_id).ok_or(Unknown)?;
                let event = Event::Test { test_id, endpoint_id };
                if mailbox.messages().all(|(_, message)| message.event != event) {
                    self.note(organization_id, now_ms, event);
                }
            }
        }
        Ok(())
    }

    fn report(&mut self, report: Report) {
        let Report { organization_id, number, deliveries } = report;
        let Some(mailbox) = self.mailboxes.get_mut(&organization_id) else { return };
        let Some(mut message) = mailbox.take(number) else { return };
        let is_unwanted = deliveries.is_empty() && message.deliveries.is_empty();
        for (endpoint_id, delivery) in deliveries {
            let known = message.deliveries.get(&endpoint_id);
            if known.is_none_or(|known| known.revision < delivery.revision) {
                message.deliveries.insert(endpoint_id, delivery);
            }
        }
        if !is_unwanted {
            mailbox.put(number, message);
        }
    }

    fn forget(&mut self, now_ms: u64) {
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
    ) -> Result<(), Unknown> {
        let mailbox = self.mailboxes.get_mut(&organization_id).ok_or(Unknown)?;
        let known = &mailbox.message(number).ok_or(Unknown)?.deliveries;
        if endpoint_id.is_some_and(|endpoint_id| !known.contains_key(&endpoint_id)) {
            return Err(Unknown);
        }
        let Some(mut message) = mailbox.take(number) else { return Err(Unknown) };
        for (id, delivery) in &mut message.deliveries {
            let is_meant = match endpoint_id {
                Some(endpoint_id) => *id == endpoint_id,
                None => delivery.next != Next::Delivered,
            };
            // Said again, it changes nothing.
            let is_due = matches!(delivery.next, Next::At { at_ms } if at_ms <= now_ms);
            if is_meant && !is_due {
                delivery.revision = delivery.revision.saturating_add(1);
                delivery.tries = 0;
                delivery.next = Next::At { at_ms: now_ms };
            }
        }
        match message.deliveries.is_empty() {
            // Nobody has looked at it yet.
            true => drop(mailbox.waiting.insert(number, message)),
            false => mailbox.put(number, message),
        }
        Ok(())
    }

    /// Panics with the broken rule.
    pub(super) fn check(&self) {
        assert!(self.len() <= MESSAGES_MAX, "the outbox is bounded");
        for (organization_id, mailbox) in &self.mailboxes {
            assert!(mailbox.waiting.len() <= WAITING_PER_ORGANIZATION_MAX, "{organization_id}'s too");
            let mut numbers: Vec<u64> = mailbox.messages().map(|(number, _)| number).collect();
            numbers.sort_unstable();
            assert!(numbers.windows(2).all(|pair| pair[0] < pair[1]), "each message is in one place");
            assert!(
                numbers.last().is_none_or(|last| *last <= self.last_number),
                "numbers are never used twice"
            );
            let is_open = |message: &Message| {
                message.deliveries.is_empty() || message.deliveries.values().any(Delivery::is_waiting)
            };
            assert!(mailbox.waiting.values().all(is_open), "somebody waits for what is waiting");
            let mut settled = mailbox.delivered.values().chain(mailbox.given_up.values());
            assert!(!settled.any(is_open), "nobody waits for the rest");
        }
    }
}

fn is_expired(message: &Message, now_ms: u64) -> bool {
    let last = message.deliveries.values().flat_map(|delivery| &delivery.attempts);
    let last_ms = last.map(|attempt| attempt.at_ms).max().unwrap_or(message.at_ms);
    last_ms.saturating_add(GIVEN_UP_REMEMBERED_MS) <= now_ms
}

#[cfg(test)]
mod tests;
