//! Tests for delivery scheduling, retries and fairness.

use std::time::Duration;

use atoll_api::webhooks::WebhookEvent;
use atoll_consensus::replicated::{HasOutbox, Replicated};
use atoll_consensus::state::cluster::{
    ClusterCommand, ClusterState, OrganizationRecord, WebhookChange, WebhookCommand,
};
use atoll_consensus::state::outbox::OutboxCommand;

use super::*;

const NOW_MS: u64 = 1_000_000;

/// A cluster state together with the leader's delivery queue.
#[derive(Default)]
struct World {
    state: ClusterState,
    under_way: DeliveryQueue,
    tests: u128,
}

fn organization(n: u128) -> OrganizationId {
    OrganizationId(Uuid::from_u128(n))
}

fn endpoint(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

impl World {
    /// Creates endpoints from `(endpoint, organization)` number pairs.
    fn with_endpoints(endpoints: &[(u128, u128)]) -> World {
        let mut world = World::default();
        for (n, of) in endpoints {
            let organization = OrganizationRecord {
                name: of.to_string(),
                created_by: atoll_api::ids::UserId(Uuid::nil()),
                created_at_ms: NOW_MS,
                default_region: None,
                suspension: None,
                default_queue_minutes: None,
                settings: Default::default(),
            };
            world.apply(ClusterCommand::PutOrganization {
                organization_id: self::organization(*of),
                organization,
            });
            let webhook = WebhookRecord {
                organization_id: self::organization(*of),
                url: "https://example.org".into(),
                description: String::new(),
                events: [WebhookEvent::SnapshotCreated].into(),
                enabled: true,
                disabled_because: None,
                sealed_secret: Vec::new(),
                replaced: None,
                created_at_ms: NOW_MS,
                updated_at_ms: NOW_MS,
            };
            let create = WebhookCommand::Create { webhook_id: endpoint(*n), webhook: Box::new(webhook) };
            world.apply(ClusterCommand::Webhook(create));
        }
        world
    }

    fn apply(&mut self, command: ClusterCommand) {
        let _ = Replicated::apply(&mut self.state, command);
    }

    fn test(&mut self, of: u128, n: u128) {
        self.tests += 1;
        let (organization_id, endpoint_id) = (organization(of), endpoint(n));
        let test_id = Uuid::from_u128(self.tests);
        self.apply(ClusterState::about_outbox(OutboxCommand::Test {
            organization_id,
            endpoint_id,
            test_id,
            now_ms: NOW_MS,
        }));
    }

    /// Creates a snapshot, which emits an event that every endpoint subscribes to.
    fn snapshot(&mut self, of: u128, n: u128) {
        use atoll_api::sandbox::Resources;
        use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotSource};
        let source = SnapshotSource::Image { name: "alpine".into() };
        let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
        let snapshot = SnapshotRecord::pending(endpoint(n), organization(of), source, resources, NOW_MS);
        let name = n.to_string();
        self.apply(ClusterCommand::CreateSnapshot { name, snapshot: Box::new(snapshot) });
    }

    fn endpoints(&self) -> Endpoints {
        let mut all = Endpoints::new();
        for (id, webhook) in &self.state.webhooks {
            all.entry(webhook.organization_id).or_default().insert(*id, Arc::new(webhook.clone()));
        }
        all
    }

    fn take_up(&mut self, now_ms: u64) -> Due {
        let endpoints = self.endpoints();
        self.under_way.take_up(self.state.outbox(), &endpoints, u64::MAX, now_ms)
    }

    fn answer(&mut self, parcel: &Parcel, verdict: Verdict, now_ms: u64) {
        let attempt = Attempt { at_ms: now_ms, took_ms: 1, status: None, error: None };
        let Parcel { key, endpoint_id, .. } = *parcel;
        self.under_way.sent(Sent { key, endpoint_id, attempt, verdict }, now_ms, 0.0);
    }

    fn report(&mut self, now_ms: u64) {
        let reports = self.under_way.reports();
        self.apply(ClusterState::about_outbox(OutboxCommand::Report { reports, now_ms }));
        self.under_way.reported(true);
    }

    /// Simulates a leader change.
    fn fail_over(&mut self) {
        self.under_way = DeliveryQueue::default();
    }
}

const FAILED: Verdict = Verdict::Failed { wait_ms: None };

#[test]
fn a_message_is_tried_eight_times_over_a_day_and_then_given_up() {
    let mut world = World::with_endpoints(&[(1, 1)]);
    world.snapshot(1, 5);
    let mut now_ms = NOW_MS;
    let mut waits = Vec::new();

    loop {
        let due = world.take_up(now_ms);
        world.answer(&due.parcels[0], FAILED, now_ms);
        world.report(now_ms);
        let Some(next_ms) = world.take_up(now_ms).next_ms else { break };
        assert!(world.take_up(next_ms - 1).parcels.is_empty());
        waits.push(Duration::from_millis(next_ms - now_ms).as_secs());
        now_ms = next_ms;
        // A failover must not affect the schedule.
        world.fail_over();
    }

    assert_eq!(waits, [5, 300, 1_800, 7_200, 18_000, 36_000, 36_000]);
    assert_eq!(world.state.outbox.mailboxes[&organization(1)].given_up.len(), 1);
    assert!(world.under_way.is_empty());
}

#[test]
fn a_receiver_says_when_to_come_again_within_bounds() {
    for (asked_ms, waits_ms) in [(0, WAITS_MS[2]), (60 * 60_000, 60 * 60_000), (u64::MAX, ASKED_WAIT_MS_MAX)]
    {
        let next = next_attempt(2, Some(asked_ms), NOW_MS, 1.0);
        assert_eq!(next, Next::At { at_ms: NOW_MS + waits_ms });
    }
    assert_eq!(next_attempt(1, Some(0), NOW_MS, 1.0), Next::At { at_ms: NOW_MS + ASKED_WAIT_MS_MIN });
    assert_eq!(next_attempt(0, None, NOW_MS, 1.0), Next::At { at_ms: NOW_MS + 5_500 });
    assert_eq!(next_attempt(7, Some(1), NOW_MS, 1.0), Next::GivenUp);
}

#[test]
fn a_failover_loses_nothing_and_repeats_only_what_was_not_noted() {
    let mut world = World::with_endpoints(&[(1, 1), (2, 1)]);
    world.snapshot(1, 5);
    let due = world.take_up(NOW_MS).parcels;
    assert_eq!(due.len(), 2);
    assert!(world.take_up(NOW_MS).parcels.is_empty(), "both deliveries are already in flight");
    world.answer(&due[0], Verdict::Accepted, NOW_MS);
    world.report(NOW_MS);
    world.answer(&due[1], Verdict::Accepted, NOW_MS);

    world.fail_over();

    let again = world.take_up(NOW_MS).parcels;
    assert_eq!(again.iter().map(|parcel| parcel.endpoint_id).collect::<Vec<_>>(), [due[1].endpoint_id]);
    assert_eq!(
        (again[0].key, again[0].message.at_ms),
        (due[1].key, due[1].message.at_ms),
        "under the same id"
    );
    world.answer(&again[0], Verdict::Accepted, NOW_MS);
    world.report(NOW_MS);
    assert_eq!(world.state.outbox.mailboxes[&organization(1)].delivered.len(), 1);
}

#[test]
fn reports_that_are_not_taken_are_made_again() {
    let mut world = World::with_endpoints(&[(1, 1)]);
    world.snapshot(1, 5);
    let due = world.take_up(NOW_MS).parcels;
    world.answer(&due[0], Verdict::Accepted, NOW_MS);
    assert_eq!(world.under_way.reports().len(), 1);

    world.under_way.reported(false);

    assert!(world.take_up(NOW_MS).parcels.is_empty(), "it is not sent again");
    world.report(NOW_MS);
    assert_eq!(world.state.outbox.mailboxes[&organization(1)].delivered.len(), 1);
}

#[test]
fn a_slow_receiver_holds_up_nobody_else() {
    let mut world = World::with_endpoints(&[(1, 1), (2, 2)]);
    for n in 0..100 {
        world.snapshot(1, n + 10);
    }
    let slow = world.take_up(NOW_MS).parcels;
    assert_eq!(slow.len(), SENT_AT_ONCE_PER_ENDPOINT);

    world.snapshot(2, 5);

    let due = world.take_up(NOW_MS).parcels;
    assert_eq!(due.iter().map(|parcel| parcel.endpoint_id).collect::<Vec<_>>(), [endpoint(2)]);
    world.answer(&slow[0], Verdict::Accepted, NOW_MS);
    assert_eq!(world.take_up(NOW_MS).parcels.len(), 1, "the next one in line");
}

#[test]
fn everybody_has_their_turn_when_there_is_room_for_few() {
    let organizations = (SENT_AT_ONCE / SENT_AT_ONCE_PER_ENDPOINT + 10) as u128;
    let mut world = World::with_endpoints(&(1..=organizations).map(|n| (n, n)).collect::<Vec<_>>());
    for n in 1..=organizations {
        for snapshot in 0..10 {
            world.snapshot(n, n * 1_000 + snapshot);
        }
    }

    let mut served = BTreeSet::new();
    for _ in 0..2 {
        let due = world.take_up(NOW_MS).parcels;
        assert_eq!(due.len(), SENT_AT_ONCE);
        for parcel in &due {
            served.insert(parcel.endpoint_id);
            world.answer(parcel, Verdict::Accepted, NOW_MS);
        }
        world.report(NOW_MS);
    }

    assert_eq!(served.len() as u128, organizations);
}

#[test]
fn an_endpoint_gets_what_it_wants_as_long_as_it_is_enabled() {
    let mut world = World::with_endpoints(&[(1, 1), (2, 1)]);
    let revise = |n, change| {
        let (webhook_id, organization_id, now_ms) = (endpoint(n), organization(1), NOW_MS);
        ClusterCommand::Webhook(WebhookCommand::Revise { webhook_id, organization_id, change, now_ms })
    };
    let others = WebhookChange { events: Some([WebhookEvent::VolumeCreated].into()), ..Default::default() };
    world.apply(revise(2, others));
    world.snapshot(1, 5);
    let due = world.take_up(NOW_MS).parcels;
    assert_eq!(due.iter().map(|parcel| parcel.endpoint_id).collect::<Vec<_>>(), [endpoint(1)]);
    world.answer(&due[0], FAILED, NOW_MS);
    world.report(NOW_MS);

    world.apply(revise(1, WebhookChange { enabled: Some(false), ..Default::default() }));
    world.snapshot(1, 6);
    assert!(world.take_up(NOW_MS + 5_000).parcels.is_empty());
    world.report(NOW_MS);

    let mailbox = &world.state.outbox.mailboxes[&organization(1)];
    assert_eq!((mailbox.waiting.len(), mailbox.given_up.len(), mailbox.delivered.len()), (0, 1, 0));
    // A disabled endpoint can be tested, and a failed test is not retried.
    world.test(1, 1);
    let due = world.take_up(NOW_MS).parcels;
    assert_eq!(due[0].payload.event_name(), "webhook.test");
    world.answer(&due[0], FAILED, NOW_MS);
    world.report(NOW_MS);
    assert_eq!(world.state.outbox.mailboxes[&organization(1)].given_up.len(), 2);
}

#[test]
fn many_messages_are_reported_at_once_and_never_too_many() {
    let mut world = World::with_endpoints(&[(1, 1)]);
    let long = Attempt { at_ms: NOW_MS, took_ms: 1, status: None, error: Some("e".repeat(200)) };
    for n in 0..1_000 {
        world.snapshot(1, n + 10);
    }
    let endpoints = world.endpoints();
    for (number, message) in &world.state.outbox.mailboxes[&organization(1)].waiting {
        let mut in_hand = InHand::of(organization(1), message, &endpoints, NOW_MS);
        for _ in 0..20 {
            in_hand.deliveries.get_mut(&endpoint(1)).unwrap().note(long.clone(), Next::Delivered);
        }
        in_hand.has_news = true;
        world.under_way.messages.insert(key(organization(1), *number), in_hand);
    }

    let mut reports = 0;
    while world.under_way.has_news() {
        let report = OutboxCommand::Report { reports: world.under_way.reports(), now_ms: NOW_MS };
        let bytes = atoll_api::wire::encode(&report).unwrap().len();
        assert!(bytes < 256 * 1024, "command exceeds the log entry limit: {bytes}");
        world.apply(ClusterState::about_outbox(report));
        world.under_way.reported(true);
        reports += 1;
    }

    assert!(reports < 100, "{reports} reports of 1000 messages");
    assert!(world.state.outbox.mailboxes[&organization(1)].waiting.is_empty());
}
