//! Tracks which webhook deliveries are due, in flight or waiting to be reported. This module has no clock and
//! performs no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::Arc;

use atoll_api::ids::OrganizationId;
use atoll_consensus::state::cluster::WebhookRecord;
use atoll_consensus::state::outbox::{Attempt, Delivery, DeliveryState, Event, Message, Outbox, Report};
use atoll_ops::webhook_payload::Payload;
use uuid::Uuid;

use super::Endpoints;
use super::sender::SendOutcome;

/// Concurrency limits. They keep a slow endpoint from blocking other organizations or other endpoints of its
/// own organization.
const MAX_IN_FLIGHT: usize = 256;
const MAX_IN_FLIGHT_PER_ORGANIZATION: usize = 16;
const MAX_IN_FLIGHT_PER_ENDPOINT: usize = 4;
/// Delays between attempts. The first attempt is immediate.
const RETRY_DELAYS_MS: [u64; 7] = {
    const MINUTE: u64 = 60_000;
    const HOUR: u64 = 60 * MINUTE;
    [5_000, 5 * MINUTE, 30 * MINUTE, 2 * HOUR, 5 * HOUR, 10 * HOUR, 10 * HOUR]
};
/// Maximum fraction added to a delay, so that deliveries that failed together do not retry together.
const JITTER: f64 = 0.1;
/// How many times a receiver may shorten the scheduled delay. Without a limit, a receiver that stays busy
/// would exhaust all attempts.
const MAX_EARLY_RETRIES: u32 = 2;
/// Lower bound on the delay that a receiver requests.
const MIN_RETRY_AFTER_MS: u64 = 1_000;
const MAX_RETRY_AFTER_MS: u64 = 12 * 3_600_000;
/// Size limit of a report, so that it fits in one Raft log entry regardless of the receivers' responses.
const MAX_REPORT_BYTES: usize = 100 * 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key {
    pub organization_id: OrganizationId,
    pub number: u64,
}

/// One message for one endpoint.
#[derive(Debug)]
pub struct DeliveryJob {
    pub key: Key,
    pub endpoint_id: Uuid,
    pub endpoint: Arc<WebhookRecord>,
    pub message: Arc<Message>,
    pub payload: Arc<Payload>,
}

#[derive(Debug)]
pub struct DeliveryResult {
    pub key: Key,
    pub endpoint_id: Uuid,
    pub attempt: Attempt,
    pub outcome: SendOutcome,
}

#[derive(Debug, Default)]
pub struct DueDeliveries {
    pub jobs: Vec<DeliveryJob>,
    /// When the next delivery becomes due.
    pub next_ms: Option<u64>,
}

#[derive(Default)]
pub struct DeliveryQueue {
    messages: BTreeMap<Key, ActiveMessage>,
    /// Round-robin cursor: the organization at which the last scan stopped.
    last: Option<OrganizationId>,
    /// Round-robin cursor for reports.
    last_reported: Option<Key>,
}

struct ActiveMessage {
    message: Arc<Message>,
    /// `None` if the message has no deliverable event.
    payload: Option<Arc<Payload>>,
    deliveries: BTreeMap<Uuid, Delivery>,
    sending: BTreeSet<Uuid>,
    dirty: bool,
    /// Whether a report of these deliveries is being committed.
    report_in_flight: bool,
}

impl ActiveMessage {
    fn new(
        organization_id: OrganizationId,
        message: &Message,
        endpoints: &Endpoints,
        now_ms: u64,
    ) -> ActiveMessage {
        // The clock of the node that recorded the event may be ahead.
        let due_ms = message.at_ms.min(now_ms);
        let payload = Payload::from_message(organization_id, message);
        let is_new = message.deliveries.is_empty();
        let deliveries = match &payload {
            Some(payload) if is_new => {
                let org_endpoints = endpoints.get(&organization_id).into_iter().flatten();
                let wants = |(id, endpoint): &(&Uuid, &Arc<WebhookRecord>)| match &message.event {
                    Event::Test { endpoint_id, .. } => *id == endpoint_id,
                    Event::Sandbox(_) | Event::Snapshot(_) | Event::Bucket(_) => {
                        payload.event.is_some_and(|event| endpoint.is_subscribed_to(event))
                    }
                };
                org_endpoints.filter(wants).map(|(id, _)| (*id, Delivery::due(due_ms))).collect()
            }
            _ => message.deliveries.clone(),
        };
        ActiveMessage {
            dirty: is_new && deliveries.is_empty(),
            message: Arc::new(Message { deliveries: BTreeMap::new(), ..message.clone() }),
            payload: payload.map(Arc::new),
            deliveries,
            sending: BTreeSet::new(),
            report_in_flight: false,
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

    pub fn has_unreported(&self) -> bool {
        self.messages.values().any(|active| active.dirty)
    }

    /// Returns the deliveries to start now, within the concurrency limits, for messages numbered up to
    /// `until`.
    pub fn take_due(
        &mut self,
        outbox: &Outbox,
        endpoints: &Endpoints,
        until: u64,
        now_ms: u64,
    ) -> DueDeliveries {
        let mut due = DueDeliveries::default();
        let mut total_in_flight = self.messages.values().map(|active| active.sending.len()).sum::<usize>();
        let mut in_flight_by_endpoint: BTreeMap<Uuid, usize> = BTreeMap::new();
        for endpoint_id in self.messages.values().flat_map(|active| &active.sending) {
            *in_flight_by_endpoint.entry(*endpoint_id).or_default() += 1;
        }
        let begin = self.last.map_or(Bound::Unbounded, Bound::Excluded);
        let end = self.last.map_or(Bound::Excluded(OrganizationId(Uuid::nil())), Bound::Included);
        let after_cursor = outbox.mailboxes.range((begin, Bound::Unbounded));
        for (organization_id, mailbox) in after_cursor.chain(outbox.mailboxes.range((Bound::Unbounded, end)))
        {
            let org_range = key(*organization_id, 0)..=key(*organization_id, u64::MAX);
            let mut org_in_flight: usize =
                self.messages.range(org_range).map(|(_, it)| it.sending.len()).sum();
            for (number, message) in mailbox.waiting.range(..=until) {
                if total_in_flight >= MAX_IN_FLIGHT || org_in_flight >= MAX_IN_FLIGHT_PER_ORGANIZATION {
                    break;
                }
                let key = key(*organization_id, *number);
                let is_later = |delivery: &Delivery| !matches!(delivery.next, DeliveryState::At { at_ms } if at_ms <= now_ms);
                let deliveries = self.messages.get(&key).map_or(&message.deliveries, |it| &it.deliveries);
                let next = deliveries.values().filter_map(|delivery| match delivery.next {
                    DeliveryState::At { at_ms } if at_ms > now_ms => Some(at_ms),
                    _ => None,
                });
                due.next_ms = next.chain(due.next_ms).min();
                if !deliveries.is_empty() && deliveries.values().all(is_later) {
                    continue;
                }
                let active = self
                    .messages
                    .entry(key)
                    .or_insert_with(|| ActiveMessage::new(*organization_id, message, endpoints, now_ms));
                let ids: Vec<Uuid> = active.deliveries.keys().copied().collect();
                for endpoint_id in ids {
                    if total_in_flight >= MAX_IN_FLIGHT || org_in_flight >= MAX_IN_FLIGHT_PER_ORGANIZATION {
                        break;
                    }
                    if is_later(&active.deliveries[&endpoint_id]) || active.sending.contains(&endpoint_id) {
                        continue;
                    }
                    let endpoint = endpoints.get(organization_id).and_then(|all| all.get(&endpoint_id));
                    let endpoint = endpoint.filter(|endpoint| endpoint.enabled || active.is_test());
                    let (Some(endpoint), Some(payload)) = (endpoint, &active.payload) else {
                        active.give_up(endpoint_id, now_ms);
                        continue;
                    };
                    let endpoint_in_flight = in_flight_by_endpoint.entry(endpoint_id).or_default();
                    if *endpoint_in_flight >= MAX_IN_FLIGHT_PER_ENDPOINT {
                        continue;
                    }
                    *endpoint_in_flight += 1;
                    (total_in_flight, org_in_flight) = (total_in_flight + 1, org_in_flight + 1);
                    due.jobs.push(DeliveryJob {
                        key,
                        endpoint_id,
                        endpoint: endpoint.clone(),
                        message: active.message.clone(),
                        payload: payload.clone(),
                    });
                    active.sending.insert(endpoint_id);
                }
            }
            if total_in_flight >= MAX_IN_FLIGHT {
                self.last = Some(*organization_id);
                break;
            }
        }
        due
    }

    /// Records the result of an attempt. `random` is a number from 0 to 1, used for jitter.
    pub fn record_result(&mut self, sent: DeliveryResult, now_ms: u64, random: f64) {
        let DeliveryResult { key, endpoint_id, attempt, outcome } = sent;
        // The message is missing if leadership changed during the attempt.
        let Some(active) = self.messages.get_mut(&key) else { return };
        active.sending.remove(&endpoint_id);
        let is_test = active.is_test();
        let Some(delivery) = active.deliveries.get_mut(&endpoint_id) else { return };
        let next = match outcome {
            SendOutcome::Accepted => DeliveryState::Delivered,
            SendOutcome::Gone => DeliveryState::GivenUp,
            SendOutcome::Failed { .. } if is_test => DeliveryState::GivenUp,
            SendOutcome::Failed { retry_after_ms: wait_ms } => {
                next_attempt(delivery.tries, wait_ms, now_ms, random)
            }
        };
        delivery.record_attempt(attempt, next);
        active.dirty = true;
    }

    /// Returns as many unreported results as fit in one command.
    pub fn take_reports(&mut self) -> Vec<Report> {
        let (mut reports, mut bytes) = (Vec::new(), 0);
        let dirty_keys = self.messages.iter().filter(|(_, active)| active.dirty).map(|(key, _)| *key);
        let (before, after): (Vec<Key>, Vec<Key>) =
            dirty_keys.partition(|key| Some(*key) <= self.last_reported);
        for key in after.into_iter().chain(before) {
            let Some(active) = self.messages.get_mut(&key) else { continue };
            let attempts: usize =
                active.deliveries.values().map(|delivery| 1 + delivery.attempts.len()).sum();
            bytes += 100 * (1 + 3 * attempts);
            if bytes > MAX_REPORT_BYTES && !reports.is_empty() {
                break;
            }
            (active.dirty, active.report_in_flight) = (false, true);
            self.last_reported = Some(key);
            reports.push(Report {
                organization_id: key.organization_id,
                number: key.number,
                deliveries: active.deliveries.clone(),
            });
        }
        reports
    }

    /// Records whether the last batch of reports was committed.
    pub fn finish_report(&mut self, is_applied: bool) {
        for active in self.messages.values_mut().filter(|active| active.report_in_flight) {
            active.report_in_flight = false;
            active.dirty |= !is_applied;
        }
        // All other messages can be reloaded from the replicated state.
        self.messages.retain(|_, active| active.dirty || !active.sending.is_empty());
    }
}

impl ActiveMessage {
    fn give_up(&mut self, endpoint_id: Uuid, now_ms: u64) {
        if let Some(delivery) = self.deliveries.get_mut(&endpoint_id) {
            let error = Some("the endpoint was deleted or disabled".to_owned());
            let attempt = Attempt { at_ms: now_ms, took_ms: 0, status: None, error };
            delivery.record_attempt(attempt, DeliveryState::GivenUp);
            self.dirty = true;
        }
    }
}

fn key(organization_id: OrganizationId, number: u64) -> Key {
    Key { organization_id, number }
}

/// Schedules a retry. `tries` counts the attempts before the one that just failed. `retry_after_ms` is the
/// delay requested by the receiver, if any.
fn next_attempt(tries: u32, retry_after_ms: Option<u64>, now_ms: u64, random: f64) -> DeliveryState {
    let Some(wait_ms) = RETRY_DELAYS_MS.get(tries as usize) else { return DeliveryState::GivenUp };
    let wait_ms = match retry_after_ms {
        Some(retry_after_ms) if tries < MAX_EARLY_RETRIES => {
            retry_after_ms.clamp(MIN_RETRY_AFTER_MS, MAX_RETRY_AFTER_MS)
        }
        Some(retry_after_ms) => retry_after_ms.min(MAX_RETRY_AFTER_MS).max(*wait_ms),
        None => wait_ms + (*wait_ms as f64 * JITTER * random) as u64,
    };
    DeliveryState::At { at_ms: now_ms.saturating_add(wait_ms) }
}

#[cfg(test)]
mod tests;
