//! Tests for delivery scheduling, retries and fairness.

use std::time::Duration;

use atoll_api::ids::SnapshotId;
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
struct Fixture {
    state: ClusterState,
    queue: DeliveryQueue,
    tests: u128,
}

fn organization(n: u128) -> OrganizationId {
    OrganizationId(Uuid::from_u128(n))
}

fn endpoint(n: u128) -> Uuid {
    Uuid::from_u128(n)
}

impl Fixture {
    /// Creates endpoints from `(endpoint, organization)` number pairs.
    fn with_endpoints(endpoints: &[(u128, u128)]) -> Fixture {
        let mut fixture = Fixture::default();
        for (n, org) in endpoints {
            let organization = OrganizationRecord {
                name: org.to_string(),
                created_by: atoll_api::ids::UserId(Uuid::nil()),
                created_at_ms: NOW_MS,
                default_region: None,
                suspension: None,
                default_queue_minutes: None,
                settings: Default::default(),
            };
            fixture.apply(ClusterCommand::PutOrganization {
                organization_id: self::organization(*org),
                organization,
            });
            let webhook = WebhookRecord {
                organization_id: self::organization(*org),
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
            fixture.apply(ClusterCommand::Webhook(create));
        }
        fixture
    }

    fn apply(&mut self, command: ClusterCommand) {
        let _ = Replicated::apply(&mut self.state, command);
    }

    fn send_test(&mut self, org: u128, n: u128) {
        self.tests += 1;
        let (organization_id, endpoint_id) = (organization(org), endpoint(n));
        let test_id = Uuid::from_u128(self.tests);
        self.apply(ClusterState::wrap_outbox_command(OutboxCommand::Test {
            organization_id,
            endpoint_id,
            test_id,
            now_ms: NOW_MS,
        }));
    }

    /// Creates a snapshot, which emits an event that every endpoint subscribes to.
    fn create_snapshot(&mut self, org: u128, n: u128) {
        use atoll_api::sandbox::Resources;
        use atoll_consensus::state::cluster::{SnapshotRecord, SnapshotSource};
        let source = SnapshotSource::Image { name: "alpine".into() };
        let resources = Resources { cpu: 1, memory_gib: 1, disk_gib: 1 };
        let snapshot =
            SnapshotRecord::pending(SnapshotId(endpoint(n)), organization(org), source, resources, NOW_MS);
        let name = n.to_string();
        self.apply(ClusterCommand::CreateSnapshot { name, snapshot: Box::new(snapshot), count_max: None });
    }

    fn endpoints(&self) -> Endpoints {
        let mut all = Endpoints::new();
        for (id, webhook) in &self.state.webhooks {
            all.entry(webhook.organization_id).or_default().insert(*id, Arc::new(webhook.clone()));
        }
        all
    }

    fn take_due(&mut self, now_ms: u64) -> DueDeliveries {
        let endpoints = self.endpoints();
        self.queue.take_due(self.state.outbox(), &endpoints, u64::MAX, now_ms)
    }

    fn respond(&mut self, job: &DeliveryJob, outcome: SendOutcome, now_ms: u64) {
        let attempt = Attempt { at_ms: now_ms, took_ms: 1, status: None, error: None };
        let DeliveryJob { key, endpoint_id, .. } = *job;
        self.queue.record_result(DeliveryResult { key, endpoint_id, attempt, outcome }, now_ms, 0.0);
    }

    fn report(&mut self, now_ms: u64) {
        let reports = self.queue.take_reports();
        self.apply(ClusterState::wrap_outbox_command(OutboxCommand::Report { reports, now_ms }));
        self.queue.finish_report(true);
    }

    /// Simulates a leader change.
    fn fail_over(&mut self) {
        self.queue = DeliveryQueue::default();
    }
}

const FAILED: SendOutcome = SendOutcome::Failed { retry_after_ms: None };

#[test]
fn delivery_is_abandoned_after_eight_attempts() {
    let mut fixture = Fixture::with_endpoints(&[(1, 1)]);
    fixture.create_snapshot(1, 5);
    let mut now_ms = NOW_MS;
    let mut delays = Vec::new();

    loop {
        let due = fixture.take_due(now_ms);
        fixture.respond(&due.jobs[0], FAILED, now_ms);
        fixture.report(now_ms);
        let Some(next_ms) = fixture.take_due(now_ms).next_ms else { break };
        assert!(fixture.take_due(next_ms - 1).jobs.is_empty());
        delays.push(Duration::from_millis(next_ms - now_ms).as_secs());
        now_ms = next_ms;
        // A failover must not affect the schedule.
        fixture.fail_over();
    }

    assert_eq!(delays, [5, 300, 1_800, 7_200, 18_000, 36_000, 36_000]);
    assert_eq!(fixture.state.outbox.mailboxes[&organization(1)].given_up.len(), 1);
    assert!(fixture.queue.is_empty());
}

#[test]
fn retry_after_is_clamped() {
    for (retry_after_ms, expected_ms) in
        [(0, RETRY_DELAYS_MS[2]), (60 * 60_000, 60 * 60_000), (u64::MAX, MAX_RETRY_AFTER_MS)]
    {
        let next = next_attempt(2, Some(retry_after_ms), NOW_MS, 1.0);
        assert_eq!(next, DeliveryState::At { at_ms: NOW_MS + expected_ms });
    }
    assert_eq!(
        next_attempt(1, Some(0), NOW_MS, 1.0),
        DeliveryState::At { at_ms: NOW_MS + MIN_RETRY_AFTER_MS }
    );
    assert_eq!(next_attempt(0, None, NOW_MS, 1.0), DeliveryState::At { at_ms: NOW_MS + 5_500 });
    assert_eq!(next_attempt(7, Some(1), NOW_MS, 1.0), DeliveryState::GivenUp);
}

#[test]
fn failover_resends_only_unreported_deliveries() {
    let mut fixture = Fixture::with_endpoints(&[(1, 1), (2, 1)]);
    fixture.create_snapshot(1, 5);
    let due = fixture.take_due(NOW_MS).jobs;
    assert_eq!(due.len(), 2);
    assert!(fixture.take_due(NOW_MS).jobs.is_empty(), "both deliveries are already in flight");
    fixture.respond(&due[0], SendOutcome::Accepted, NOW_MS);
    fixture.report(NOW_MS);
    fixture.respond(&due[1], SendOutcome::Accepted, NOW_MS);

    fixture.fail_over();

    let resent = fixture.take_due(NOW_MS).jobs;
    assert_eq!(resent.iter().map(|job| job.endpoint_id).collect::<Vec<_>>(), [due[1].endpoint_id]);
    assert_eq!(
        (resent[0].key, resent[0].message.at_ms),
        (due[1].key, due[1].message.at_ms),
        "under the same id"
    );
    fixture.respond(&resent[0], SendOutcome::Accepted, NOW_MS);
    fixture.report(NOW_MS);
    assert_eq!(fixture.state.outbox.mailboxes[&organization(1)].delivered.len(), 1);
}

#[test]
fn failed_report_is_retried() {
    let mut fixture = Fixture::with_endpoints(&[(1, 1)]);
    fixture.create_snapshot(1, 5);
    let due = fixture.take_due(NOW_MS).jobs;
    fixture.respond(&due[0], SendOutcome::Accepted, NOW_MS);
    assert_eq!(fixture.queue.take_reports().len(), 1);

    fixture.queue.finish_report(false);

    assert!(fixture.take_due(NOW_MS).jobs.is_empty(), "it is not sent again");
    fixture.report(NOW_MS);
    assert_eq!(fixture.state.outbox.mailboxes[&organization(1)].delivered.len(), 1);
}

#[test]
fn slow_endpoint_does_not_block_others() {
    let mut fixture = Fixture::with_endpoints(&[(1, 1), (2, 2)]);
    for n in 0..100 {
        fixture.create_snapshot(1, n + 10);
    }
    let slow = fixture.take_due(NOW_MS).jobs;
    assert_eq!(slow.len(), MAX_IN_FLIGHT_PER_ENDPOINT);

    fixture.create_snapshot(2, 5);

    let due = fixture.take_due(NOW_MS).jobs;
    assert_eq!(due.iter().map(|job| job.endpoint_id).collect::<Vec<_>>(), [endpoint(2)]);
    fixture.respond(&slow[0], SendOutcome::Accepted, NOW_MS);
    assert_eq!(fixture.take_due(NOW_MS).jobs.len(), 1, "the next one in line");
}

#[test]
fn organizations_are_served_round_robin() {
    let organizations = (MAX_IN_FLIGHT / MAX_IN_FLIGHT_PER_ENDPOINT + 10) as u128;
    let mut fixture = Fixture::with_endpoints(&(1..=organizations).map(|n| (n, n)).collect::<Vec<_>>());
    for n in 1..=organizations {
        for snapshot in 0..10 {
            fixture.create_snapshot(n, n * 1_000 + snapshot);
        }
    }

    let mut served = BTreeSet::new();
    for _ in 0..2 {
        let due = fixture.take_due(NOW_MS).jobs;
        assert_eq!(due.len(), MAX_IN_FLIGHT);
        for job in &due {
            served.insert(job.endpoint_id);
            fixture.respond(job, SendOutcome::Accepted, NOW_MS);
        }
        fixture.report(NOW_MS);
    }

    assert_eq!(served.len() as u128, organizations);
}

#[test]
fn only_enabled_subscribed_endpoints_receive_events() {
    let mut fixture = Fixture::with_endpoints(&[(1, 1), (2, 1)]);
    let revise = |n, change| {
        let (webhook_id, organization_id, now_ms) = (endpoint(n), organization(1), NOW_MS);
        ClusterCommand::Webhook(WebhookCommand::Revise { webhook_id, organization_id, change, now_ms })
    };
    let others = WebhookChange { events: Some([WebhookEvent::VolumeCreated].into()), ..Default::default() };
    fixture.apply(revise(2, others));
    fixture.create_snapshot(1, 5);
    let due = fixture.take_due(NOW_MS).jobs;
    assert_eq!(due.iter().map(|job| job.endpoint_id).collect::<Vec<_>>(), [endpoint(1)]);
    fixture.respond(&due[0], FAILED, NOW_MS);
    fixture.report(NOW_MS);

    fixture.apply(revise(1, WebhookChange { enabled: Some(false), ..Default::default() }));
    fixture.create_snapshot(1, 6);
    assert!(fixture.take_due(NOW_MS + 5_000).jobs.is_empty());
    fixture.report(NOW_MS);

    let mailbox = &fixture.state.outbox.mailboxes[&organization(1)];
    assert_eq!((mailbox.waiting.len(), mailbox.given_up.len(), mailbox.delivered.len()), (0, 1, 0));
    // A disabled endpoint can be tested, and a failed test is not retried.
    fixture.send_test(1, 1);
    let due = fixture.take_due(NOW_MS).jobs;
    assert_eq!(due[0].payload.event_name(), "webhook.test");
    fixture.respond(&due[0], FAILED, NOW_MS);
    fixture.report(NOW_MS);
    assert_eq!(fixture.state.outbox.mailboxes[&organization(1)].given_up.len(), 2);
}

#[test]
fn reports_are_batched_within_size_limit() {
    let mut fixture = Fixture::with_endpoints(&[(1, 1)]);
    let long = Attempt { at_ms: NOW_MS, took_ms: 1, status: None, error: Some("e".repeat(200)) };
    for n in 0..1_000 {
        fixture.create_snapshot(1, n + 10);
    }
    let endpoints = fixture.endpoints();
    for (number, message) in &fixture.state.outbox.mailboxes[&organization(1)].waiting {
        let mut active = ActiveMessage::new(organization(1), message, &endpoints, NOW_MS);
        for _ in 0..20 {
            active
                .deliveries
                .get_mut(&endpoint(1))
                .unwrap()
                .record_attempt(long.clone(), DeliveryState::Delivered);
        }
        active.dirty = true;
        fixture.queue.messages.insert(key(organization(1), *number), active);
    }

    let mut reports = 0;
    while fixture.queue.has_unreported() {
        let report = OutboxCommand::Report { reports: fixture.queue.take_reports(), now_ms: NOW_MS };
        let bytes = atoll_api::wire::encode(&report).unwrap().len();
        assert!(bytes < 256 * 1024, "command exceeds the log entry limit: {bytes}");
        fixture.apply(ClusterState::wrap_outbox_command(report));
        fixture.queue.finish_report(true);
        reports += 1;
    }

    assert!(reports < 100, "{reports} reports of 1000 messages");
    assert!(fixture.state.outbox.mailboxes[&organization(1)].waiting.is_empty());
}
