//! Tracks which webhook deliveries are due, in flight or waiting to be reported. This module has no clock and
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::WebhookRecord;
use atoll_consensus::state::outbox::{Attempt, Delivery, Event, Message, Next, Outbox, Report};
use atoll_ops::webhook_payload::Payload;
use uuid::Uuid;

use super::Endpoints;
use super::sender::Verdict;

/// Concurrency limits. They keep a slow endpoint from blocking other organizations or other endpoints of its
/// own organization.
const SENT_AT_ONCE: usize = 256;
const SENT_AT_ONCE_PER_ORGANIZATION: usize = 16;
const SENT_AT_ONCE_PER_ENDPOINT: usize = 4;
/// Delays between attempts. The first attempt is immediate.
const WAITS_MS: [u64; 7] = {
    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    [5_000, 5 * MINUTE, 30 * MINUTE, 2 * HOUR, 5 * HOUR, 10 * HOUR, 10 * HOUR]
};
/// Maximum fraction added to a delay, so that deliveries that failed together do not retry together.
const JITTER: f64 = 0.1;
/// How many times a receiver may shorten the scheduled delay. Without a limit, a receiver that stays busy
/// would exhaust all attempts.
const SOONER_MAX: u32 = 2;
/// Lower bound on the delay that a receiver requests.
const ASKED_WAIT_MS_MIN: u64 = 1_000;
const ASKED_WAIT_MS_MAX: u64 = 12 * 3_600_000;
/// Size limit of a report, so that it fits in one Raft log entry regardless of the receivers' responses.
const REPORT_BYTES_MAX: usize = 100 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub organization_id: OrganizationId,
    pub number: u64,
}

/// One message for one endpoint.
#[derive(Debug)]
pub struct Parcel {
    pub key: Key,
    pub endpoint_id: Uuid,
    pub endpoint: Arc<WebhookRecord>,
    pub message: Arc<Message>,
    pub payload: Arc<Payload>,
}

#[derive(Debug)]
pub struct Sent {
    pub key: Key,
    pub endpoint_id: Uuid,
    pub attempt: Attempt,
    pub verdict: Verdict,
}

#[derive(Debug, Default)]
pub struct Due {
    pub parcels: Vec<Parcel>,
    /// When the next delivery becomes due.
    pub next_ms: Option<u64>,
}

#[derive(Default)]
pub struct DeliveryQueue {
    messages: BTreeMap<Key, InHand>,
    /// Round-robin cursor: the organization at which the last scan stopped.
    last: Option<OrganizationId>,
    /// Round-robin cursor for reports.
    last_reported: Option<Key>,
}

struct InHand {
    message: Arc<Message>,
    /// `None` if the message has no deliverable event.
    payload: Option<Arc<Payload>>,
    deliveries: BTreeMap<Uuid, Delivery>,
    sending: BTreeSet<Uuid>,
    has_news: bool,
    /// Whether a report of these deliveries is being committed.
    is_reported: bool,
}

impl InHand {
    fn of(organization_id: OrganizationId, message: &Message, endpoints: &Endpoints, now_ms: u64) -> InHand {
        // The clock of the node that recorded the event may be ahead.
        let due_ms = message.at_ms.min(now_ms);
        let payload = Payload::of(organization_id, message);
        let is_new = message.deliveries.is_empty();
        let deliveries = match &payload {
            Some(payload) if is_new => {
                let theirs = endpoints.get(&organization_id).into_iter().flatten();
                let wants = |(id, endpoint): &(&Uuid, &Arc<WebhookRecord>)| match &message.event {
                    Event::Test { endpoint_id, .. } => *id == endpoint_id,
                    Event::Sandbox(_) | Event::Snapshot(_) | Event::Bucket(_) => {
                        payload.event.is_some_and(|event| endpoint.wants(event))
                    }
                };
                theirs.filter(wants).map(|(id, _)| (*id, Delivery::due(due_ms))).collect()
            }
            _ => message.deliveries.clone(),
        };
        InHand {
            has_news: is_new && deliveries.is_empty(),
            message: Arc::new(Message { deliveries: BTreeMap::new(), ..message.clone() }),
            payload: payload.map(Arc::new),
            deliveries,
            sending: BTreeSet::new(),
            is_reported: false,
        }
    }

    fn is_test(&self) -> bool {
        matches!(self.message.event, Event::Test { .. })
    }
}

impl DeliveryQueue {
    pub fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    pub fn has_news(&self) -> bool {
        self.messages.values().any(|in_hand| in_hand.has_news)
    }

    /// Returns the deliveries to start now, within the concurrency limits, for messages numbered up to
    /// `until`.
    pub fn take_up(&mut self, outbox: &Outbox, endpoints: &Endpoints, until: u64, now_ms: u64) -> Due {
        let mut due = Due::default();
        let mut to_all = self.messages.values().map(|in_hand| in_hand.sending.len()).sum::<usize>();
        let mut to_each: BTreeMap<Uuid, usize> = BTreeMap::new();
        for endpoint_id in self.messages.values().flat_map(|in_hand| &in_hand.sending) {
            *to_each.entry(*endpoint_id).or_default() += 1;
        }
        let begin = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let end = self.last.map_or(Bound::Excluded(OrganizationId(Uuid::nil())), Bound::Included);
        let in_turn = outbox.mailboxes.range((begin, Bound::Unbounded));
        for (organization_id, mailbox) in in_turn.chain(outbox.mailboxes.range((Bound::Unbounded, end))) {
            let theirs = key(*organization_id, 0)..=key(*organization_id, u64::MAX);
            let mut to_theirs: usize = self.messages.range(theirs).map(|(_, it)| it.sending.len()).sum();
            for (number, message) in mailbox.waiting.range(..=until) {
                if to_all >= SENT_AT_ONCE || to_theirs >= SENT_AT_ONCE_PER_ORGANIZATION {
                    break;
                }
                let key = key(*organization_id, *number);
                let is_later =
                    |delivery: &Delivery| !matches!(delivery.next, Next::At { at_ms } if at_ms <= now_ms);
                let known = self.messages.get(&key).map_or(&message.deliveries, |it| &it.deliveries);
                let next = known.values().filter_map(|delivery| match delivery.next {
                    Next::At { at_ms } if at_ms > now_ms => Some(at_ms),
                    _ => None,
                });
                due.next_ms = next.chain(due.next_ms).min();
                if !known.is_empty() && known.values().all(is_later) {
                    continue;
                }
                let in_hand = self
                    .messages
                    .entry(key)
                    .or_insert_with(|| InHand::of(*organization_id, message, endpoints, now_ms));
                let ids: Vec<Uuid> = in_hand.deliveries.keys().copied().collect();
                for endpoint_id in ids {
                    if to_all >= SENT_AT_ONCE || to_theirs >= SENT_AT_ONCE_PER_ORGANIZATION {
                        break;
                    }
                    if is_later(&in_hand.deliveries[&endpoint_id]) || in_hand.sending.contains(&endpoint_id) {
                        continue;
                    }
                    let endpoint = endpoints.get(organization_id).and_then(|all| all.get(&endpoint_id));
                    let endpoint = endpoint.filter(|endpoint| endpoint.enabled || in_hand.is_test());
                    let (Some(endpoint), Some(payload)) = (endpoint, &in_hand.payload) else {
                        in_hand.give_up(endpoint_id, now_ms);
                        continue;
                    };
                    let to_this = to_each.entry(endpoint_id).or_default();
                    if *to_this >= SENT_AT_ONCE_PER_ENDPOINT {
                        continue;
                    }
                    *to_this += 1;
                    (to_all, to_theirs) = (to_all + 1, to_theirs + 1);
                    due.parcels.push(Parcel {
                        key,
                        endpoint_id,
                        endpoint: endpoint.clone(),
                        message: in_hand.message.clone(),
                        payload: payload.clone(),
                    });
                    in_hand.sending.insert(endpoint_id);
                }
            }
            if to_all >= SENT_AT_ONCE {
                self.last = Some(*organization_id);
                break;
            }
        }
        due
    }

    /// Records the result of an attempt. `random` is a number from 0 to 1, used for jitter.
    pub fn sent(&mut self, sent: Sent, now_ms: u64, chance: f64) {
        let Sent { key, endpoint_id, attempt, verdict } = sent;
        // The message is missing if leadership changed during the attempt.
        let Some(in_hand) = self.messages.get_mut(&key) else { return };
        in_hand.sending.remove(&endpoint_id);
        let is_test = in_hand.is_test();
        let Some(delivery) = in_hand.deliveries.get_mut(&endpoint_id) else { return };
        let next = match verdict {
            Verdict::Accepted => Next::Delivered,
            Verdict::Gone => Next::GivenUp,
            Verdict::Failed { .. } if is_test => Next::GivenUp,
            Verdict::Failed { wait_ms } => next_attempt(delivery.tries, wait_ms, now_ms, chance),
        };
        delivery.note(attempt, next);
        in_hand.has_news = true;
    }

    /// Returns as many unreported results as fit in one command.
    pub fn reports(&mut self) -> Vec<Report> {
        let (mut reports, mut bytes) = (Vec::new(), 0);
        let news = self.messages.iter().filter(|(_, in_hand)| in_hand.has_news).map(|(key, _)| *key);
        let (before, after): (Vec<Key>, Vec<Key>) = news.partition(|key| Some(*key) <= self.last_reported);
        for key in after.into_iter().chain(before) {
            let Some(in_hand) = self.messages.get_mut(&key) else { continue };
            let attempts: usize =
                in_hand.deliveries.values().map(|delivery| 1 + delivery.attempts.len()).sum();
            bytes += 100 * (1 + 3 * attempts);
            if bytes > REPORT_BYTES_MAX && !reports.is_empty() {
                break;
            }
            (in_hand.has_news, in_hand.is_reported) = (false, true);
            self.last_reported = Some(key);
            reports.push(Report {
                organization_id: key.organization_id,
                number: key.number,
                deliveries: in_hand.deliveries.clone(),
            });
        }
        reports
    }

    /// Records whether the last batch of reports was committed.
    pub fn reported(&mut self, is_applied: bool) {
        for in_hand in self.messages.values_mut().filter(|in_hand| in_hand.is_reported) {
            in_hand.is_reported = false;
            in_hand.has_news |= !is_applied;
        }
        // All other messages can be reloaded from the replicated state.
        self.messages.retain(|_, in_hand| in_hand.has_news || !in_hand.sending.is_empty());
    }
}

impl InHand {
    fn give_up(&mut self, endpoint_id: Uuid, now_ms: u64) {
        if let Some(delivery) = self.deliveries.get_mut(&endpoint_id) {
            let error = Some("the endpoint was deleted or disabled".to_owned());
            let attempt = Attempt { at_ms: now_ms, took_ms: 0, status: None, error };
            delivery.note(attempt, Next::GivenUp);
            self.has_news = true;
        }
    }
}

fn key(organization_id: OrganizationId, number: u64) -> Key {
    Key { organization_id, number }
}

/// Schedules a retry. `tries` counts the attempts before the one that just failed. `retry_after_ms` is the
/// delay requested by the receiver, if any.
fn next_attempt(tries: u32, asked_ms: Option<u64>, now_ms: u64, chance: f64) -> Next {
    let Some(wait_ms) = WAITS_MS.get(tries as usize) else { return Next::GivenUp };
    let wait_ms = match asked_ms {
        Some(asked_ms) if tries < SOONER_MAX => asked_ms.clamp(ASKED_WAIT_MS_MIN, ASKED_WAIT_MS_MAX),
        Some(asked_ms) => asked_ms.min(ASKED_WAIT_MS_MAX).max(*wait_ms),
        None => wait_ms + (*wait_ms as f64 * JITTER * chance) as u64,
    };
    Next::At { at_ms: now_ms.saturating_add(wait_ms) }
}

#[cfg(test)]
mod tests;
